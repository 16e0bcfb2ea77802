{{/* Per-node certificates, which the operator signs. See docs/operations/certificates.md. */}}

{{/* "true" if they are in use, else empty. With `auto`, an upgrade keeps what the running operator has. */}}
{{- define "ashlar.perNode" -}}
{{- $c := .Values.certificates }}
{{- $enabled := toString (dig "perNode" "enabled" "auto" $c) }}
{{- if or (not $c.enabled) $c.hostDirectory }}
{{- else if or (eq $enabled "true") (and (eq $enabled "auto") (eq $c.source "job")) -}}
true
{{- else if and (eq $enabled "auto") (eq $c.source "helm") }}
{{- $running := lookup "v1" "ConfigMap" .Release.Namespace (printf "%s-operator" (include "ashlar.fullname" .)) }}
{{- if or .Release.IsInstall (dig "data" "config.json" "{}" $running | fromJson).nodeCertificates }}true{{ end }}
{{- end }}
{{- end }}

{{/* "true" if the operator keeps a copy of the CA, and undoes its accidental replacement. */}}
{{- define "ashlar.keepsTrust" -}}
{{- $c := .Values.certificates }}
{{- if and (eq $c.source "helm") (not (dig "perNode" "caSecretName" "" $c)) }}{{ include "ashlar.perNode" . }}{{ end }}
{{- end }}

{{- define "ashlar.signer" -}}
ashlar.io/{{ .Release.Namespace }}.{{ include "ashlar.fullname" . }}
{{- end }}

{{/* The host directory of a role's certificate, or empty if it is in a Secret: (list $ "node") */}}
{{- define "ashlar.tlsDirectory" -}}
{{- $root := index . 0 }}
{{- $role := index . 1 }}
{{- $c := $root.Values.certificates }}
{{- if not (has $role (list "node" "client")) }}
{{- else if $c.hostDirectory }}
{{- $c.hostDirectory }}/{{ $role }}
{{- else if include "ashlar.perNode" $root }}
{{- dig "perNode" "directory" "/var/lib/ashlar/tls" $c }}/{{ $root.Release.Namespace }}.{{ include "ashlar.fullname" $root }}/{{ $role }}
{{- end }}
{{- end }}

{{/* A container that gets the certificate: (list $ IMAGE "first-certificate") once, or (list $ IMAGE "certificate") for good. */}}
{{- define "ashlar.certificateAgent" -}}
{{- $root := index . 0 }}
{{- $name := index . 2 }}
{{- if include "ashlar.perNode" $root }}
- name: {{ $name }}
  image: {{ include "ashlar.image" (list $root (index . 1)) }}
  imagePullPolicy: {{ $root.Values.image.pullPolicy }}
  command: [/usr/local/bin/ashlar-operator, certificate]
  terminationMessagePolicy: FallbackToLogsOnError
  args:
    - --directory=/etc/ashlar/tls
    - --signer={{ include "ashlar.signer" $root }}
    - --node=$(NODE_NAME)
    {{- if eq $name "first-certificate" }}
    - --once
    {{- end }}
  {{- include "ashlar.nodeSidecar" $root | nindent 2 }}
  env:
    {{- include "ashlar.env.pod" $root | nindent 4 }}
    - name: ASHLAR_LOG_FORMAT
      value: {{ $root.Values.logFormat }}
  resources: {{ include "ashlar.auxiliaryResources" (list $root "1m" "16Mi") }}
  volumeMounts:
    - name: tls
      mountPath: /etc/ashlar/tls
    - name: api-token
      mountPath: /var/run/secrets/kubernetes.io/serviceaccount
      readOnly: true
{{- end }}
{{- end }}

{{/* A token of the Kubernetes API. It is not automounted, because only sidecars need it. */}}
{{- define "ashlar.tokenVolume" -}}
- name: api-token
  projected:
    defaultMode: 0400
    sources:
      - serviceAccountToken:
          path: token
      - configMap:
          name: kube-root-ca.crt
      - downwardAPI:
          items:
            - path: namespace
              fieldRef:
                fieldPath: metadata.namespace
{{- end }}
