# Alerts; a template, so that thresholds come from the values. docs/metrics.md explains the metrics.
groups:
  - name: ashlar
    rules:
      - alert: AshlarNoMetadataLeader
        expr: >-
          (max(ashlar_metadata_is_leader{namespace="{{ .Release.Namespace }}"}) or vector(0)) < 1
        for: 1m
        labels: { severity: critical }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarNoMetadataLeader.md"
          summary: >-
            Ashlar's metadata cluster has no leader
          description: >-
            Volumes in use go on while all their replicas answer. Nothing can be created, attached or repaired, and a failing replica makes writes wait.
      - alert: AshlarMetadataMemberDown
        expr: >-
          count(ashlar_metadata_knows_leader{namespace="{{ .Release.Namespace }}"} == 1) < {{ .Values.metadata.members }}
          or max(ashlar_metadata_conditions{namespace="{{ .Release.Namespace }}",condition="AshlarMetadataMemberDown"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarMetadataMemberDown.md"
          summary: >-
            A metadata member does not answer, or knows no leader
          description: >-
            The cluster goes on while a majority is left.
      - alert: AshlarCertificateExpires
        expr: >-
          min by (pod) (ashlar_certificate_remaining_seconds{namespace="{{ .Release.Namespace }}"}) < 14 * 24 * 3600
        for: 1h
        labels: { severity: warning }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarCertificateExpires.md"
          summary: >-
            The certificate of {{ "{{" }} $labels.pod {{ "}}" }} expires within 14 days
          description: >-
            Connections that stand go on; afterwards nobody makes new ones with it.
      - alert: AshlarVolumeWaits
        expr: >-
          ashlar_metadata_volumes{namespace="{{ .Release.Namespace }}",health="waiting"} > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarVolumeWaits.md"
          summary: >-
            Volumes have too few replicas in sync: their writes wait
          description: >-
            `ashlar volume list` names them, `ashlar replica list` says which disks are missing.
      - alert: AshlarVolumeUnavailable
        expr: >-
          max(ashlar_metadata_conditions{namespace="{{ .Release.Namespace }}",condition="AshlarVolumeUnavailable"}) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarVolumeUnavailable.md"
          summary: >-
            Volumes have no in-sync replica on a live disk
          description: >-
            `ashlar cluster status` names them. Bring back a disk or node that `ashlar replica list VOLUME` shows as
            in sync.
      - alert: AshlarReplicaRolledBack
        expr: >-
          max(ashlar_metadata_conditions{namespace="{{ .Release.Namespace }}",condition="AshlarReplicaRolledBack"}) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarReplicaRolledBack.md"
          summary: >-
            Replicas went back in time and are not read
          description: >-
            A disk or node was restored from an earlier image. `ashlar cluster status` names the volumes.
      - alert: AshlarVolumeNoReplicaSlots
        expr: >-
          max(ashlar_metadata_conditions{namespace="{{ .Release.Namespace }}",condition="AshlarVolumeNoReplicaSlots"}) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarVolumeNoReplicaSlots.md"
          summary: >-
            Volumes cannot be written, because their disks have no free replica slot
          description: >-
            `ashlar cluster status` names them. Move their replicas with `ashlar replica move VOLUME DISK`, add disks,
            or delete unused volumes.
      - alert: AshlarPoolFull
        expr: >-
          max(ashlar_metadata_conditions{namespace="{{ .Release.Namespace }}",condition="AshlarPoolFull"}) > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarPoolFull.md"
          summary: >-
            Pools have no space for a new volume, and writes fail once a disk is full
          description: >-
            `ashlar cluster status` names them. Add disks, delete volumes or snapshots, or run fstrim in the volumes.
      - alert: AshlarDiskDown
        expr: >-
          max(ashlar_metadata_conditions{namespace="{{ .Release.Namespace }}",condition="AshlarDiskDown"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarDiskDown.md"
          summary: >-
            Disks of running nodes are hung or missing
          description: >-
            `ashlar cluster status` names them. Check the kernel log and the storage daemon's log on the node.
      - alert: AshlarPoolZonesMissing
        expr: >-
          max(ashlar_metadata_conditions{namespace="{{ .Release.Namespace }}",condition="AshlarPoolZonesMissing"}) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarPoolZonesMissing.md"
          summary: >-
            Pools spread replicas by zone, but have disks on nodes without a zone
          description: >-
            `ashlar cluster status` names them. Give each node the label topology.kubernetes.io/zone, and restart its
            storage daemon.
      - alert: AshlarReplicaDegraded
        expr: >-
          ashlar_metadata_volumes{namespace="{{ .Release.Namespace }}",health="degraded"} > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarReplicaDegraded.md"
          summary: >-
            Volumes lack replicas
          description: >-
            Rebuilds take longer than usual, or a disk or node does not come back: `ashlar cluster repairs`.
      - alert: AshlarReplicaUnplaced
        expr: >-
          max(ashlar_metadata_replicas_to_move{namespace="{{ .Release.Namespace }}",state="unplaced"}) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarReplicaUnplaced.md"
          summary: >-
            Replicas have to leave their disks, and no other disk will do
          description: >-
            `ashlar cluster repairs` says which and why. Most often there is no room, or no other node or zone.
      - alert: AshlarDiskFailed
        expr: >-
          max by (instance_node, path, disk) (ashlar_disk_failed{namespace="{{ .Release.Namespace }}"}) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarDiskFailed.md"
          summary: >-
            The disk {{ "{{" }} $labels.path {{ "}}" }} of {{ "{{" }} $labels.instance_node {{ "}}" }} failed
          description: >-
            It is not used any more, and its replicas get other disks by themselves.
      - alert: AshlarDiskNearlyFull
        expr: >-
          max by (instance_node, path, disk) (ashlar_disk_used_bytes{namespace="{{ .Release.Namespace }}"} / ashlar_disk_capacity_bytes{namespace="{{ .Release.Namespace }}"}) > {{ .Values.metrics.prometheusRule.diskUsedRatio }}
        for: 15m
        labels: { severity: warning }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarDiskNearlyFull.md"
          summary: >-
            The disk {{ "{{" }} $labels.path {{ "}}" }} of {{ "{{" }} $labels.instance_node {{ "}}" }} is nearly full
          description: >-
            Replicas move to emptier disks by themselves; if all are full, add some. Writes that need space on a full disk fail.
      - alert: AshlarNodeSilent
        expr: >-
          ashlar_metadata_nodes{namespace="{{ .Release.Namespace }}",state="silent"} > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarNodeSilent.md"
          summary: >-
            Storage nodes are silent
          description: >-
            `ashlar node list` names them. Their replicas are stale, and get other disks after 10 minutes.
      - alert: AshlarStuckAttachment
        expr: >-
          ashlar_metadata_attachments_silent{namespace="{{ .Release.Namespace }}"} > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarStuckAttachment.md"
          summary: >-
            Volumes are attached to clients or nodes that are unreachable
          description: >-
            Pods that need them elsewhere wait until Kubernetes detaches them: taint a dead node with node.kubernetes.io/out-of-service.
      - alert: AshlarAttachmentFenced
        expr: >-
          max by (instance_node, state) (ashlar_node_attachments{namespace="{{ .Release.Namespace }}",state="fenced"}) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarAttachmentFenced.md"
          summary: >-
            A device of {{ "{{" }} $labels.instance_node {{ "}}" }} lost its volume to another node
          description: >-
            Its I/O fails. Delete the pods that use it; it is detached then.
      - alert: AshlarVolumeStalled
        expr: >-
          max by (instance_node, volume) (ashlar_volume_stall_seconds{namespace="{{ .Release.Namespace }}"}) > 15
        for: 30s
        labels: { severity: critical }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarVolumeStalled.md"
          summary: >-
            I/O of the volume {{ "{{" }} $labels.volume {{ "}}" }} on {{ "{{" }} $labels.instance_node {{ "}}" }} is stalled
          description: >-
            Requests are under way and none is answered: too few replicas, or a network that is gone.
      # Where nbd-client is gone, so is what would tell of its volumes' stalls. A node that is gone as a whole has other alerts.
      - alert: AshlarClientDown
        expr: >-
          max by (instance_node) (up{namespace="{{ .Release.Namespace }}",component="nbd-client"}) == 0
          and max by (instance_node) (up{namespace="{{ .Release.Namespace }}",component!="nbd-client"}) == 1
        for: 2m
        labels: { severity: critical }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarClientDown.md"
          summary: >-
            nbd-client does not answer on {{ "{{" }} $labels.instance_node {{ "}}" }}
          description: >-
            Reads and writes of the node's pods wait for it; they go on when it runs again.
      - alert: AshlarVolumeErrors
        expr: >-
          sum by (instance_node, volume) (increase(ashlar_volume_errors_total{namespace="{{ .Release.Namespace }}"}[10m])) > 0
        for: 0m
        labels: { severity: critical }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarVolumeErrors.md"
          summary: >-
            Requests to the volume {{ "{{" }} $labels.volume {{ "}}" }} on {{ "{{" }} $labels.instance_node {{ "}}" }} fail
          description: >-
            Who uses it sees I/O errors. Most often its disks are full; or no replica has a block intact.
      - alert: AshlarHighLatency
        expr: >-
          histogram_quantile(0.99, sum by (le, volume, operation) (rate(ashlar_volume_request_duration_seconds_bucket{namespace="{{ .Release.Namespace }}"}[5m]))) > {{ .Values.metrics.prometheusRule.latencySeconds }}
        for: 10m
        labels: { severity: warning }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarHighLatency.md"
          summary: >-
            Requests ({{ "{{" }} $labels.operation {{ "}}" }}) of the volume {{ "{{" }} $labels.volume {{ "}}" }} are slow
          description: >-
            One of a hundred takes longer than the limit. Look at the disks' load and at rebuilds.
      - alert: AshlarBadBlocks
        expr: >-
          sum by (instance_node, path, disk) (increase(ashlar_disk_bad_blocks_found_total{namespace="{{ .Release.Namespace }}"}[1h])) > 0
        for: 0m
        labels: { severity: warning }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarBadBlocks.md"
          summary: >-
            The disk {{ "{{" }} $labels.path {{ "}}" }} of {{ "{{" }} $labels.instance_node {{ "}}" }} returned bad blocks
          description: >-
            They are repaired from other replicas. A disk that does it again should be replaced.
      - alert: AshlarUnmendedBlocks
        expr: >-
          max(ashlar_metadata_scrub_unmended_blocks{namespace="{{ .Release.Namespace }}"}) > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarUnmendedBlocks.md"
          summary: >-
            Scrubs found blocks that no replica has intact
          description: >-
            Reads of them fail, or nobody can say what they should show. `ashlar scrub status` names the volumes.
      - alert: AshlarScheduleFailed
        expr: >-
          max by (schedule) (ashlar_metadata_schedule_failing{namespace="{{ .Release.Namespace }}"}) > 0
        for: 0m
        labels: { severity: warning }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarScheduleFailed.md"
          summary: >-
            The schedule {{ "{{" }} $labels.schedule {{ "}}" }} did not make its snapshots or backups
          description: >-
            `ashlar schedule show` says why. The alert ends when the next run begins.
      - alert: AshlarShareUnserved
        expr: >-
          max(ashlar_csi_shares{namespace="{{ .Release.Namespace }}",state="unserved"}) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarShareUnserved.md"
          summary: >-
            A shared file system has no server
          description: >-
            Pods that use it wait. Another server should have taken its place within seconds.
      # Sidecars ask again every 5 minutes in the end: a shorter range would be empty in between, and the alert begin anew.
      - alert: AshlarCsiErrors
        expr: >-
          sum by (method) (rate(ashlar_csi_rpc_seconds_count{namespace="{{ .Release.Namespace }}",code=~"Internal|Unknown|DataLoss"}[10m])) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarCsiErrors.md"
          summary: >-
            The CSI driver fails {{ "{{" }} $labels.method {{ "}}" }}
          description: >-
            Its log says why: kubectl logs, container csi-driver.
  # What people notice of the driver: how often an operation succeeds, how long it takes, and how often it is good (a success within its time).
  # A mistake of who asks (a wrong parameter, a volume in use) is no failure. Operations: docs/metrics.md, "Objectives".
  - name: ashlar-slo
    interval: 1m
    rules:
      {{- range $slo := list (list "provision" "CreateVolume" "5") (list "attach" "ControllerPublishVolume" "5") (list "mount" "NodeStageVolume" "30") (list "snapshot" "CreateSnapshot" "10") (list "resize" "ControllerExpandVolume" "10") }}
      {{- $of := printf "namespace=%q,method=%q" $.Release.Namespace (index $slo 1) }}
      {{- $failed := "code=~\"Internal|Unknown|DataLoss|Unavailable|DeadlineExceeded|ResourceExhausted\"" }}
      {{- range $window := list "5m" "1h" "1d" }}
      - record: ashlar:operation_success:ratio_rate{{ $window }}
        expr: >-
          1 - (sum(rate(ashlar_csi_rpc_seconds_count{ {{- $of }},{{ $failed -}} }[{{ $window }}])) or vector(0))
          / (sum(rate(ashlar_csi_rpc_seconds_count{ {{- $of -}} }[{{ $window }}])) > 0)
        labels: { operation: {{ index $slo 0 }}, namespace: {{ $.Release.Namespace }} }
      - record: ashlar:operation_good:ratio_rate{{ $window }}
        expr: >-
          (sum(rate(ashlar_csi_rpc_seconds_bucket{ {{- $of }},code="Ok",le=~"{{ index $slo 2 }}([.]0)?"}[{{ $window }}])) or vector(0))
          / ((sum(rate(ashlar_csi_rpc_seconds_count{ {{- $of }},code="Ok"}[{{ $window }}])) or vector(0))
          + (sum(rate(ashlar_csi_rpc_seconds_count{ {{- $of }},{{ $failed -}} }[{{ $window }}])) or vector(0)) > 0)
        labels: { operation: {{ index $slo 0 }}, namespace: {{ $.Release.Namespace }} }
      {{- end }}
      - record: ashlar:operation_seconds:p99_1h
        expr: >-
          histogram_quantile(0.99, sum by (le) (rate(ashlar_csi_rpc_seconds_bucket{ {{- $of }},code="Ok"}[1h])))
        labels: { operation: {{ index $slo 0 }}, namespace: {{ $.Release.Namespace }} }
      {{- end }}
