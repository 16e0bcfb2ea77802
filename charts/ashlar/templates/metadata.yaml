{{- $name := include "ashlar.fullname" . }}
{{- $m := .Values.metadata }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-metadata
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "ashlar.labels" . | nindent 4 }}
    app.kubernetes.io/component: metadata
    {{- if .Values.metrics.enabled }}
    ashlar.io/metrics: "true"
    {{- end }}
spec:
  clusterIP: None
  # Members find each other before they are ready.
  publishNotReadyAddresses: true
  selector:
    {{- include "ashlar.selector" (list . "metadata") | nindent 4 }}
  ports:
    - name: grpc
      port: {{ $m.port }}
      targetPort: {{ $m.port }}
    {{- if .Values.metrics.enabled }}
    - name: metrics
      port: {{ .Values.metrics.ports.metadata }}
      targetPort: {{ .Values.metrics.ports.metadata }}
    {{- end }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}-metadata
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "ashlar.labels" . | nindent 4 }}
    app.kubernetes.io/component: metadata
spec:
  serviceName: {{ $name }}-metadata
  replicas: {{ $m.members }}
  # Member ids begin at 1.
  ordinals:
    start: 1
  # A majority must be up before the first one is ready.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      {{- include "ashlar.selector" (list . "metadata") | nindent 6 }}
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: Retain
    whenScaled: Retain
  template:
    metadata:
      labels:
        {{- include "ashlar.labels" . | nindent 8 }}
        app.kubernetes.io/component: metadata
      annotations:
        kubectl.kubernetes.io/default-container: metadata-raft
        {{- with $m.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      serviceAccountName: {{ $name }}-metadata
      automountServiceAccountToken: false
      {{- include "ashlar.priorityClass" (list . "node") | nindent 6 }}
      {{- include "ashlar.pullSecrets" . | nindent 6 }}
      terminationGracePeriodSeconds: 30
      securityContext:
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        {{- if include "ashlar.metadataOnHost" . }}
        {{- include "ashlar.seLinux" . | nindent 8 }}
        {{- end }}
      {{- if not $m.affinity }}
      affinity:
        podAntiAffinity:
          # Members share a node only while there are too few. The operator spreads them afterwards.
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    {{- include "ashlar.selector" (list . "metadata") | nindent 20 }}
      {{- end }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- include "ashlar.selector" (list . "metadata") | nindent 14 }}
      {{- include "ashlar.scheduling" $m | nindent 6 }}
      {{- if include "ashlar.metadataOnHost" . }}
      initContainers:
        # fsGroup does not apply to host paths. A volume of the default class may refuse the change, and needs none.
        - name: own-directory
          image: {{ include "ashlar.image" (list . "daemons") }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [/bin/sh, -c, "chown 65532:65532 /var/lib/ashlar/metadata || true"]
          resources: {{ include "ashlar.auxiliaryResources" (list . "1m" "16Mi") }}
          securityContext:
            runAsUser: 0
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
              add: [CHOWN]
            seccompProfile:
              type: RuntimeDefault
          volumeMounts:
            - name: data
              mountPath: /var/lib/ashlar/metadata
      {{- end }}
      containers:
        - name: metadata-raft
          image: {{ include "ashlar.image" (list . "daemons") }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [/usr/local/bin/metadata-raft]
          terminationMessagePolicy: FallbackToLogsOnError
          args:
            - --id=$(MEMBER_ID)
            - --data=/var/lib/ashlar/metadata/raft
            - --bootstrap={{ include "ashlar.bootstrap" . }}
            - --peers={{ include "ashlar.members" . }}
            - --replace-lost
            {{- if dig "backups" "enabled" true $m }}
            - --backup-dir=/var/lib/ashlar/metadata/backups
            - --backup-interval={{ int64 (dig "backups" "intervalSeconds" 3600 $m) }}
            - --backup-keep={{ int64 (dig "backups" "keep" 24 $m) }}
            {{- end }}
            {{- range $old, $new := $m.newIds }}
            - --new-id={{ $old }}={{ int64 $new }}
            {{- end }}
            {{- if eq .Values.logLevel "info" }}
            # At info, the Raft library logs every heartbeat.
            - --log=info,openraft=warn
            {{- end }}
            - --listen={{ include "ashlar.any" . }}:{{ $m.port }}
            - --replace-after={{ int64 $m.replaceAfterSeconds }}
            - --local-after={{ int64 ($m.localAfterSeconds | default 600) }}
            - --scrub-interval={{ int64 $m.scrubIntervalSeconds }}
            - --ticket-lifetime={{ int64 $m.ticketLifetimeSeconds }}
            - --ticket-key-rotation={{ int64 $m.ticketKeyRotationSeconds }}
            {{- if $m.recover }}
            - --recover
            {{- end }}
            - --advertise=$(POD_NAME).{{ $name }}-metadata.{{ .Release.Namespace }}.svc:{{ $m.port }}
            {{- if .Values.metrics.enabled }}
            - --metrics={{ include "ashlar.any" . }}:{{ .Values.metrics.ports.metadata }}
            {{- end }}
            {{- if $m.dashboard.enabled }}
            - --dashboard={{ include "ashlar.any" . }}:{{ $m.dashboard.port }}
            {{- if $m.dashboard.tokenSecretName }}
            - --dashboard-token-file=/etc/ashlar/dashboard/token
            {{- end }}
            {{- end }}
          {{- include "ashlar.restricted" . | nindent 10 }}
          env:
            {{- include "ashlar.env.pod" . | nindent 12 }}
            {{- include "ashlar.env.metadata" . | nindent 12 }}
            - name: MEMBER_ID
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['apps.kubernetes.io/pod-index']
            - name: ASHLAR_BACKUP_WORKER
              value: external
            {{- if .Values.upgrade.holdFeatureLevel }}
            # Not a flag, with which the image of an older release would not start.
            - name: ASHLAR_HOLD_FEATURE_LEVEL
              value: "true"
            {{- end }}
          ports:
            - name: grpc
              containerPort: {{ $m.port }}
            {{- if .Values.metrics.enabled }}
            - name: metrics
              containerPort: {{ .Values.metrics.ports.metadata }}
            {{- end }}
            {{- if $m.dashboard.enabled }}
            - name: dashboard
              containerPort: {{ $m.dashboard.port }}
            {{- end }}
          startupProbe:
            tcpSocket:
              port: grpc
            periodSeconds: 2
            failureThreshold: 150
          livenessProbe:
            tcpSocket:
              port: grpc
            periodSeconds: 10
            failureThreshold: 6
          readinessProbe:
            {{- if .Values.metrics.enabled }}
            httpGet:
              path: /readyz
              port: metrics
            {{- else }}
            # A leader is known, and this member reaches it.
            exec:
              command: [/usr/local/bin/ashlar, "--metadata=127.0.0.1:{{ $m.port }}", --timeout=4, cluster, status]
            {{- end }}
            periodSeconds: 5
            timeoutSeconds: 6
          resources:
            {{- toYaml $m.resources | nindent 12 }}
          volumeMounts:
            - name: data
              mountPath: /var/lib/ashlar/metadata
            {{- include "ashlar.tlsMount" . | nindent 12 }}
            {{- if and $m.dashboard.enabled $m.dashboard.tokenSecretName }}
            - name: dashboard-token
              mountPath: /etc/ashlar/dashboard
              readOnly: true
            {{- end }}
      {{- if or .Values.certificates.enabled (and $m.dashboard.enabled $m.dashboard.tokenSecretName) }}
      volumes:
      {{- end }}
        {{- include "ashlar.tlsVolume" (list . "metadata") | nindent 8 }}
        {{- if and $m.dashboard.enabled $m.dashboard.tokenSecretName }}
        - name: dashboard-token
          secret:
            secretName: {{ $m.dashboard.tokenSecretName }}
            defaultMode: 0440
        {{- end }}
        {{- if eq $m.persistence.type "hostPath" }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        # Bound to the PersistentVolumes of this chart, which tie each member to its node.
        storageClassName: {{ include "ashlar.memberClass" . }}
        resources:
          requests:
            storage: {{ $m.persistence.size }}
        {{- else }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- $class := include "ashlar.memberClass" . }}
        {{- if ne $class "null" }}
        storageClassName: {{ $class }}
        {{- end }}
        resources:
          requests:
            storage: {{ $m.persistence.size }}
        {{- end }}
{{- if eq $m.persistence.type "hostPath" }}
{{- range $i, $node := $m.persistence.hostPath.nodes }}
---
# Member {{ add1 $i }} starts on the node {{ $node }}. When it moves, the operator creates another volume.
apiVersion: v1
kind: PersistentVolume
metadata:
  name: {{ $name }}-metadata-{{ add1 $i }}
  labels:
    {{- include "ashlar.labels" $ | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
spec:
  capacity:
    storage: {{ $m.persistence.size }}
  accessModes: [ReadWriteOnce]
  persistentVolumeReclaimPolicy: Retain
  storageClassName: ""
  claimRef:
    apiVersion: v1
    kind: PersistentVolumeClaim
    namespace: {{ $.Release.Namespace }}
    name: data-{{ $name }}-metadata-{{ add1 $i }}
  hostPath:
    path: {{ $m.persistence.hostPath.path }}
    type: DirectoryOrCreate
  nodeAffinity:
    required:
      nodeSelectorTerms:
        - matchExpressions:
            - key: kubernetes.io/hostname
              operator: In
              values: [{{ $node | quote }}]
{{- end }}
{{- end }}
{{- if gt (int $m.members) 1 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}-metadata
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "ashlar.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: IfHealthyBudget
  selector:
    matchLabels:
      {{- include "ashlar.selector" (list . "metadata") | nindent 6 }}
{{- end }}
