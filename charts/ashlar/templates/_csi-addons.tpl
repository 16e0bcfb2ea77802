{{/* The sidecar of csi-addons. Its keys may be absent under `helm upgrade --reuse-values`. */}}

{{- define "ashlar.addonsPort" -}}
{{- (.Values.csiAddons).port | default 9507 -}}
{{- end -}}

{{/* What the sidecars of the controller and the nodes have in common. */}}
{{- define "ashlar.addonsSidecar" -}}
- name: csi-addons
  image: {{ .Values.csiAddons.image | default "quay.io/csiaddons/k8s-sidecar:v0.13.0" }}
  imagePullPolicy: {{ .Values.image.pullPolicy }}
  args:
    - --csi-addons-address=unix:///csi/csi.sock
    - --controller-port={{ include "ashlar.addonsPort" . }}
    - --node-id=$(NODE_NAME)
    - --pod=$(POD_NAME)
    - --pod-uid=$(POD_UID)
    - --namespace={{ .Release.Namespace }}
    - --leader-election-namespace={{ .Release.Namespace }}
    - --stagingpath={{ .Values.csi.kubeletDir }}/plugins/kubernetes.io/csi/
    - --v={{ .Values.csi.sidecars.verbosity }}
  env:
    {{- include "ashlar.env.pod" . | nindent 4 }}
    - name: POD_UID
      valueFrom:
        fieldRef:
          fieldPath: metadata.uid
  resources:
    {{- toYaml .Values.csi.sidecars.resources | nindent 4 }}
{{- end -}}
