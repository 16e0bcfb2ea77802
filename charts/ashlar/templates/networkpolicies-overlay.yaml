{{- /* Traffic between hosts and pods that `nodeCIDRs` cannot match in an overlay network. */}}
{{- if .Values.networkPolicies.enabled }}
{{- $name := include "ashlar.fullname" . }}
{{- $ports := include "ashlar.hostFacingPorts" . | fromJsonArray }}
{{- $servers := list "metadata" "share-server" }}
# The operator keeps the tunnel addresses of flannel and Calico in `ingress`.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}-tunnels
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "ashlar.labels" . | nindent 4 }}
spec:
  podSelector:
    {{- include "ashlar.components" (list . $servers) | nindent 4 }}
  policyTypes: [Ingress]
{{- if (.Values.openshift).enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}-host-network
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "ashlar.labels" . | nindent 4 }}
spec:
  podSelector:
    {{- include "ashlar.components" (list . $servers) | nindent 4 }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - namespaceSelector:
            matchLabels:
              policy-group.network.openshift.io/host-network: ""
      ports:
        {{- range $ports }}
        - port: {{ . }}
        {{- end }}
{{- end }}
{{- if .Capabilities.APIVersions.Has "cilium.io/v2/CiliumNetworkPolicy" }}
---
# Cilium matches nodes by identity, not by address.
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata:
  name: {{ $name }}-nodes
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "ashlar.labels" . | nindent 4 }}
specs:
  - endpointSelector:
      {{- include "ashlar.components" (list . $servers) | nindent 6 }}
    ingress:
      - fromEntities: [host, remote-node]
        toPorts:
          - ports:
              {{- range $ports }}
              - { port: {{ quote . }}, protocol: TCP }
              {{- end }}
  - endpointSelector:
      {{- $callers := concat (list "hook" "operator") (ternary (list "csi-controller") list .Values.snapshotMetadata.enabled) }}
      {{- include "ashlar.components" (list . $callers) | nindent 6 }}
    egress:
      - toEntities: [host, remote-node]
        toPorts:
          - ports:
              - { port: {{ quote .Values.storage.adminPort }}, protocol: TCP }
{{- end }}
{{- end }}

{{- /* The ports that processes in the host network connect to: metadata and NFS. */}}
{{- define "ashlar.hostFacingPorts" -}}
[{{ int .Values.metadata.port }}, 2049]
{{- end }}

{{- /* A label selector of several components: (list $ (list "hook" "operator")) */}}
{{- define "ashlar.components" -}}
matchLabels:
  app.kubernetes.io/name: ashlar
  app.kubernetes.io/instance: {{ (first .).Release.Name }}
matchExpressions:
  - { key: app.kubernetes.io/component, operator: In, values: {{ last . | toJson }} }
{{- end }}
