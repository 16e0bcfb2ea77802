{{- $name := include "ashlar.fullname" . }}
{{- $perNode := include "ashlar.perNode" . }}
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $name }}-operator
  labels:
    {{- include "ashlar.labels" . | nindent 4 }}
rules:
  # It labels nodes for disk files and refused guards, and removes the annotation that overrides a drain guard.
  - apiGroups: [""]
    resources: [nodes]
    verbs: [get, list, watch, patch]
  # The users of each volume.
  - apiGroups: [""]
    resources: [pods, persistentvolumeclaims]
    verbs: [get, list, watch]
  # A claim's history of VolumeReverts, and the claims of VolumeForks.
  - apiGroups: [""]
    resources: [persistentvolumeclaims]
    verbs: [create, patch]
  # A namespace's uid says which restore points it owns.
  - apiGroups: [""]
    resources: [namespaces]
    verbs: [get, list, watch]
  # The volumes of metadata members.
  - apiGroups: [""]
    resources: [persistentvolumes]
    verbs: [get, list, watch, create, patch, delete]
  - apiGroups: [storage.k8s.io]
    resources: [storageclasses]
    verbs: [list, watch]
  - apiGroups: [events.k8s.io]
    resources: [events]
    verbs: [create, patch]
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshots, volumesnapshotcontents]
    verbs: [get]
  - apiGroups: [ashlar.io]
    resources: [volumereverts, volumeforks]
    verbs: [get, list, watch, patch]
  - apiGroups: [ashlar.io]
    resources: [volumereverts/status, volumeforks/status]
    verbs: [patch]
  - apiGroups: [ashlar.io]
    resources: [restorepoints]
    verbs: [get, list, watch, create, patch, delete]
  # Helm installs CRDs, but never upgrades them.
  - apiGroups: [apiextensions.k8s.io]
    resources: [customresourcedefinitions]
    resourceNames:
      - restorepoints.ashlar.io
      - storagenodes.ashlar.io
      - storagepools.ashlar.io
      - storagevolumes.ashlar.io
      - volumeforks.ashlar.io
      - volumereverts.ashlar.io
    verbs: [get, create, patch]
  {{- if $perNode }}
  - apiGroups: [certificates.k8s.io]
    resources: [certificatesigningrequests]
    verbs: [list, watch]
  - apiGroups: [certificates.k8s.io]
    resources: [certificatesigningrequests/approval, certificatesigningrequests/status]
    verbs: [update, patch]
  - apiGroups: [certificates.k8s.io]
    resources: [signers]
    resourceNames: [{{ include "ashlar.signer" . }}]
    verbs: [approve, sign]
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}-operator
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "ashlar.labels" . | nindent 4 }}
rules:
  # Drain guards, and members that move.
  - apiGroups: [""]
    resources: [pods]
    verbs: [create, delete]
  - apiGroups: [""]
    resources: [pods/eviction]
    verbs: [create]
  - apiGroups: [""]
    resources: [persistentvolumeclaims]
    verbs: [delete]
  - apiGroups: [policy]
    resources: [poddisruptionbudgets]
    verbs: [get, list, watch, create, delete]
  - apiGroups: [batch]
    resources: [jobs]
    verbs: [get, list, watch, create, delete]
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [{{ $name }}-operator]
    verbs: [get]
  {{- if .Values.networkPolicies.enabled }}
  - apiGroups: [networking.k8s.io]
    resources: [networkpolicies]
    resourceNames: [{{ $name }}-tunnels]
    verbs: [get, patch]
  {{- end }}
  # Helm's record of the release, after a refused uninstall or rollback. Its name changes with each revision.
  - apiGroups: [""]
    resources: [secrets]
    verbs: [list, patch, delete]
  {{- if or (eq .Values.certificates.source "job") (include "ashlar.keepsTrust" .) }}
  - apiGroups: [""]
    resources: [secrets]
    verbs: [get, create]
  {{- end }}
  - apiGroups: [ashlar.io]
    resources: [storagenodes, storagepools, storagevolumes]
    verbs: [get, list, watch, create, patch, delete]
  - apiGroups: [ashlar.io]
    resources: [storagenodes/status, storagepools/status, storagevolumes/status]
    verbs: [patch]
{{- range $kind := list "ClusterRole" "Role" }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}Binding
metadata:
  name: {{ $name }}-operator
  {{- if eq $kind "Role" }}
  namespace: {{ $.Release.Namespace }}
  {{- end }}
  labels:
    {{- include "ashlar.labels" $ | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: {{ $kind }}
  name: {{ $name }}-operator
subjects:
  - kind: ServiceAccount
    name: {{ $name }}-operator
    namespace: {{ $.Release.Namespace }}
{{- end }}
---
# Whoever may edit a namespace's claims may revert and fork them.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $name }}-revert
  labels:
    {{- include "ashlar.labels" . | nindent 4 }}
    rbac.authorization.k8s.io/aggregate-to-edit: "true"
rules:
  - apiGroups: [ashlar.io]
    resources: [volumereverts, volumeforks]
    verbs: [get, list, watch, create, patch, delete]
---
# The roles edit and admin include view.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $name }}-restore-points
  labels:
    {{- include "ashlar.labels" . | nindent 4 }}
    rbac.authorization.k8s.io/aggregate-to-view: "true"
rules:
  - apiGroups: [ashlar.io]
    resources: [restorepoints, volumereverts, volumeforks]
    verbs: [get, list, watch]
{{- if $perNode }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $name }}-node-certificate
  labels:
    {{- include "ashlar.labels" . | nindent 4 }}
rules:
  - apiGroups: [certificates.k8s.io]
    resources: [certificatesigningrequests]
    verbs: [create, get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $name }}-node-certificate
  labels:
    {{- include "ashlar.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ $name }}-node-certificate
subjects:
  {{- range list "storage" "nbd-client" "csi-node" }}
  - kind: ServiceAccount
    name: {{ $name }}-{{ . }}
    namespace: {{ $.Release.Namespace }}
  {{- end }}
{{- end }}
