{{- range $component, $key := include "ashlar.accounts" . | fromJson }}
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
