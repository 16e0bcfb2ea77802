{{/* The default StorageClass, and how the metadata members stay off it if it is Ashlar's. */}}

{{/* The name of the chart's class that is the cluster's default, or empty. */}}
{{- define "ashlar.defaultClass" -}}
{{- range .Values.storageClasses }}{{ if or .default (eq .name ($.Values.defaultStorageClass | default "")) }}{{ .name }}{{ end }}{{ end }}
{{- end -}}

{{/* The storageClassName of the members' claim template, as JSON. `null` stands for the cluster's default, and `""` for
     host directories. Kubernetes refuses to change it in a running StatefulSet. */}}
{{- define "ashlar.memberClass" -}}
{{- $p := .Values.metadata.persistence }}
{{- $name := printf "%s-metadata" (include "ashlar.fullname" .) }}
{{- $default := include "ashlar.defaultClass" . }}
{{- $isChosen := or (eq $p.type "hostPath") $p.storageClassName }}
{{- $class := "null" }}
{{- if or $isChosen $default }}{{ $class = eq $p.type "hostPath" | ternary "" ($p.storageClassName | default "") | toJson }}{{ end }}
{{- range dig "spec" "volumeClaimTemplates" list (lookup "apps/v1" "StatefulSet" .Release.Namespace $name) }}
{{- $running := toJson .spec.storageClassName }}
{{- $remedy := printf "run `kubectl -n %s delete statefulset %s --cascade=orphan` and upgrade again. Running members keep their pods and claims" $.Release.Namespace $name }}
{{- if not (or $isChosen .spec.storageClassName) }}{{ $class = $running }}{{ end }}
{{- if ne $class $running }}
{{- fail (printf "metadata.persistence: Kubernetes cannot change the class in a StatefulSet's claim template. Restore the previous value, or %s" $remedy) }}
{{- end }}
{{- if and $default (eq $class "null") }}
{{- range $member := untilStep 1 (int (add1 $.Values.metadata.members)) 1 }}
{{- if not (dig "spec" "volumeName" "" (lookup "v1" "PersistentVolumeClaim" $.Release.Namespace (printf "data-%s-%d" $name $member))) }}
{{- fail (printf "metadata member %d has no volume yet, and would get one of the Ashlar class %s. To give new members host directories, %s" $member $default $remedy) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- $class }}
{{- end -}}
