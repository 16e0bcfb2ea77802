{{/* "true" if pod failover is on, else empty. With `auto`, an upgrade keeps what the running controller has.
     `helm upgrade --reuse-values` from a release without csi.podFailover counts as `auto`. */}}
{{- define "ashlar.podFailover" -}}
{{- $enabled := toString (dig "podFailover" "enabled" "auto" .Values.csi) }}
{{- if or (eq $enabled "true") (and (eq $enabled "auto") .Release.IsInstall) -}}
true
{{- else if eq $enabled "auto" }}
{{- $running := lookup "apps/v1" "Deployment" .Release.Namespace (printf "%s-csi-controller" (include "ashlar.fullname" .)) }}
{{- range dig "spec" "template" "spec" "containers" list $running }}
{{- if has "--pod-failover" (.args | default list) }}true{{ end }}
{{- end }}
{{- end }}
{{- end }}
