{{/* Threads, caches and memory. */}}

{{/* An argument, unless its value is `auto` or absent: (list "--threads" 4) */}}
{{- define "ashlar.sizeFlag" -}}
{{- $value := index . 1 -}}
{{- if not (has (kindOf $value) (list "string" "invalid")) -}}
- {{ index . 0 }}={{ int64 $value }}
{{- end -}}
{{- end -}}

{{/* A quantity that the schema accepts, in whole MiB. */}}
{{- define "ashlar.mebibytes" -}}
{{- $units := dict "" 1 "m" 0.001 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "Ki" 1024 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 -}}
{{- $unit := regexFind "[a-zA-Z]+$" (toString .) -}}
{{- divf (mulf (trimSuffix $unit (toString .)) (get $units $unit)) 1048576 | int64 -}}
{{- end -}}

{{/* A storage daemon's resources, with a memory request of `auto` resolved: (list .Values.storage $group) */}}
{{- define "ashlar.storageResources" -}}
{{- $storage := index . 0 -}}
{{- $group := index . 1 -}}
{{- $resources := $group.resources | default $storage.resources | default dict | deepCopy -}}
{{- if eq (dig "requests" "memory" "" $resources | toString) "auto" -}}
{{- /* With --reuse-values, the defaults of values.yaml may be missing. */ -}}
{{- $node := merge dict ($group.sizing | default dict) ($storage.sizing | default dict) (dict "disks" 1 "stored" "1Ti" "nodeMemory" "32Gi") -}}
{{- $limit := dig "limits" "memory" "" $resources -}}
{{- $cache := $storage.cacheMiBPerDisk | default "auto" -}}
{{- if kindIs "string" $cache -}}
{{- /* The daemon's default for --cache-mib. */ -}}
{{- $cache = div (include "ashlar.mebibytes" ($limit | default $node.nodeMemory)) (mul 32 (max 8 $node.disks)) | max 128 | min 4096 -}}
{{- end -}}
{{- /* 128 MiB per disk for the WAL's index and buffers, and 256 MiB per TiB for the page index. */ -}}
{{- $request := add (mul $node.disks (add 128 $cache)) (div (include "ashlar.mebibytes" $node.stored) 4096) -}}
{{- if $limit -}}
{{- $request = min $request (include "ashlar.mebibytes" $limit) -}}
{{- end -}}
{{- $_ := set $resources.requests "memory" (printf "%dMi" $request) -}}
{{- end -}}
{{- toYaml $resources -}}
{{- end -}}
