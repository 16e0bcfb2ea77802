{{- range .Values.storageClasses }}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: {{ .name }}
  labels:
    {{- include "ashlar.labels" $ | nindent 4 }}
  annotations:
    storageclass.kubernetes.io/is-default-class: {{ eq .name (include "ashlar.defaultClass" $) | quote }}
    {{- with .annotations }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
provisioner: {{ $.Values.csi.driverName }}
reclaimPolicy: {{ .reclaimPolicy | default "Delete" }}
volumeBindingMode: {{ .volumeBindingMode | default "WaitForFirstConsumer" }}
allowVolumeExpansion: true
{{- with .mountOptions }}
mountOptions:
  {{- toYaml . | nindent 2 }}
{{- end }}
parameters:
  {{- range $key, $value := .parameters }}
  {{- /* Helm reads numbers as floating-point ones, and would write 1e+06. */}}
  {{ $key }}: {{ kindIs "string" $value | ternary $value (int64 $value) | quote }}
  {{- end }}
  {{- with $encryption := .encryption }}
  encryption: luks2
  {{- if .discard }}
  encryptionDiscard: "true"
  {{- end }}
  {{- /* When a pod starts and the volume is no longer staged, it is staged again. */}}
  {{- range $step := list "stage" "publish" }}
  csi.storage.k8s.io/node-{{ $step }}-secret-name: {{ $encryption.secretName | quote }}
  csi.storage.k8s.io/node-{{ $step }}-secret-namespace: {{ $encryption.secretNamespace | default $.Release.Namespace | quote }}
  {{- end }}
  {{- end }}
{{- end }}
{{- if .Values.snapshots.enabled }}
---
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata:
  name: {{ .Values.snapshots.className }}
  labels:
    {{- include "ashlar.labels" . | nindent 4 }}
  annotations:
    snapshot.storage.kubernetes.io/is-default-class: {{ .Values.snapshots.default | quote }}
driver: {{ .Values.csi.driverName }}
deletionPolicy: {{ .Values.snapshots.deletionPolicy }}
{{- if .Values.backups.repository }}
{{- $class := .Values.backups.snapshotClass | default dict }}
---
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata:
  name: {{ $class.name | default "ashlar-backup" }}
  labels:
    {{- include "ashlar.labels" . | nindent 4 }}
driver: {{ .Values.csi.driverName }}
deletionPolicy: {{ $class.deletionPolicy | default "Retain" }}
parameters:
  type: backup
{{- end }}
{{- if .Values.snapshots.groups.enabled }}
---
# The version that the sidecar watches: without it no snapshot would be taken at all, and so nothing is installed.
apiVersion: groupsnapshot.storage.k8s.io/v1
kind: VolumeGroupSnapshotClass
metadata:
  name: {{ .Values.snapshots.groups.className }}
  labels:
    {{- include "ashlar.labels" . | nindent 4 }}
  annotations:
    groupsnapshot.storage.kubernetes.io/is-default-class: {{ .Values.snapshots.groups.default | quote }}
driver: {{ .Values.csi.driverName }}
deletionPolicy: {{ .Values.snapshots.deletionPolicy }}
{{- end }}
{{- end }}
