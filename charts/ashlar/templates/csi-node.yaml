{{- $name := include "ashlar.fullname" . }}
{{- $c := .Values.csi }}
{{- $plugin := printf "%s/plugins/%s" $c.kubeletDir $c.driverName }}
{{- $healthPort := $c.node.healthPort | default 9505 }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ $name }}-csi-node
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "ashlar.labels" . | nindent 4 }}
    app.kubernetes.io/component: csi-node
spec:
  selector:
    matchLabels:
      {{- include "ashlar.selector" (list . "csi-node") | nindent 6 }}
  # It keeps nothing in memory: mounts and devices do not notice its restart.
  updateStrategy:
    type: RollingUpdate
    rollingUpdate:
      maxUnavailable: 10%
  template:
    metadata:
      labels:
        {{- include "ashlar.labels" . | nindent 8 }}
        app.kubernetes.io/component: csi-node
      annotations:
        kubectl.kubernetes.io/default-container: csi-driver
        {{- with $c.node.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      serviceAccountName: {{ $name }}-csi-node
      automountServiceAccountToken: false
      {{- include "ashlar.priorityClass" (list . "node") | nindent 6 }}
      {{- include "ashlar.pullSecrets" . | nindent 6 }}
      terminationGracePeriodSeconds: 30
      {{- if $c.shares.enabled }}
      # A mount by NFS speaks through the network of the pod that made it, and must outlive that pod.
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      {{- end }}
      {{- /* A driver that registers on a node without nbd-client would attract pods that cannot mount. */}}
      {{- $nodes := dict "nodeSelector" (include "ashlar.driverNodes" . | fromJson) "affinity" ($c.node.affinity | default .Values.nbdClient.affinity) "tolerations" $c.node.tolerations }}
      {{- include "ashlar.scheduling" $nodes | nindent 6 }}
      {{- if include "ashlar.perNode" . }}
      initContainers:
        {{- include "ashlar.certificateAgent" (list . "node" "first-certificate") | nindent 8 }}
      {{- end }}
      containers:
        - name: csi-driver
          image: {{ include "ashlar.image" (list . "node") }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [/usr/local/bin/csi-driver]
          terminationMessagePolicy: FallbackToLogsOnError
          args:
            - --mode=node
            - --endpoint=unix:///csi/csi.sock
            - --driver-name={{ $c.driverName }}
            - --node=$(NODE_NAME)
            - --nbd-socket={{ .Values.nbdClient.runDir }}/nbd.sock
            - --max-volumes-per-node={{ $c.maxVolumesPerNode }}
            - --freeze-dir=/csi/frozen
            {{- with include "ashlar.trimInterval" . }}
            - --trim-interval={{ . }}
            {{- end }}
            - --topology-label=topology.kubernetes.io/zone=$(ZONE)
            {{- if .Values.metrics.enabled }}
            - --metrics={{ include "ashlar.any" . }}:{{ .Values.metrics.ports.csi }}
            {{- end }}
          securityContext:
            # Mounts that the node sees need a privileged container.
            privileged: true
            runAsUser: 0
            readOnlyRootFilesystem: true
          env:
            {{- include "ashlar.env.pod" . | nindent 12 }}
            {{- include "ashlar.env.zone" . | nindent 12 }}
            {{- include "ashlar.env.metadata" . | nindent 12 }}
            {{- include "ashlar.env.vault" . | nindent 12 }}
          {{- if not $c.shares.enabled }}
          ports:
            - name: healthz
              containerPort: {{ $healthPort }}
            {{- if .Values.metrics.enabled }}
            - name: metrics
              containerPort: {{ .Values.metrics.ports.csi }}
            {{- end }}
          {{- end }}
          livenessProbe:
            httpGet:
              path: /healthz
              port: {{ $healthPort }}
            initialDelaySeconds: 10
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 5
          resources:
            {{- toYaml $c.node.resources | nindent 12 }}
          volumeMounts:
            - name: plugin
              mountPath: /csi
            - name: kubelet
              mountPath: {{ $c.kubeletDir }}
              mountPropagation: Bidirectional
            - name: dev
              mountPath: /dev
            - name: nbd-run
              mountPath: {{ .Values.nbdClient.runDir }}
            # mkfs and fsck keep notes here.
            - name: tmp
              mountPath: /run/blkid
            # cryptsetup has its locks here.
            - name: tmp
              mountPath: /run/cryptsetup
            {{- include "ashlar.vaultMount" . | nindent 12 }}
            {{- include "ashlar.tlsMount" . | nindent 12 }}
        - name: registrar
          image: {{ include "ashlar.sidecarImage" (list . "registrar") }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - --csi-address=/csi/csi.sock
            - --kubelet-registration-path={{ $plugin }}/csi.sock
            - --v={{ $c.sidecars.verbosity }}
          {{- include "ashlar.nodeSidecar" . | nindent 10 }}
          resources:
            {{- toYaml $c.sidecars.resources | nindent 12 }}
          volumeMounts:
            - name: plugin
              mountPath: /csi
            - name: registration
              mountPath: /registration
        - name: livenessprobe
          image: {{ include "ashlar.sidecarImage" (list . "livenessprobe") }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - --csi-address=/csi/csi.sock
            - --health-port={{ $healthPort }}
            - --probe-timeout=4s
            - --v={{ $c.sidecars.verbosity }}
          {{- include "ashlar.nodeSidecar" . | nindent 10 }}
          resources:
            {{- toYaml $c.sidecars.resources | nindent 12 }}
          volumeMounts:
            - name: plugin
              mountPath: /csi
        # Thaws the file systems that a crashed or stuck driver has frozen for a snapshot.
        - name: thaw-guard
          image: {{ include "ashlar.image" (list . "node") }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [/usr/local/bin/csi-driver, thaw-guard, --freeze-dir=/csi/frozen]
          securityContext:
            privileged: true
            runAsUser: 0
            readOnlyRootFilesystem: true
          resources: {{ include "ashlar.auxiliaryResources" (list . "1m" "16Mi") }}
          volumeMounts:
            - name: plugin
              mountPath: /csi
            - name: kubelet
              mountPath: {{ $c.kubeletDir }}
              mountPropagation: HostToContainer
        {{- if (.Values.csiAddons).enabled }}
        {{- include "ashlar.addonsSidecar" . | nindent 8 }}
          {{- include "ashlar.nodeSidecar" . | nindent 10 }}
          volumeMounts:
            - name: plugin
              mountPath: /csi
            - name: api-token
              mountPath: /var/run/secrets/kubernetes.io/serviceaccount
              readOnly: true
        {{- end }}
      volumes:
        {{- if or (.Values.csiAddons).enabled (include "ashlar.perNode" .) }}
        {{- include "ashlar.tokenVolume" . | nindent 8 }}
        {{- end }}
        - name: plugin
          hostPath:
            path: {{ $plugin }}
            type: DirectoryOrCreate
        - name: registration
          hostPath:
            path: {{ $c.kubeletDir }}/plugins_registry
            type: Directory
        - name: kubelet
          hostPath:
            path: {{ $c.kubeletDir }}
            type: Directory
        - name: dev
          hostPath:
            path: /dev
            type: Directory
        - name: nbd-run
          hostPath:
            path: {{ .Values.nbdClient.runDir }}
            type: DirectoryOrCreate
        {{- include "ashlar.tlsVolume" (list . "client") | nindent 8 }}
        {{- include "ashlar.vaultVolume" . | nindent 8 }}
        - name: tmp
          emptyDir:
            medium: Memory
            sizeLimit: 4Mi
