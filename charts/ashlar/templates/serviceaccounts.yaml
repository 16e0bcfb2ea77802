{{- $keys := dict "metadata" "metadata" "storage" "storage" "nbd-client" "nbdClient" "csi-node" "csiNode" "csi-controller" "csiController" "hooks" "hooks" }}
{{- if eq (include "ashlar.backupAccount" .) "backup" }}{{ $_ := set $keys "backup" "backup" }}{{ end }}
{{- if (.Values.mirroring).enabled }}{{ $_ := set $keys "mirror" "mirror" }}{{ end }}
{{- range $component, $key := $keys }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "ashlar.fullname" $ }}-{{ $component }}
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "ashlar.labels" $ | nindent 4 }}
  {{- with dig $key "annotations" dict ($.Values.serviceAccounts | default dict) }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
# The pods that use the Kubernetes API ask for a token themselves.
automountServiceAccountToken: false
{{- end }}
