apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: {{ .Values.csi.driverName }}
  labels:
    {{- include "ashlar.labels" . | nindent 4 }}
spec:
  # Attaching is the fencing point: a node that lost a volume cannot write to it any more.
  attachRequired: true
  fsGroupPolicy: File
  podInfoOnMount: false
  requiresRepublish: false
  seLinuxMount: true
  storageCapacity: {{ .Values.csi.storageCapacity }}
  volumeLifecycleModes: [Persistent]
  {{- if .Values.csi.preventPodSchedulingIfMissing }}
  preventPodSchedulingIfMissing: true
  {{- end }}
  {{- if semverCompare ">=1.34.0-0" .Capabilities.KubeVersion.Version }}
  {{- with .Values.csi.nodeAllocatableUpdatePeriodSeconds }}
  nodeAllocatableUpdatePeriodSeconds: {{ . }}
  {{- end }}
  {{- end }}
