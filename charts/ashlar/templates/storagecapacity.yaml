{{- /*
The scheduler rejects a node without a CSIStorageCapacity for the class, and the provisioner creates one only after the node has
registered. A volume without `placement: local` or `pinned` needs no space on its pod's node, so one object covers every node, including
nodes that an autoscaler has yet to create.

nodeTopology is immutable, so the name changes with it. Helm 3 cannot roll back to an object that exists but that the failed
revision lacks. So the objects for earlier selectors stay in the release, without capacity.
*/}}
{{- if .Values.csi.storageCapacity }}
{{- $selector := include "ashlar.driverNodes" . | fromJson }}
{{- $existing := (lookup "storage.k8s.io/v1" "CSIStorageCapacity" .Release.Namespace "").items }}
{{- range $class := .Values.storageClasses }}
{{- if not (has (get (.parameters | default dict) "placement") (list "local" "pinned")) }}
{{- $current := printf "%s-%s" .name (toJson $selector | sha256sum | trunc 8) }}
{{- $selectors := dict }}
{{- range $existing }}
{{- if and (eq .storageClassName $class.name) (eq (dig "metadata" "annotations" "meta.helm.sh/release-name" "" .) $.Release.Name) }}
{{- $_ := set $selectors .metadata.name (dig "nodeTopology" "matchLabels" dict .) }}
{{- end }}
{{- end }}
{{- range $name, $labels := set $selectors $current $selector }}
{{- $capacity := ternary "1Pi" "'0'" (eq $name $current) }}
---
apiVersion: storage.k8s.io/v1
kind: CSIStorageCapacity
metadata:
  name: {{ $name }}
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "ashlar.labels" $ | nindent 4 }}
storageClassName: {{ $class.name }}
nodeTopology:
  matchLabels: {{ toJson $labels }}
capacity: {{ $capacity }}
maximumVolumeSize: {{ $capacity }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
