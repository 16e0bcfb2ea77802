{{- /*
The scheduler rejects a node without a CSIStorageCapacity for the class, and the provisioner creates one only after the node has
registered. A volume without `placement: local` or `pinned` needs no space on its pod's node, so one object covers every node, including
nodes that an autoscaler has yet to create.
*/}}
{{- if .Values.csi.storageCapacity }}
{{- $selector := include "ashlar.driverNodes" . | fromJson }}
{{- range .Values.storageClasses }}
{{- if not (has (get (.parameters | default dict) "placement") (list "local" "pinned")) }}
---
apiVersion: storage.k8s.io/v1
kind: CSIStorageCapacity
metadata:
  # nodeTopology is immutable, so the name changes with it.
  name: {{ .name }}-{{ toJson $selector | sha256sum | trunc 8 }}
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "ashlar.labels" $ | nindent 4 }}
storageClassName: {{ .name }}
nodeTopology:
  matchLabels: {{ toJson $selector }}
capacity: 1Pi
maximumVolumeSize: 1Pi
{{- end }}
{{- end }}
{{- end }}
