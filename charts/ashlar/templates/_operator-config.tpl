{{/* The operator's config.json, as YAML. With --reuse-values keys may be absent, so each has a default here. */}}
{{- define "ashlar.operatorConfig" -}}
{{- $m := .Values.metadata -}}
name: {{ include "ashlar.fullname" . }}
release: {{ .Release.Name | quote }}
driverName: {{ .Values.csi.driverName }}
members:
  count: {{ int $m.members }}
  path: {{ $m.persistence.hostPath.path | quote }}
  hasClass: {{ and (eq $m.persistence.type "pvc") (not (empty $m.persistence.storageClassName)) }}
  replaceAfterSeconds: {{ int64 $m.replaceAfterSeconds }}
{{- if dig "drainGuard" true (.Values.operator | default dict) }}
guardPod:
  {{- include "ashlar.guardPod" . | nindent 2 }}
{{- $spare := dig "spareGuardPod" "auto" (.Values.operator | default dict) }}
{{- if kindIs "bool" $spare }}
spareGuardPod: {{ $spare }}
{{- end }}
{{- end }}
{{- if .Values.networkPolicies.enabled }}
tunnelPorts: {{ include "ashlar.hostFacingPorts" . }}
{{- end }}
revertJob:
  {{- include "ashlar.revertJob" . | nindent 2 }}
{{- with .Values.backups.repository }}
restoreArguments:
  - {{ printf "--from=%s" . | quote }}
  {{- with $.Values.backups.repositoryKey }}
  - --key-file=/etc/ashlar/backup/{{ . }}
  {{- end }}
{{- end }}
{{- with .Values.pool }}
{{- if .create }}
pool:
  name: {{ .name | quote }}
  values:
    replicas: {{ eq (toString .replicas) "auto" | ternary "null" (int .replicas) }}
    failureDomain: {{ .failureDomain }}
    {{- if kindIs "bool" .spreadZones }}
    spreadZones: {{ .spreadZones }}
    {{- end }}
{{- end }}
{{- end }}
{{- with include "ashlar.hostDiskDirectory" . }}
{{- $disk := $.Values.storage.hostDisk | default dict }}
{{- $group := first $.Values.storage.groups }}
hostDisk:
  always: {{ eq (toString $disk.enabled) "true" }}
  path: {{ printf "%s/host-disk" . | quote }}
  maxSize: {{ $disk.maxSize | default "100Gi" | quote }}
  keepFreePercent: {{ $disk.keepFreePercent | default 25 | int }}
  placement:
    containers: []
    nodeSelector: { kubernetes.io/os: linux }
    tolerations: {{ $group.tolerations | default $.Values.storage.tolerations | default list | toJson }}
    {{- with $.Values.storage.nodeAffinity }}
    affinity:
      nodeAffinity: {{ toJson . }}
    {{- end }}
{{- end }}
{{- if include "ashlar.perNode" . }}
nodeCertificates:
  signerName: {{ include "ashlar.signer" . }}
  authority: /etc/ashlar/ca
  validitySeconds: {{ mul (dig "perNode" "validityHours" 168 .Values.certificates) 3600 }}
{{- end }}
{{- if include "ashlar.keepsTrust" . }}
trust:
  validitySeconds: {{ mul .Values.certificates.validityDays 86400 }}
{{- end }}
{{- end }}

{{/* The host directory of disk files, or empty if there are none. `auto` yields to any setting of disks or groups. */}}
{{- define "ashlar.hostDiskDirectory" -}}
{{- $s := .Values.storage }}
{{- $enabled := toString (dig "hostDisk" "enabled" "auto" $s) }}
{{- $group := first $s.groups | default dict }}
{{- $isPlain := and (eq (len $s.groups) 1) (not $s.disks) (not $group.disks) (deepEqual $group.nodeSelector (dict "ashlar.io/storage" "true")) }}
{{- if or (eq $enabled "true") (and (eq $enabled "auto") $isPlain) }}
{{- dig "hostDisk" "directory" "" $s | default $s.dataDir }}
{{- end }}
{{- end }}

{{/* An idle pod that stands for its node in a drain. The operator adds the metadata and the node. */}}
{{- define "ashlar.guardPod" -}}
apiVersion: v1
kind: Pod
spec:
  serviceAccountName: {{ include "ashlar.fullname" . }}-hooks
  automountServiceAccountToken: false
  enableServiceLinks: false
  # It needs no address, and must start before the node has a pod network.
  hostNetwork: true
  {{- include "ashlar.priorityClass" (list . "node") | nindent 2 }}
  {{- include "ashlar.pullSecrets" . | nindent 2 }}
  terminationGracePeriodSeconds: 2
  # It bypasses the scheduler. Karpenter would not wait for a pod that tolerates its NoSchedule taint.
  tolerations:
    - { operator: Exists, effect: NoExecute }
  containers:
    - name: idle
      image: {{ include "ashlar.image" (list . "daemons") }}
      imagePullPolicy: {{ .Values.image.pullPolicy }}
      command: [/usr/local/bin/ashlar-operator, idle]
      {{- include "ashlar.restricted" . | nindent 6 }}
      resources: {{ include "ashlar.auxiliaryResources" (list . "1m" "8Mi") }}
{{- end }}

{{/* The Job of a VolumeRevert. The operator adds the metadata and the arguments. */}}
{{- define "ashlar.revertJob" -}}
{{- $b := .Values.backups -}}
apiVersion: batch/v1
kind: Job
spec:
  # A revert that was interrupted leaves the volume blocked until another attempt ends it.
  backoffLimit: 6
  podFailurePolicy:
    rules:
      - action: Ignore
        onPodConditions: [{ type: DisruptionTarget, status: "True" }]
      # A usage error, a missing object or a final refusal.
      - action: FailJob
        onExitCodes: { operator: In, values: [2, 3, 4] }
  template:
    metadata:
      labels:
        {{- include "ashlar.selector" (list . "revert") | nindent 8 }}
    spec:
      restartPolicy: Never
      serviceAccountName: {{ include "ashlar.fullname" . }}-{{ include "ashlar.backupAccount" . }}
      automountServiceAccountToken: false
      {{- include "ashlar.pullSecrets" . | nindent 6 }}
      securityContext:
        fsGroup: 65532
        {{- if $b.claimName }}
        # Otherwise each start would visit every file of the repository.
        fsGroupChangePolicy: OnRootMismatch
        {{- end }}
      {{- /* Only the nodes of the backup pods are known to reach a mounted repository. */}}
      {{- $placement := ternary "ashlar.operatorPlacement" "ashlar.backupValues" (empty (include "ashlar.repositoryVolume" $b)) }}
      {{- include "ashlar.scheduling" (include $placement . | fromYaml) | nindent 6 }}
      containers:
        - name: revert
          image: {{ include "ashlar.image" (list . "daemons") }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [/usr/local/bin/ashlar]
          terminationMessagePolicy: FallbackToLogsOnError
          {{- include "ashlar.restricted" . | nindent 10 }}
          env:
            {{- include "ashlar.env.metadata" . | nindent 12 }}
            {{- include "ashlar.env.repository" $b | nindent 12 }}
          resources:
            requests: { cpu: 100m, memory: 128Mi }
            {{- with ($b.resources | default dict).limits }}
            limits: {{ toJson . }}
            {{- end }}
          volumeMounts:
            - name: tmp
              mountPath: /tmp
            {{- include "ashlar.tlsMount" . | nindent 12 }}
            {{- with include "ashlar.repositoryMount" $b }}
            {{- . | nindent 12 }}
            {{- end }}
            {{- if $b.secretName }}
            - name: backups
              mountPath: /etc/ashlar/backup
              readOnly: true
            {{- end }}
      volumes:
        - name: tmp
          emptyDir:
            sizeLimit: 64Mi
        {{- include "ashlar.tlsVolume" (list . "admin") | nindent 8 }}
        {{- with include "ashlar.repositoryVolume" $b }}
        {{- . | nindent 8 }}
        {{- end }}
        {{- if $b.secretName }}
        - name: backups
          secret:
            secretName: {{ $b.secretName }}
            defaultMode: 0440
        {{- end }}
{{- end }}

{{/* The operator's nodeSelector, affinity and tolerations. Each is the CSI controller's if empty. */}}
{{- define "ashlar.operatorPlacement" -}}
{{- range $key := list "nodeSelector" "affinity" "tolerations" }}
{{ $key }}: {{ get ($.Values.operator | default dict) $key | default (get $.Values.csi.controller $key) | toJson }}
{{- end }}
{{- end }}

{{/* The port of the operator's probes and metrics. */}}
{{- define "ashlar.operatorPort" -}}
9508
{{- end }}
