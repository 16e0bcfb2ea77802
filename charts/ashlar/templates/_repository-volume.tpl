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
