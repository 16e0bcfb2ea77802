{{- if .Values.networkPolicies.enabled }}
{{- $name := include "ashlar.fullname" . }}
{{- $any := list "csi-node" "csi-controller" "hook" "operator" }}
{{- if eq .Values.certificates.source "job" }}{{ $any = append $any "certificates" }}{{ end }}
{{- if .Values.csi.shares.enabled }}{{ $any = append $any "share-server" }}{{ end }}
# Pods with the host's network (storage-daemon, nbd-client) are beyond NetworkPolicies: a firewall of the nodes
# must guard their ports. They reach metadata from the nodes' addresses.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}-metadata
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "ashlar.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "ashlar.selector" (list . "metadata") | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: ashlar
              app.kubernetes.io/instance: {{ .Release.Name }}
        {{- range .Values.networkPolicies.nodeCIDRs }}
        - ipBlock:
            cidr: {{ . }}
        {{- end }}
      ports:
        - port: {{ .Values.metadata.port }}
    {{- if .Values.metrics.enabled }}
    - from:
        {{- toYaml .Values.networkPolicies.metricsFrom | nindent 8 }}
      ports:
        - port: {{ .Values.metrics.ports.metadata }}
    {{- end }}
{{- range $component := $any }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}-{{ $component }}
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "ashlar.labels" $ | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "ashlar.selector" (list $ $component) | nindent 6 }}
  policyTypes: [Ingress, Egress]
  {{- if has $component (list "hook" "certificates") }}
  ingress: []
  {{- else }}
  ingress:
    # Probes come from the node, and so do clients of shared file systems; metrics from Prometheus.
    - from:
        {{- range $.Values.networkPolicies.nodeCIDRs }}
        - ipBlock:
            cidr: {{ . }}
        {{- end }}
    {{- if eq $component "share-server" }}
    - from:
        - podSelector:
            matchLabels:
              {{- include "ashlar.selector" (list $ "csi-controller") | nindent 14 }}
      ports:
        - port: 2050
    {{- else if $.Values.metrics.enabled }}
    - from:
        {{- toYaml $.Values.networkPolicies.metricsFrom | nindent 8 }}
      ports:
        - port: {{ eq $component "operator" | ternary (include "ashlar.operatorPort" $) $.Values.metrics.ports.csi }}
    {{- end }}
    {{- if and (eq $component "csi-controller") $.Values.snapshotMetadata.enabled }}
    # Backup programs, wherever they run: they show a token.
    - ports:
        - port: 50051
    {{- end }}
    {{- if and (hasPrefix "csi-" $component) ($.Values.csiAddons).enabled }}
    # The csi-addons controller, which also shows a token.
    - ports:
        - port: {{ include "ashlar.addonsPort" $ }}
    {{- end }}
  {{- end }}
  egress:
    - to:
        - podSelector:
            matchLabels:
              {{- include "ashlar.selector" (list $ "metadata") | nindent 14 }}
      ports:
        - port: {{ $.Values.metadata.port }}
    {{- with $.Values.traces.endpoint }}
    # The collector of traces.
    - ports:
        - port: {{ regexFind "[0-9]+$" . | default "80" | int }}
    {{- end }}
    # DNS.
    - ports:
        {{- range $.Values.networkPolicies.dnsPorts | default (list 53) }}
        - port: {{ . }}
          protocol: UDP
        - port: {{ . }}
          protocol: TCP
        {{- end }}
    {{- if and (has $component (list "csi-node" "share-server")) $.Values.encryption.vault.port }}
    # Vault, wherever it is.
    - ports:
        - port: {{ $.Values.encryption.vault.port }}
    {{- end }}
    {{- if or (has $component (list "csi-controller" "operator" "certificates")) (and (eq $component "csi-node") (or ($.Values.csiAddons).enabled (include "ashlar.perNode" $))) }}
    # The Kubernetes API, whose address differs from cluster to cluster.
    - ports:
        {{- range $.Values.networkPolicies.apiServerPorts | default (list 443 6443) }}
        - port: {{ . }}
        {{- end }}
    {{- if and (eq $component "csi-controller") $.Values.csi.shares.enabled }}
    - to:
        - podSelector:
            matchLabels:
              {{- include "ashlar.selector" (list $ "share-server") | nindent 14 }}
      ports:
        - port: 2050
    {{- end }}
    {{- end }}
    {{- if or (has $component (list "hook" "operator")) (and (eq $component "csi-controller") $.Values.snapshotMetadata.enabled) }}
    # What `ashlar`, the operator, and the driver for lists of blocks, ask the storage daemons for.
    - to:
        {{- range $.Values.networkPolicies.nodeCIDRs }}
        - ipBlock:
            cidr: {{ . }}
        {{- end }}
      ports:
        - port: {{ $.Values.storage.adminPort }}
    {{- end }}
{{- end }}
{{- end }}
