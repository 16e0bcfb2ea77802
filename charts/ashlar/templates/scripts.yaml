{{- /*
Pods of older releases run their probes from this ConfigMap until they are replaced, and a rollback
to such a release runs its hook from it. An upgrade therefore keeps it. New installs have none.
*/}}
{{- $name := printf "%s-scripts" (include "ashlar.fullname" .) }}
{{- with lookup "v1" "ConfigMap" .Release.Namespace $name }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "ashlar.labels" $ | nindent 4 }}
data:
  {{- toYaml .data | nindent 2 }}
{{- end }}
