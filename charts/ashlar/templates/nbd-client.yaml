{{- $name := include "ashlar.fullname" . }}
{{- $n := .Values.nbdClient }}
{{- $modules := dig "modulesDirectory" "/lib/modules" $n }}
# Its own pod: the CSI driver can be upgraded without it, and it takes its devices over from its predecessor.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ $name }}-nbd-client
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "ashlar.labels" . | nindent 4 }}
    app.kubernetes.io/component: nbd-client
spec:
  selector:
    matchLabels:
      {{- include "ashlar.selector" (list . "nbd-client") | nindent 6 }}
  # The new process starts beside the old one and takes the kernel's sockets over: so there is a surge, and no
  # port may be declared (with the host's network each would be a host port, and keep the second pod away).
  updateStrategy:
    type: RollingUpdate
    rollingUpdate:
      maxSurge: 1
      maxUnavailable: 0
  template:
    metadata:
      labels:
        {{- include "ashlar.labels" . | nindent 8 }}
        app.kubernetes.io/component: nbd-client
      annotations:
        kubectl.kubernetes.io/default-container: nbd-client
        {{- with $n.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      serviceAccountName: {{ $name }}-nbd-client
      automountServiceAccountToken: false
      {{- include "ashlar.priorityClass" (list . "node") | nindent 6 }}
      {{- include "ashlar.pullSecrets" . | nindent 6 }}
      # Older kernels show their NBD netlink family to the first network namespace only.
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      # ublk on Linux 6.16 and 6.17 compares the pid that its server states with the host's. The node's PID namespace
      # also shows whether the node is a container.
      hostPID: true
      terminationGracePeriodSeconds: 30
      {{- include "ashlar.scheduling" $n | nindent 6 }}
      initContainers:
        # The operator copies the report to the StorageNode.
        - name: check
          image: {{ include "ashlar.image" (list . "node") }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [/usr/local/bin/nbd-client, check, --report=/dev/termination-log]
          securityContext: &clientSecurity
            # Block devices, kernel modules, generic netlink.
            privileged: true
            runAsUser: 0
            readOnlyRootFilesystem: true
          resources: {{ include "ashlar.auxiliaryResources" (list . "10m" "32Mi") }}
          volumeMounts:
            - name: dev
              mountPath: /dev
            {{- if $modules }}
            - name: modules
              mountPath: /lib/modules
              readOnly: true
            {{- end }}
        {{- include "ashlar.certificateAgent" (list . "node" "first-certificate") | nindent 8 }}
      containers:
        - name: nbd-client
          image: {{ include "ashlar.image" (list . "node") }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [/usr/local/bin/nbd-client, node]
          terminationMessagePolicy: FallbackToLogsOnError
          args:
            - --node=$(NODE_NAME)
            {{- with include "ashlar.sizeFlag" (list "--threads" $n.threads) }}
            {{ . }}
            {{- end }}
            {{- with include "ashlar.sizeFlag" (list "--io-threads" $n.ioThreads) }}
            {{ . }}
            {{- end }}
            - --local-sockets={{ include "ashlar.localSockets" . }}
            - --share-ip=$(POD_IP)
            {{- with .Values.storage.network }}
            - --share-network={{ . }}
            {{- end }}
            - --supervisor-socket=/run/kubelet/kubelet.sock
            - --kubelet-dir={{ .Values.csi.kubeletDir }}
            - --state-dir={{ $n.stateDir }}
            - --socket={{ $n.runDir }}/nbd.sock
            - --standby
            - --status-file=/run/ashlar-pod/status
            {{- if .Values.metrics.enabled }}
            - --metrics={{ include "ashlar.own" . }}:{{ .Values.metrics.ports.nbdClient }}
            - --metrics-fallback={{ include "ashlar.own" . }}:{{ .Values.metrics.ports.nbdClientNext }}
            {{- end }}
          securityContext: *clientSecurity
          env:
            {{- include "ashlar.env.pod" . | nindent 12 }}
            {{- include "ashlar.env.metadata" . | nindent 12 }}
            {{- include "ashlar.env.ioBackend" . | nindent 12 }}
            - name: ASHLAR_NBD_SOCKET
              value: {{ $n.runDir }}/nbd.sock
          startupProbe:
            exec:
              command: [/usr/local/bin/nbd-client, ready, --status-file=/run/ashlar-pod/status]
            periodSeconds: 2
            timeoutSeconds: 10
            failureThreshold: 150
          readinessProbe:
            exec:
              command: [/usr/local/bin/nbd-client, ready, --status-file=/run/ashlar-pod/status, --volumes]
            periodSeconds: 5
            timeoutSeconds: 10
          # No liveness probe: killing it because metadata or replicas are slow would only make I/O wait longer.
          resources:
            {{- toYaml $n.resources | nindent 12 }}
          volumeMounts:
            - name: dev
              mountPath: /dev
            {{- if $modules }}
            - name: modules
              mountPath: /lib/modules
              readOnly: true
            {{- end }}
            - name: kubelet
              mountPath: /run/kubelet
              readOnly: true
            - name: state
              mountPath: {{ $n.stateDir }}
            - name: run
              mountPath: {{ $n.runDir }}
            - name: pod
              mountPath: /run/ashlar-pod
            {{- include "ashlar.tlsMount" . | nindent 12 }}
        {{- include "ashlar.certificateAgent" (list . "node" "certificate") | nindent 8 }}
      volumes:
        {{- if include "ashlar.perNode" . }}
        {{- include "ashlar.tokenVolume" . | nindent 8 }}
        {{- end }}
        - name: dev
          hostPath:
            path: /dev
            type: Directory
        {{- with $modules }}
        - name: modules
          hostPath:
            path: {{ . }}
        {{- end }}
        # Only to tell a shutdown of the node from the end of this pod.
        - name: kubelet
          hostPath:
            path: {{ .Values.csi.kubeletDir }}/pod-resources
            type: DirectoryOrCreate
        - name: state
          hostPath:
            path: {{ $n.stateDir }}
            type: DirectoryOrCreate
        - name: run
          hostPath:
            path: {{ $n.runDir }}
            type: DirectoryOrCreate
        - name: pod
          emptyDir:
            medium: Memory
            sizeLimit: 1Mi
        {{- include "ashlar.tlsVolume" (list . "client") | nindent 8 }}
