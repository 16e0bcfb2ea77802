{{- $name := include "ashlar.fullname" . }}
{{- $hooks := list }}
{{- $members := printf "--members=%d" (int .Values.metadata.members) }}
{{- with .Values.pool }}
{{- if .create }}
{{- /* The leader creates the first pool only after every member has started; the timeout covers that wait. */}}
{{- /* `auto` starts at 3, and the operator adjusts it. */}}
{{- $args := list "--timeout=600" "pool" "create" .name "--if-not-exists" (printf "--replicas=%d" (int .replicas | default 3)) (printf "--failure-domain=%s" .failureDomain) }}
{{- $hooks = append $hooks (dict "name" "post-install" "events" "post-install,post-upgrade" "args" $args) }}
{{- end }}
{{- end }}
{{- $preflight := list "--timeout=20" "cluster" "preflight" }}
{{- if .Values.upgrade.check }}
{{- /* Argo CD renders every sync as an install, and would run this hook before the first one, when no cluster exists. */}}
{{- if .Release.IsUpgrade }}
{{- $args := concat $preflight (list "upgrade" $members) (ternary (list "--force") list .Values.upgrade.force) }}
{{- $hooks = append $hooks (dict "name" "pre-upgrade" "events" "pre-upgrade" "args" $args) }}
{{- end }}
{{- /* A rollback runs the hooks as they were rendered for the release that it goes back to: no value can change what they do. */}}
{{- $hooks = append $hooks (dict "name" "pre-rollback" "events" "pre-rollback" "args" (concat $preflight (list "rollback" $members))) }}
{{- end }}
{{- if .Values.uninstall.check }}
{{- $args := concat $preflight (list "uninstall") (ternary (list "--force") list .Values.uninstall.force) }}
{{- $hooks = append $hooks (dict "name" "pre-delete" "events" "pre-delete" "args" $args) }}
{{- end }}
{{- range $hook := $hooks }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-{{ $hook.name }}
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "ashlar.labels" $ | nindent 4 }}
    app.kubernetes.io/component: hook
  annotations:
    helm.sh/hook: {{ $hook.events }}
    # What failed stays, so that its log can be read.
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 2
  # A usage error (2) or a final refusal (4) is not worth a retry.
  podFailurePolicy:
    rules:
      - action: FailJob
        onExitCodes: { operator: In, values: [2, 4] }
  activeDeadlineSeconds: 900
  template:
    metadata:
      labels:
        {{- include "ashlar.labels" $ | nindent 8 }}
        app.kubernetes.io/component: hook
    spec:
      restartPolicy: Never
      securityContext:
        fsGroup: 65532
      serviceAccountName: {{ $name }}-hooks
      automountServiceAccountToken: false
      {{- include "ashlar.pullSecrets" $ | nindent 6 }}
      {{- with $.Values.hooks.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with $.Values.hooks.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: {{ $hook.name }}
          image: {{ include "ashlar.image" (list $ "daemons") }}
          imagePullPolicy: {{ $.Values.image.pullPolicy }}
          command: [/usr/local/bin/ashlar]
          args: {{ toJson $hook.args }}
          terminationMessagePolicy: FallbackToLogsOnError
          {{- include "ashlar.restricted" $ | nindent 10 }}
          env:
            {{- include "ashlar.env.metadata" $ | nindent 12 }}
          resources:
            {{- toYaml $.Values.hooks.resources | nindent 12 }}
      {{- if $.Values.certificates.enabled }}
          volumeMounts:
            {{- include "ashlar.tlsMount" $ | nindent 12 }}
      volumes:
        {{- include "ashlar.tlsVolume" (list $ "admin") | nindent 8 }}
      {{- end }}
{{- end }}
