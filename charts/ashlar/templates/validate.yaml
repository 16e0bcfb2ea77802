{{/* Constraints that the schema cannot express. */}}
{{- if lt (int .Values.metadata.members) (int .Values.metadata.initialMembers) }}
{{- fail "metadata.members must be at least metadata.initialMembers: the member count cannot shrink, and initialMembers must keep its install-time value" }}
{{- end }}
{{- $p := .Values.metadata.persistence }}
{{- if eq $p.type "hostPath" }}
{{- if ne (len $p.hostPath.nodes) (int .Values.metadata.members) }}
{{- fail (printf "metadata.persistence.hostPath.nodes must name %d nodes, one per member, but names %d" (int .Values.metadata.members) (len $p.hostPath.nodes)) }}
{{- end }}
{{- if ne (len (uniq $p.hostPath.nodes)) (len $p.hostPath.nodes) }}
{{- fail "metadata.persistence.hostPath.nodes names a node twice" }}
{{- end }}
{{- end }}
{{- if and .Values.networkPolicies.enabled (not .Values.networkPolicies.nodeCIDRs) }}
{{- fail "networkPolicies.nodeCIDRs is needed: list the node address ranges, because storage-daemon and nbd-client use the host network" }}
{{- end }}
{{- $m := .Values.snapshotMetadata }}
{{- if and $m.enabled (not .Values.snapshots.enabled) }}
{{- fail "snapshotMetadata.enabled needs snapshots.enabled" }}
{{- end }}
{{- if and .Values.snapshots.groups.enabled (not .Values.snapshots.enabled) }}
{{- fail "snapshots.groups.enabled needs snapshots.enabled" }}
{{- end }}
{{- if and $m.enabled (not (and $m.tlsSecretName $m.caCert)) }}
{{- fail "snapshotMetadata needs tlsSecretName (a secret of type kubernetes.io/tls) and caCert (its CA certificate)" }}
{{- end }}
{{- if and .Values.certificates.enabled (eq .Values.certificates.source "existing") }}
{{- range $role, $secret := omit .Values.certificates.existingSecrets "backup" "mirror" }}
{{- if not $secret }}
{{- fail (printf "certificates.existingSecrets.%s is needed with source existing: a secret with ca.crt, tls.crt and tls.key" $role) }}
{{- end }}
{{- end }}
{{- end }}
{{- if (.Values.mirroring).enabled }}
{{- if not (and .Values.mirroring.peer .Values.mirroring.linkSecretName) }}
{{- fail "mirroring needs peer (HOST:PORT of the other cluster's worker) and linkSecretName (a secret with ca.crt, tls.crt and tls.key)" }}
{{- end }}
{{- if and .Values.certificates.enabled (eq .Values.certificates.source "existing") (not .Values.certificates.existingSecrets.mirror) }}
{{- fail "certificates.existingSecrets.mirror is needed with mirroring and source existing" }}
{{- end }}
{{- end }}
{{- if and .Values.backups.repository (not .Values.backups.enabled) }}
{{- fail "backups.repository needs backups.enabled" }}
{{- end }}
{{- if and .Values.backups.repositoryKey (not (and .Values.backups.repository .Values.backups.secretName)) }}
{{- fail "backups.repositoryKey needs backups.repository and backups.secretName" }}
{{- end }}
{{- with .Values.backups }}
{{- if ne (empty (.nfs).server) (empty (.nfs).path) }}
{{- fail "backups.nfs needs both server and path" }}
{{- end }}
{{- if and (.nfs).server .claimName }}
{{- fail "set either backups.nfs or backups.claimName" }}
{{- end }}
{{- if include "ashlar.repositoryVolume" . }}
{{- if not .enabled }}
{{- fail "backups.nfs and backups.claimName need backups.enabled" }}
{{- end }}
{{- $url := .repository | default "" }}
{{- if and (hasPrefix "file:" $url) (not (hasPrefix "file:///mnt/backups/" (printf "%s/" $url))) }}
{{- fail "backups.repository is not on the share: use a URL such as file:///mnt/backups/ashlar" }}
{{- end }}
{{- end }}
{{- end }}
{{- range .Values.storageClasses }}
{{- if and (eq (toString (.parameters).restoreFromBackup) "true") (not $.Values.backups.repository) }}
{{- fail (printf "the restoreFromBackup of class %s needs backups.repository" .name) }}
{{- end }}
{{- if and (.parameters).backupSchedule (not $.Values.backups.repository) }}
{{- fail (printf "the backupSchedule of class %s needs backups.repository" .name) }}
{{- end }}
{{- end }}
{{- if and .Values.storage.dataTls (not .Values.certificates.enabled) }}
{{- fail "storage.dataTls needs certificates.enabled" }}
{{- end }}
{{- if and .Values.encryption.vault.audience (not .Values.encryption.vault.address) }}
{{- fail "encryption.vault.address is needed with encryption.vault.audience: it restricts where tokens are sent" }}
{{- end }}
{{- if and .Values.encryption.vault.audience (hasPrefix "https:" .Values.encryption.vault.address) (not .Values.encryption.vault.caCert) }}
{{- fail "encryption.vault.caCert is needed with encryption.vault.audience: the CA certificate of encryption.vault.address" }}
{{- end }}
{{- if and .Values.csi.preventPodSchedulingIfMissing (semverCompare "<1.36.0-0" .Capabilities.KubeVersion.Version) }}
{{- fail "csi.preventPodSchedulingIfMissing needs Kubernetes 1.36 or newer" }}
{{- end }}
{{- $names := list }}
{{- range .Values.storage.groups }}
{{- if has .name $names }}
{{- fail (printf "storage.groups: duplicate name %q" .name) }}
{{- end }}
{{- $names = append $names .name }}
{{- end }}
{{- $defaults := 0 }}
{{- range .Values.storageClasses }}
{{- if and (eq $p.type "pvc") (eq $p.storageClassName .name) }}
{{- fail (printf "metadata cannot be stored on the Ashlar class %s. Set another class in metadata.persistence.storageClassName, or leave it empty" .name) }}
{{- end }}
{{- if or .default (eq .name ($.Values.defaultStorageClass | default "")) }}{{ $defaults = add1 $defaults }}{{ end }}
{{- end }}
{{- if gt (int $defaults) 1 }}
{{- fail "storageClasses: only one class can be the default" }}
{{- end }}
{{- if and .Values.defaultStorageClass (ne .Values.defaultStorageClass (include "ashlar.defaultClass" .)) }}
{{- fail (printf "defaultStorageClass: storageClasses has no entry named %s" .Values.defaultStorageClass) }}
{{- end }}
{{- range list "serviceMonitor" "prometheusRule" "dashboard" }}
{{- if and (index $.Values.metrics . "enabled") (not $.Values.metrics.enabled) }}
{{- fail (printf "metrics.%s.enabled needs metrics.enabled" .) }}
{{- end }}
{{- end }}
{{- $c := .Values.certificates }}
{{- if eq (toString (dig "perNode" "enabled" "auto" $c)) "true" }}
{{- if or (not $c.enabled) $c.hostDirectory }}
{{- fail "certificates.perNode.enabled needs certificates.enabled, and excludes certificates.hostDirectory" }}
{{- end }}
{{- $isOwnCa := or (eq $c.source "existing") (and (eq $c.source "certManager") $c.certManager.issuerRef.name) }}
{{- if and $isOwnCa (not $c.perNode.caSecretName) }}
{{- fail "certificates.perNode.caSecretName is needed with your own CA: a secret with ca.crt and ca.key" }}
{{- end }}
{{- end }}
{{- if and (eq (toString (dig "hostDisk" "enabled" "auto" .Values.storage)) "true") (not .Values.storage.groups) }}
{{- fail "storage.hostDisk.enabled needs a group in storage.groups" }}
{{- end }}
