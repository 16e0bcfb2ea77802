{{/* Rejects upgrades that would interrupt attached volumes. It needs `lookup`, so `helm template` skips it. */}}
{{- $full := include "ashlar.fullname" . }}
{{- $selectors := dict }}
{{- range .Values.storage.groups }}{{ $_ := set $selectors (printf "%s-storage-%s" $full .name) .nodeSelector }}{{ end }}
{{- $directories := dict "nbd-client/state" (list "nbdClient.stateDir" .Values.nbdClient.stateDir) "storage/data" (list "storage.dataDir" .Values.storage.dataDir) }}
{{- range $set := dig "items" list (lookup "apps/v1" "DaemonSet" .Release.Namespace "") }}
{{- $labels := $set.metadata.labels | default dict }}
{{- $component := get $labels "app.kubernetes.io/component" }}
{{- if eq (get $labels "app.kubernetes.io/instance") $.Release.Name }}
{{- if and (eq $component "nbd-client") (ne $set.metadata.name (printf "%s-nbd-client" $full)) }}
{{- fail (printf "fullnameOverride: renaming would replace every object of this release (such as %s) and start with empty metadata. Restore the previous value" $set.metadata.name) }}
{{- end }}
{{- if and (eq $component "storage") (gt (int $set.status.currentNumberScheduled) 1) }}
{{- $why := "this change would stop daemons on several nodes at once, and take all replicas of some volumes offline" }}
{{- if not (hasKey $selectors $set.metadata.name) }}
{{- fail (printf "storage.groups: %s. Orphan the pods of %s (kubectl -n %s delete daemonset %s --cascade=orphan), upgrade, and replace them one by one: see docs/operations/nodes-and-disks.md" $why $set.metadata.name $.Release.Namespace $set.metadata.name) }}
{{- end }}
{{- range $key, $value := get $selectors $set.metadata.name }}
{{- if ne $value (get ($set.spec.template.spec.nodeSelector | default dict) $key) }}
{{- fail (printf "storage.groups: %s: nodes of %s may lack %s=%s. Give the group another name: see docs/operations/nodes-and-disks.md" $why $set.metadata.name $key $value) }}
{{- end }}
{{- end }}
{{- end }}
{{- range $volume := $set.spec.template.spec.volumes }}
{{- with get $directories (printf "%s/%s" $component $volume.name) }}
{{- if ne (index . 1) $volume.hostPath.path }}
{{- fail (printf "%s cannot change while %s runs: the state in %s on the nodes would be lost, and attached volumes would hang. Restore the previous value" (index . 0) $set.metadata.name $volume.hostPath.path) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- if not .Values.csi.shares.enabled }}
{{- range dig "items" list (lookup "v1" "Service" .Release.Namespace "") }}
{{- if eq (get (.metadata.labels | default dict) "csi.ashlar.io/share") $.Values.csi.driverName }}
{{- fail (printf "csi.shares.enabled: RWX file systems are in use, and their NFS servers would be left unmanaged. First stop the pods that use them: kubectl -n %s get services -l csi.ashlar.io/share" $.Release.Namespace) }}
{{- end }}
{{- end }}
{{- end }}
{{- $members := lookup "apps/v1" "StatefulSet" .Release.Namespace (printf "%s-metadata" $full) }}
{{- range dig "spec" "template" "spec" "containers" list $members }}
{{- range .args }}
{{- if and (hasPrefix "--bootstrap=" .) (ne (len (splitList "," .)) (int $.Values.metadata.initialMembers)) }}
{{- fail (printf "metadata.initialMembers cannot change: the cluster began with %d. To add members, raise metadata.members alone" (len (splitList "," .))) }}
{{- end }}
{{- end }}
{{- end }}
{{- if eq .Values.certificates.source "job" }}
{{- if dig "metadata" "labels" "helm.sh/chart" "" (lookup "v1" "Secret" .Release.Namespace (printf "%s-ca" $full)) }}
{{- fail "certificates.source cannot change from helm to job: Helm would delete the CA that running pods trust. Restore the previous value" }}
{{- end }}
{{- end }}
