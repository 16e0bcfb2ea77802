{{- if .Values.snapshotMetadata.enabled }}
{{- $name := include "ashlar.fullname" . }}
{{- $m := .Values.snapshotMetadata }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-snapshot-metadata
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "ashlar.labels" . | nindent 4 }}
    app.kubernetes.io/component: csi-controller
spec:
  selector:
    {{- include "ashlar.selector" (list . "csi-controller") | nindent 4 }}
  ports:
    - name: snapshot-metadata
      port: {{ $m.port }}
      targetPort: metadata-grpc
---
# Where backup programs find the service, under the driver's name.
apiVersion: cbt.storage.k8s.io/v1beta1
kind: SnapshotMetadataService
metadata:
  name: {{ .Values.csi.driverName }}
  labels:
    {{- include "ashlar.labels" . | nindent 4 }}
spec:
  address: {{ $name }}-snapshot-metadata.{{ .Release.Namespace }}:{{ $m.port }}
  audience: {{ $m.audience | default .Values.csi.driverName }}
  caCert: {{ $m.caCert | b64enc }}
{{- end }}
