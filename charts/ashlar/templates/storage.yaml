{{- $name := include "ashlar.fullname" . }}
{{- $s := .Values.storage }}
{{- $hostPaths := $s.extraHostPaths | default list }}
{{- with include "ashlar.hostDiskDirectory" . }}
{{- if and (ne . $s.dataDir) (not (has . $hostPaths)) }}{{ $hostPaths = append $hostPaths . }}{{ end }}
{{- end }}
{{- range $group := $s.groups }}
{{- $disks := ternary $group.disks $s.disks (hasKey $group "disks") }}
{{- $exclude := ternary $group.exclude $s.exclude (hasKey $group "exclude") }}
---
# One DaemonSet per group of nodes, each with its own list of disks.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ $name }}-storage-{{ $group.name }}
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "ashlar.labels" $ | nindent 4 }}
    app.kubernetes.io/component: storage
spec:
  selector:
    matchLabels:
      {{- include "ashlar.selector" (list $ "storage") | nindent 6 }}
      ashlar.io/storage-group: {{ $group.name }}
  # The next node only when this one's replicas are in sync again (see the readiness probe).
  updateStrategy:
    type: {{ include "ashlar.storageUpdate" $ }}
    {{- if eq (include "ashlar.storageUpdate" $) "RollingUpdate" }}
    rollingUpdate:
      maxUnavailable: 1
    {{- end }}
  template:
    metadata:
      labels:
        {{- include "ashlar.labels" $ | nindent 8 }}
        app.kubernetes.io/component: storage
        ashlar.io/storage-group: {{ $group.name }}
      annotations:
        kubectl.kubernetes.io/default-container: storage-daemon
        {{- with $s.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      serviceAccountName: {{ $name }}-storage
      automountServiceAccountToken: false
      {{- include "ashlar.priorityClass" (list $ "node") | nindent 6 }}
      {{- include "ashlar.pullSecrets" $ | nindent 6 }}
      # Addresses of disks stay the same over restarts, and no overlay network is in the way of data.
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      terminationGracePeriodSeconds: 60
      nodeSelector:
        {{- toYaml $group.nodeSelector | nindent 8 }}
      affinity:
        # A node that two groups select gets one daemon; the other pod stays pending, for all to see.
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  {{- include "ashlar.selector" (list $ "storage") | nindent 18 }}
        {{- with $s.nodeAffinity }}
        nodeAffinity:
          {{- toYaml . | nindent 10 }}
        {{- end }}
      tolerations:
        # Without it, Karpenter would wait for ever for a pod that it must not disrupt. The drain guard holds the node.
        - { key: karpenter.sh/disrupted, operator: Exists, effect: NoSchedule }
      {{- with (default $s.tolerations $group.tolerations) }}
        {{- toYaml . | nindent 8 }}
      {{- end }}
      initContainers:
        {{- include "ashlar.certificateAgent" (list $ "daemons" "first-certificate") | nindent 8 }}
        - name: disks
          image: {{ include "ashlar.image" (list $ "daemons") }}
          imagePullPolicy: {{ $.Values.image.pullPolicy }}
          command: [/usr/local/bin/storage-daemon, discover]
          args:
            - --data-dir={{ $s.dataDir }}
            - --disk-list=/run/ashlar-pod/disks
            - --skipped-log=/dev/termination-log
            {{- if $s.formatRandomDisks }}
            - --format-random
            {{- end }}
            {{- range $disks }}
            - {{ printf "--disk=%s" . | quote }}
            {{- end }}
            {{- range $exclude }}
            - {{ printf "--exclude=%s" . | quote }}
            {{- end }}
          securityContext: &storageSecurity
            # Block devices of the node.
            privileged: true
            runAsUser: 0
            readOnlyRootFilesystem: true
          env:
            - name: ASHLAR_LOG
              value: {{ $.Values.logLevel | quote }}
            {{- include "ashlar.env.ioBackend" $ | nindent 12 }}
          resources: {{ include "ashlar.auxiliaryResources" (list $ "10m" "32Mi") }}
          volumeMounts: &storageMounts
            - name: dev
              mountPath: /dev
            - name: data
              mountPath: {{ $s.dataDir }}
            - name: sockets
              mountPath: {{ include "ashlar.localSockets" $ }}
            - name: pod
              mountPath: /run/ashlar-pod
            {{- include "ashlar.tlsMount" $ | nindent 12 }}
            {{- range $i, $path := $hostPaths }}
            - name: extra-{{ $i }}
              mountPath: {{ $path }}
            {{- end }}
      containers:
        - name: storage-daemon
          image: {{ include "ashlar.image" (list $ "daemons") }}
          imagePullPolicy: {{ $.Values.image.pullPolicy }}
          command: [/usr/local/bin/storage-daemon, serve]
          terminationMessagePolicy: FallbackToLogsOnError
          args:
            - --node-name=$(NODE_NAME)
            - --data-dir={{ $s.dataDir }}
            - --zone=$(ZONE)
            - --disk-list=/run/ashlar-pod/disks
            - --ready-socket=/run/ashlar-pod/ready.sock
            - --resync-wait={{ int64 $s.resyncWaitSeconds }}
            - --admin-listen={{ include "ashlar.own" $ }}:{{ $s.adminPort }}
            - --data-listen={{ include "ashlar.own" $ }}:{{ $s.dataPort }}
            {{- with $s.network }}
            - --data-network={{ . }}
            {{- end }}
            {{- range $disks }}
            - {{ printf "--discover=%s" . | quote }}
            {{- end }}
            {{- if and $disks $s.formatRandomDisks }}
            - --format-random
            {{- end }}
            {{- range empty $disks | ternary list $exclude }}
            - {{ printf "--exclude=%s" . | quote }}
            {{- end }}
            - --local-sockets={{ include "ashlar.localSockets" $ }}
            {{- with include "ashlar.sizeFlag" (list "--cache-mib" $s.cacheMiBPerDisk) }}
            {{ . }}
            {{- end }}
            {{- with include "ashlar.sizeFlag" (list "--io-threads" $s.ioThreads) }}
            {{ . }}
            {{- end }}
            - --rebuild-bandwidth={{ $s.rebuildBandwidth }}
            {{- if $s.dataTls }}
            - --data-tls
            {{- end }}
            {{- range $key, $value := $group.labels }}
            - --label={{ $key }}={{ $value }}
            {{- end }}
            {{- if $.Values.metrics.enabled }}
            - --metrics={{ include "ashlar.own" $ }}:{{ $.Values.metrics.ports.storage }}
            {{- end }}
          securityContext: *storageSecurity
          env:
            {{- include "ashlar.env.pod" $ | nindent 12 }}
            {{- include "ashlar.env.zone" $ | nindent 12 }}
            {{- include "ashlar.env.metadata" $ | nindent 12 }}
            {{- include "ashlar.env.ioBackend" $ | nindent 12 }}
          livenessProbe:
            # Kubernetes has no certificate to ask over gRPC.
            {{- if $.Values.metrics.enabled }}
            httpGet:
              path: /healthz
              port: {{ $.Values.metrics.ports.storage }}
            {{- else }}
            tcpSocket:
              port: {{ $s.adminPort }}
            {{- end }}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            exec:
              command: [/usr/local/bin/storage-daemon, ready, --socket=/run/ashlar-pod/ready.sock]
            periodSeconds: 5
            timeoutSeconds: 30
          resources:
            {{- include "ashlar.storageResources" (list $s $group) | nindent 12 }}
          volumeMounts: *storageMounts
        {{- include "ashlar.certificateAgent" (list $ "daemons" "certificate") | nindent 8 }}
      volumes:
        {{- if include "ashlar.perNode" $ }}
        {{- include "ashlar.tokenVolume" $ | nindent 8 }}
        {{- end }}
        - name: dev
          hostPath:
            path: /dev
            type: Directory
        - name: data
          hostPath:
            path: {{ $s.dataDir }}
            type: DirectoryOrCreate
        - name: sockets
          hostPath:
            path: {{ include "ashlar.localSockets" $ }}
            type: DirectoryOrCreate
        - name: pod
          emptyDir:
            medium: Memory
            sizeLimit: 4Mi
        {{- include "ashlar.tlsVolume" (list $ "node") | nindent 8 }}
        {{- range $i, $path := $hostPaths }}
        - name: extra-{{ $i }}
          hostPath:
            path: {{ $path }}
            type: DirectoryOrCreate
        {{- end }}
{{- end }}
