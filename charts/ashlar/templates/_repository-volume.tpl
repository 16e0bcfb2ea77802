{{/* The volume of a repository on NFS, if there is one. Both take `.Values.backups`. */}}
{{- define "ashlar.repositoryVolume" -}}
{{- if (.nfs).server -}}
- name: repository
  nfs:
    server: {{ .nfs.server | quote }}
    path: {{ .nfs.path | quote }}
{{- else if .claimName -}}
- name: repository
  persistentVolumeClaim:
    claimName: {{ .claimName | quote }}
{{- end -}}
{{- end -}}

{{- define "ashlar.repositoryMount" -}}
{{- if include "ashlar.repositoryVolume" . -}}
- name: repository
  mountPath: /mnt/backups
{{- end -}}
{{- end -}}

{{/* `.Values.backups` as JSON, with the defaults from `metadata`. Keys may be absent under `--reuse-values`. */}}
{{- define "ashlar.backupValues" -}}
{{- $b := deepCopy .Values.backups }}
{{- range $key := list "resources" "nodeSelector" "tolerations" "podAnnotations" }}
{{- $_ := set $b $key (get $b $key | default (get $.Values.metadata $key)) }}
{{- end }}
{{- if and (not $b.affinity) (.Values.metadata.affinity).nodeAffinity }}
{{- $_ := set $b "affinity" (pick .Values.metadata.affinity "nodeAffinity") }}
{{- end }}
{{- toJson $b }}
{{- end -}}
