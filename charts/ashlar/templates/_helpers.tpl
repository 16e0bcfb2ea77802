{{/* Names, labels and the pieces that several workloads share. */}}

{{- define "ashlar.fullname" -}}
{{- if .Values.fullnameOverride -}}
{{- .Values.fullnameOverride | trunc 40 | trimSuffix "-" -}}
{{- else if contains "ashlar" .Release.Name -}}
{{- .Release.Name | trunc 40 | trimSuffix "-" -}}
{{- else -}}
{{- printf "%s-ashlar" .Release.Name | trunc 40 | trimSuffix "-" -}}
{{- end -}}
{{- end -}}

{{/* A version as a label value. Flux appends `+DIGEST` to a chart's version. */}}
{{- define "ashlar.versionLabel" -}}
{{- replace "+" "_" . | trunc 63 | trimAll "-_." | quote -}}
{{- end -}}

{{- define "ashlar.labels" -}}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | include "ashlar.versionLabel" }}
app.kubernetes.io/name: ashlar
app.kubernetes.io/instance: {{ .Release.Name }}
app.kubernetes.io/version: {{ include "ashlar.versionLabel" .Chart.AppVersion }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end -}}

{{/* Selector of a component: (list $ "metadata") */}}
{{- define "ashlar.selector" -}}
{{- $root := index . 0 -}}
app.kubernetes.io/name: ashlar
app.kubernetes.io/instance: {{ $root.Release.Name }}
app.kubernetes.io/component: {{ index . 1 }}
{{- end -}}

{{/* Image of our programs: (list $ "daemons") or (list $ "node")
     A released chart has its digests in annotations. As values, --reuse-values would keep the old images. */}}
{{- define "ashlar.image" -}}
{{- $root := index . 0 -}}
{{- $image := index $root.Values.image (index . 1) -}}
{{- $released := index ($root.Chart.Annotations | default dict) (printf "ashlar.io/%s-digest" (index . 1)) -}}
{{- $digest := $image.digest | default (empty $image.tag | ternary $released "") -}}
{{- if $digest -}}
{{ $root.Values.image.registry }}/{{ $image.repository }}@{{ $digest }}
{{- else -}}
{{ $root.Values.image.registry }}/{{ $image.repository }}:{{ $image.tag | default (replace "+" "_" $root.Chart.AppVersion) }}
{{- end -}}
{{- end -}}

{{/* Image of a sidecar: (list $ "provisioner") */}}
{{- define "ashlar.sidecarImage" -}}
{{- $root := index . 0 -}}
{{- $image := index $root.Values.csi.sidecars (index . 1) "image" -}}
{{ $root.Values.csi.sidecars.registry }}/{{ $image }}
{{- end -}}

{{- define "ashlar.pullSecrets" -}}
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
{{- range . }}
  - name: {{ . }}
{{- end }}
{{- end }}
{{- end -}}

{{/* host:port of member n: (list $ 1) */}}
{{- define "ashlar.member" -}}
{{- $root := index . 0 -}}
{{- $name := include "ashlar.fullname" $root -}}
{{ $name }}-metadata-{{ index . 1 }}.{{ $name }}-metadata.{{ $root.Release.Namespace }}.svc:{{ $root.Values.metadata.port }}
{{- end -}}

{{/* All members, as --metadata wants them. */}}
{{- define "ashlar.members" -}}
{{- $root := . -}}
{{- $all := list -}}
{{- range $n := untilStep 1 (int (add1 .Values.metadata.members)) 1 -}}
{{- $all = append $all (include "ashlar.member" (list $root $n)) -}}
{{- end -}}
{{- join "," $all -}}
{{- end -}}

{{/* The members that the cluster began with, as --bootstrap wants them. */}}
{{- define "ashlar.bootstrap" -}}
{{- $root := . -}}
{{- $all := list -}}
{{- range $n := untilStep 1 (int (add1 .Values.metadata.initialMembers)) 1 -}}
{{- $all = append $all (printf "%d=%s" $n (include "ashlar.member" (list $root $n))) -}}
{{- end -}}
{{- join "," $all -}}
{{- end -}}

{{/* Every address of a pod. */}}
{{- define "ashlar.any" -}}
{{- if eq .Values.ipFamily "IPv6" -}}[::]{{- else -}}0.0.0.0{{- end -}}
{{- end -}}

{{/* The pod's own address, from the variable POD_IP. */}}
{{- define "ashlar.own" -}}
{{- if eq .Values.ipFamily "IPv6" -}}[$(POD_IP)]{{- else -}}$(POD_IP){{- end -}}
{{- end -}}

{{/* The host directory in which a storage daemon serves its disks to the node's client. */}}
{{- define "ashlar.localSockets" -}}
{{ .Values.nbdClient.runDir }}/disks
{{- end -}}

{{- define "ashlar.priorityClass" -}}
{{- $root := index . 0 -}}
{{- $which := index . 1 -}}
{{- $given := index $root.Values.priorityClasses $which -}}
{{- if $given -}}
priorityClassName: {{ $given }}
{{- else if $root.Values.priorityClasses.create -}}
priorityClassName: {{ include "ashlar.fullname" $root }}-{{ $which }}
{{- end -}}
{{- end -}}

{{/* How pods of storage daemons are replaced. Kubernetes goes node by node within a DaemonSet, not between several. */}}
{{- define "ashlar.storageUpdate" -}}
{{- .Values.storage.updateStrategy | default (ternary "OnDelete" "RollingUpdate" (gt (len .Values.storage.groups) 1)) -}}
{{- end -}}

{{/* nodeSelector, affinity, tolerations of a component's values. */}}
{{- define "ashlar.scheduling" -}}
{{- with .nodeSelector }}
nodeSelector:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .affinity }}
affinity:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .tolerations }}
tolerations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}

{{/* What a container without any need of the node runs with. */}}
{{- define "ashlar.restricted" -}}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  capabilities:
    drop: [ALL]
  seccompProfile:
    type: RuntimeDefault
{{- end -}}

{{/* What a sidecar of a node's pods runs with. Their sockets and directories are root's. */}}
{{- define "ashlar.nodeSidecar" -}}
securityContext:
  runAsUser: 0
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
  seccompProfile:
    type: RuntimeDefault
  {{- include "ashlar.seLinux" . | nindent 2 }}
{{- end -}}

{{/* For unprivileged containers that use host paths, which SELinux denies to the default type. */}}
{{- define "ashlar.seLinux" -}}
{{- with .Values.seLinuxOptions -}}
seLinuxOptions:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}

{{/* Labels of the nodes that run the CSI node service, as JSON. It needs nbd-client beside it. */}}
{{- define "ashlar.driverNodes" -}}
{{- merge dict (.Values.csi.node.nodeSelector | default dict) (.Values.nbdClient.nodeSelector | default dict) | toJson -}}
{{- end -}}

{{- define "ashlar.env.pod" -}}
- name: POD_IP
  valueFrom:
    fieldRef:
      fieldPath: status.podIP
- name: POD_NAME
  valueFrom:
    fieldRef:
      fieldPath: metadata.name
- name: NODE_NAME
  valueFrom:
    fieldRef:
      fieldPath: spec.nodeName
{{- end -}}

{{/* The node's zone, where Kubernetes copies it to the pod (1.35 and newer); else empty. */}}
{{- define "ashlar.env.zone" -}}
- name: ZONE
  valueFrom:
    fieldRef:
      fieldPath: metadata.labels['topology.kubernetes.io/zone']
{{- end -}}

{{- define "ashlar.env.metadata" -}}
- name: ASHLAR_METADATA
  value: {{ include "ashlar.members" . | quote }}
- name: ASHLAR_LOG
  value: {{ .Values.logLevel | quote }}
- name: ASHLAR_LOG_FORMAT
  value: {{ .Values.logFormat }}
{{- with .Values.traces.endpoint }}
- name: ASHLAR_TRACES
  value: {{ . | quote }}
- name: ASHLAR_TRACES_SHARE
  value: {{ $.Values.traces.share | quote }}
{{- end }}
{{- if .Values.certificates.enabled }}
- name: ASHLAR_TLS_DIR
  value: /etc/ashlar/tls
{{- else }}
- name: ASHLAR_INSECURE
  value: "1"
{{- end }}
{{- end -}}

{{/* For privileged containers only: the default seccomp profile of the others may deny io_uring. */}}
{{- define "ashlar.env.ioBackend" -}}
- name: ASHLAR_IO_BACKEND
  value: {{ .Values.ioBackend | default "auto" }}
{{- end -}}

{{/* For containers that open encrypted volumes: where the pod's token for Vault may go. */}}
{{- define "ashlar.env.vault" -}}
{{- with .Values.encryption.vault }}
{{- if .address }}
- name: ASHLAR_VAULT
  value: {{ .address | quote }}
- name: ASHLAR_VAULT_CA
  value: {{ .caCert | quote }}
- name: ASHLAR_VAULT_AUTH_PATH
  value: {{ .authPath | quote }}
{{- end }}
{{- end }}
{{- end -}}

{{- define "ashlar.vaultMount" -}}
{{- if .Values.encryption.vault.audience }}
- name: vault-token
  mountPath: /var/run/secrets/ashlar/vault
  readOnly: true
{{- end }}
{{- end -}}

{{- define "ashlar.vaultVolume" -}}
{{- with .Values.encryption.vault.audience }}
# Says to Vault who this pod is, and opens nothing in Kubernetes.
- name: vault-token
  projected:
    defaultMode: 0400
    sources:
      - serviceAccountToken:
          audience: {{ . | quote }}
          expirationSeconds: 3600
          path: token
{{- end }}
{{- end -}}

{{/* Where a container that talks to the cluster finds its certificate. */}}
{{- define "ashlar.tlsMount" -}}
{{- if .Values.certificates.enabled }}
- name: tls
  mountPath: /etc/ashlar/tls
  readOnly: true
{{- end }}
{{- end -}}

{{/* The certificate of a role: (list $ "node"). A group of the pod may read it, nobody else. */}}
{{- define "ashlar.tlsVolume" -}}
{{- $root := index . 0 -}}
{{- $role := index . 1 -}}
{{- $c := $root.Values.certificates -}}
{{- if $c.enabled }}
- name: tls
  {{- with include "ashlar.tlsDirectory" . }}
  hostPath:
    path: {{ . }}
    type: {{ empty $c.hostDirectory | ternary "DirectoryOrCreate" "Directory" }}
  {{- else }}
  secret:
    {{- if eq $c.source "existing" }}
    secretName: {{ index $c.existingSecrets $role }}
    {{- else }}
    secretName: {{ include "ashlar.fullname" $root }}-tls-{{ $role }}
    {{- end }}
    defaultMode: 0440
    {{- if and (eq $role "admin") (ne $c.source "job") }}
    # Before the first upgrade to certificates there is none: the Job says so.
    optional: true
    {{- end }}
  {{- end }}
{{- end }}
{{- end -}}

{{/* The backup worker's role. Values from before the role existed name no Secret for it. */}}
{{- define "ashlar.backupRole" -}}
{{- $c := .Values.certificates -}}
{{- if and $c.enabled (eq $c.source "existing") (not $c.existingSecrets.backup) }}admin{{ else }}backup{{ end -}}
{{- end -}}

{{/* The backup pod's ServiceAccount. Clouds bind workload identities to its name, so it changes only on request. */}}
{{- define "ashlar.backupAccount" -}}
{{- $own := dig "backup" dict (.Values.serviceAccounts | default dict) -}}
{{- if or $own.create $own.annotations }}backup{{ else }}metadata{{ end -}}
{{- end -}}

{{/* The credentials of backup repositories: .Values.backups */}}
{{- define "ashlar.env.repository" -}}
{{- range $variable, $value := $.storeOptions }}
- name: {{ $variable }}
  value: {{ $value | quote }}
{{- end }}
{{- if $.secretName }}
{{- range $variable := list "AWS_ENDPOINT_URL" "AWS_REGION" "AWS_ACCESS_KEY_ID" "AWS_SECRET_ACCESS_KEY" "AWS_SESSION_TOKEN" "AWS_ENDPOINT_URL_STS" "HTTPS_PROXY" "HTTP_PROXY" "NO_PROXY" }}
{{- if not (hasKey ($.storeOptions | default dict) $variable) }}
- name: {{ $variable }}
  valueFrom:
    secretKeyRef:
      name: {{ $.secretName }}
      key: {{ $variable }}
      optional: true
{{- end }}
{{- end }}
# Trust the image's CAs and those in the Secret. Either variable alone would replace the image's.
- name: SSL_CERT_FILE
  value: /etc/ssl/certs/ca-certificates.crt
- name: SSL_CERT_DIR
  value: /etc/ashlar/backup
{{- end }}
{{- end -}}

{{/* The ServiceAccounts, with their keys in `serviceAccounts`, as JSON. */}}
{{- define "ashlar.accounts" -}}
{{- $keys := dict "metadata" "metadata" "storage" "storage" "nbd-client" "nbdClient" "csi-node" "csiNode" "csi-controller" "csiController" "hooks" "hooks" "operator" "operator" }}
{{- if eq (include "ashlar.backupAccount" .) "backup" }}{{ $_ := set $keys "backup" "backup" }}{{ end }}
{{- if (.Values.mirroring).enabled }}{{ $_ := set $keys "mirror" "mirror" }}{{ end }}
{{- toJson $keys }}
{{- end -}}

{{/* "true" if the members' data may lie in a host directory. The operator gives one to a claim without a class. */}}
{{- define "ashlar.metadataOnHost" -}}
{{- with .Values.metadata.persistence }}{{ if or (eq .type "hostPath") (not .storageClassName) }}true{{ end }}{{ end }}
{{- end -}}

{{/* The seconds between trims, or empty. With `auto`, an upgrade trims only if the running node service does. */}}
{{- define "ashlar.trimInterval" -}}
{{- $enabled := toString (dig "trim" "enabled" "auto" .Values.csi) }}
{{- $isOn := or (eq $enabled "true") (and (eq $enabled "auto") .Release.IsInstall) }}
{{- if and (eq $enabled "auto") (not $isOn) }}
{{- $running := lookup "apps/v1" "DaemonSet" .Release.Namespace (printf "%s-csi-node" (include "ashlar.fullname" .)) }}
{{- $isOn = dig "spec" "template" "spec" "containers" list $running | toJson | contains "--trim-interval=" }}
{{- end }}
{{- if $isOn }}{{ int64 (dig "trim" "intervalSeconds" 86400 .Values.csi) }}{{ end }}
{{- end -}}

{{/* The `resources` of a small container. Arguments: the root, and its default requests of CPU and memory. */}}
{{- define "ashlar.auxiliaryResources" -}}
{{- $defaults := dict "requests" (dict "cpu" (index . 1) "memory" (index . 2)) }}
{{- mustMergeOverwrite $defaults (deepCopy ((first .).Values.auxiliaryResources | default dict)) | toJson }}
{{- end }}
