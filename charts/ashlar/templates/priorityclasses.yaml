{{- if .Values.priorityClasses.create }}
{{- if not .Values.priorityClasses.node }}
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata:
  name: {{ include "ashlar.fullname" . }}-node
  labels:
    {{- include "ashlar.labels" . | nindent 4 }}
value: 1000000000
description: Ashlar's metadata and what runs on every node. Evicting it stops the I/O of other pods.
{{- end }}
{{- if not .Values.priorityClasses.controller }}
---
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata:
  name: {{ include "ashlar.fullname" . }}-controller
  labels:
    {{- include "ashlar.labels" . | nindent 4 }}
value: 900000000
description: Ashlar's CSI controller, and the servers of shared file systems. Others take their place on another node.
{{- end }}
{{- end }}
{{- if hasPrefix "system-" .Values.priorityClasses.node }}
---
# Some clusters, as those of GKE, have pods of these classes only where a quota counts them.
apiVersion: v1
kind: ResourceQuota
metadata:
  name: {{ include "ashlar.fullname" . }}-node
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "ashlar.labels" . | nindent 4 }}
spec:
  hard:
    pods: 1G
  scopeSelector:
    matchExpressions:
      - scopeName: PriorityClass
        operator: In
        values: [{{ .Values.priorityClasses.node }}]
{{- end }}
