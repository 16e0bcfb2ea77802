{{- $name := include "ashlar.fullname" . }}
{{- if .Values.metrics.enabled }}
{{- $ports := .Values.metrics.ports }}
{{- range $component, $port := dict "storage" $ports.storage "nbd-client" $ports.nbdClient "csi-node" $ports.csi "csi-controller" $ports.csi "operator" (include "ashlar.operatorPort" .) }}
---
# Only for Prometheus to find the pods. (That of metadata is its own Service.)
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-{{ $component }}-metrics
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "ashlar.labels" $ | nindent 4 }}
    app.kubernetes.io/component: {{ $component }}
    ashlar.io/metrics: "true"
spec:
  clusterIP: None
  selector:
    {{- include "ashlar.selector" (list $ $component) | nindent 4 }}
  ports:
    - name: metrics
      port: {{ $port }}
      targetPort: {{ $port }}
    {{- if eq $component "nbd-client" }}
    - name: metrics-next
      port: {{ $ports.nbdClientNext }}
      targetPort: {{ $ports.nbdClientNext }}
    {{- end }}
{{- end }}
{{- if .Values.metrics.serviceMonitor.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "ashlar.labels" . | nindent 4 }}
    {{- with .Values.metrics.serviceMonitor.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: ashlar
      app.kubernetes.io/instance: {{ .Release.Name }}
      ashlar.io/metrics: "true"
  endpoints:
    {{- range $port := list "metrics" "metrics-next" }}
    - port: {{ $port }}
      path: /metrics
      interval: {{ $.Values.metrics.serviceMonitor.interval }}
      relabelings:
        - sourceLabels: [__meta_kubernetes_pod_node_name]
          targetLabel: instance_node
        - sourceLabels: [__meta_kubernetes_pod_label_app_kubernetes_io_component]
          targetLabel: component
    {{- end }}
{{- end }}
{{- end }}
{{- if .Values.metrics.prometheusRule.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "ashlar.labels" . | nindent 4 }}
    {{- with .Values.metrics.prometheusRule.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  {{- tpl (.Files.Get "rules.yaml") . | nindent 2 }}
{{- end }}
{{- if .Values.metrics.dashboard.enabled }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-dashboard
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "ashlar.labels" . | nindent 4 }}
    {{- with .Values.metrics.dashboard.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
data:
  {{- (.Files.Glob "dashboards/*.json").AsConfig | nindent 2 }}
{{- end }}
