# Alerts, as a template that takes thresholds from the values. See docs/reference/metrics.md.
{{- /* The claim of an alert's volume, such as " (shop/db)", if it has one. */}}
{{- $claim := printf "{{ with printf `ashlar_metadata_volume_claim{namespace='%s',volume='%%s'}` $labels.volume | query }} ({{ . | first | label `claim` }}){{ end }}" .Release.Namespace }}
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
            The Ashlar metadata cluster has no leader
          description: >-
            Attached volumes continue while all their replicas respond. Provisioning, attaching and rebuilds are
            blocked, and a replica failure blocks writes.
      - alert: AshlarMetadataMemberDown
        expr: >-
          count(ashlar_metadata_knows_leader{namespace="{{ .Release.Namespace }}"} == 1) < {{ .Values.metadata.members }}
          or max(ashlar_metadata_conditions{namespace="{{ .Release.Namespace }}",condition="AshlarMetadataMemberDown"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarMetadataMemberDown.md"
          summary: >-
            A metadata member is unreachable or has no leader
          description: >-
            The cluster works while it has quorum. `ashlar cluster status` names the member.
      - alert: AshlarMetadataDiskStalled
        expr: >-
          max(ashlar_metadata_conditions{namespace="{{ .Release.Namespace }}",condition="AshlarMetadataDiskStalled"}) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarMetadataDiskStalled.md"
          summary: >-
            The disk of a metadata member hangs or fails
          description: >-
            The member stores no commands, so the cluster tolerates one failure less.
            `ashlar cluster status` names the member.
      - alert: AshlarMetadataDiskFull
        expr: >-
          max(ashlar_metadata_conditions{namespace="{{ .Release.Namespace }}",condition="AshlarMetadataDiskFull"}) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarMetadataDiskFull.md"
          summary: >-
            The file system of a metadata member is nearly full
          description: >-
            A member exits when it cannot write its log.
            `ashlar cluster status` names the member.
      - alert: AshlarMetadataMemberRecovering
        expr: >-
          max(ashlar_metadata_conditions{namespace="{{ .Release.Namespace }}",condition="AshlarMetadataMemberRecovering"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarMetadataMemberRecovering.md"
          summary: >-
            A metadata member has lost data and has not recovered yet
          description: >-
            It does not vote until it has copied the log from the leader.
            `ashlar cluster status` names the member.
      - alert: AshlarMetadataPartition
        expr: >-
          max(ashlar_metadata_conditions{namespace="{{ .Release.Namespace }}",condition="AshlarMetadataPartition"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarMetadataPartition.md"
          summary: >-
            Running metadata members cannot reach each other
          description: >-
            The next failure of a member may cost the quorum.
            `ashlar cluster status` names the member.
      - alert: AshlarClockSkew
        expr: >-
          max(ashlar_metadata_conditions{namespace="{{ .Release.Namespace }}",condition="AshlarClockSkew"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarClockSkew.md"
          summary: >-
            The clock of a metadata member is wrong
          description: >-
            The cluster uses the time of the other members. The member may reject valid certificates.
            `ashlar cluster status` names the member.
      - alert: AshlarMetadataDiskSlow
        expr: >-
          max(ashlar_metadata_conditions{namespace="{{ .Release.Namespace }}",condition="AshlarMetadataDiskSlow"}) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarMetadataDiskSlow.md"
          summary: >-
            The disk of a metadata member syncs slowly
          description: >-
            Provisioning, attaching and failovers are delayed if a majority is slow.
            `ashlar cluster status` names the member.
      - alert: AshlarCertificateExpires
        expr: >-
          min by (pod) (ashlar_certificate_remaining_seconds{namespace="{{ .Release.Namespace }}"}) < 14 * 24 * 3600
          unless 2 * min by (pod) (ashlar_certificate_remaining_seconds{namespace="{{ .Release.Namespace }}"})
          > min by (pod) (ashlar_certificate_lifetime_seconds{namespace="{{ .Release.Namespace }}"})
        for: 1h
        labels: { severity: warning }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarCertificateExpires.md"
          summary: >-
            The certificate of {{ "{{" }} $labels.pod {{ "}}" }} expires within 14 days
          description: >-
            Renew it. After expiry, open connections continue and new ones fail.
      - alert: AshlarCertificateExpired
        expr: >-
          min by (pod) (ashlar_certificate_remaining_seconds{namespace="{{ .Release.Namespace }}"}) == 0
        for: 0m
        labels: { severity: critical }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarCertificateExpired.md"
          summary: >-
            The certificate of {{ "{{" }} $labels.pod {{ "}}" }} has expired
          description: >-
            Its new connections fail. Renew it; the process loads it without a restart.
      - alert: AshlarVolumeWaits
        expr: >-
          ashlar_metadata_volumes{namespace="{{ .Release.Namespace }}",health="waiting"} > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarVolumeWaits.md"
          summary: >-
            Writes are blocked on volumes, usually for lack of usable replicas
          description: >-
            `ashlar volume list` names the volumes, and `ashlar volume explain` the cause.
      - alert: AshlarVolumeUnavailable
        expr: >-
          max(ashlar_metadata_conditions{namespace="{{ .Release.Namespace }}",condition="AshlarVolumeUnavailable"}) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarVolumeUnavailable.md"
          summary: >-
            Volumes have no in-sync replica on an online disk
          description: >-
            `ashlar cluster status` names them. Bring back a disk or node that `ashlar volume explain VOLUME` names.
      - alert: AshlarReplicaRolledBack
        expr: >-
          max(ashlar_metadata_conditions{namespace="{{ .Release.Namespace }}",condition="AshlarReplicaRolledBack"}) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarReplicaRolledBack.md"
          summary: >-
            Replicas are corrupt or were rolled back, and are not read
          description: >-
            A disk lost data, or was restored from an earlier image. `ashlar cluster status` names the volumes.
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
      - alert: AshlarDiskFileMissing
        expr: >-
          max(ashlar_metadata_conditions{namespace="{{ .Release.Namespace }}",condition="AshlarDiskFileMissing"}) > 0
        for: 0m
        labels: { severity: critical }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarDiskFileMissing.md"
          summary: >-
            Disk files were deleted, renamed or replaced while in use
          description: >-
            `ashlar cluster status` names them.
            Do not restart their storage daemons or nodes. Each daemon restores its file, which needs free space for a copy of the data.
      - alert: AshlarHostFileSystemFull
        expr: >-
          max(ashlar_metadata_conditions{namespace="{{ .Release.Namespace }}",condition="AshlarHostFileSystemFull"}) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarHostFileSystemFull.md"
          summary: >-
            Disk files cannot be written, because the file system below them is full
          description: >-
            `ashlar cluster status` names them.
            Free space on those nodes, but keep the disk files. The disks return within about a minute.
      - alert: AshlarDiskFileInMemory
        expr: >-
          max(ashlar_metadata_conditions{namespace="{{ .Release.Namespace }}",condition="AshlarDiskFileInMemory"}) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarDiskFileInMemory.md"
          summary: >-
            Disk files are on tmpfs, and a reboot erases them
          description: >-
            `ashlar cluster status` names them.
            Move their replicas to persistent storage with `ashlar disk replace`.
      - alert: AshlarDiskFileCopyOnWrite
        expr: >-
          max(ashlar_metadata_conditions{namespace="{{ .Release.Namespace }}",condition="AshlarDiskFileCopyOnWrite"}) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarDiskFileCopyOnWrite.md"
          summary: >-
            Disk files are copy-on-write, and can take more space than their size
          description: >-
            `ashlar cluster status` names them.
            Use `ashlar disk replace`: on btrfs with a new file, and elsewhere with a device.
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
      - alert: AshlarDiskUnreachable
        expr: >-
          max(ashlar_metadata_conditions{namespace="{{ .Release.Namespace }}",condition="AshlarDiskUnreachable"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarDiskUnreachable.md"
          summary: >-
            No other node reaches a disk on the data path
          description: >-
            `ashlar cluster status` names it. Check the node's firewall, MTU, certificate and data address.
      - alert: AshlarDataPathBroken
        expr: >-
          max(ashlar_metadata_conditions{namespace="{{ .Release.Namespace }}",condition="AshlarDataPathBroken"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarDataPathBroken.md"
          summary: >-
            Nodes or clients cannot reach disks that are online
          description: >-
            `ashlar cluster status` names both sides. Check the firewalls, routes, MTU and certificates between them.
      - alert: AshlarVolumeLocked
        expr: >-
          max(ashlar_metadata_conditions{namespace="{{ .Release.Namespace }}",condition="AshlarVolumeLocked"}) > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarVolumeLocked.md"
          summary: >-
            Volumes are locked by an interrupted revert, restore or import
          description: >-
            The cluster could not roll them back. `ashlar volume explain VOLUME` says why.
      - alert: AshlarDiskNotServed
        expr: >-
          max(ashlar_metadata_conditions{namespace="{{ .Release.Namespace }}",condition="AshlarDiskNotServed"}) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarDiskNotServed.md"
          summary: >-
            Storage daemons do not serve some of their disks
          description: >-
            `ashlar status` gives the reason for each disk.
      - alert: AshlarUnknownReplicas
        expr: >-
          max(ashlar_metadata_conditions{namespace="{{ .Release.Namespace }}",condition="AshlarUnknownReplicas"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarUnknownReplicas.md"
          summary: >-
            Disks hold replicas that the metadata does not know
          description: >-
            They are kept. `ashlar replica unknown` lists them. Volumes may be missing from the metadata.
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
      - alert: AshlarPublishRefused
        expr: >-
          max(ashlar_metadata_conditions{namespace="{{ .Release.Namespace }}",condition="AshlarPublishRefused"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarPublishRefused.md"
          summary: >-
            Nodes keep requesting volumes that cannot be published to them
          description: >-
            `ashlar volume explain VOLUME` shows the refusal.
      - alert: AshlarPinnedNodeGone
        expr: >-
          max(ashlar_metadata_conditions{namespace="{{ .Release.Namespace }}",condition="AshlarPinnedNodeGone"}) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarPinnedNodeGone.md"
          summary: >-
            Volumes are pinned to a node that was deleted, so their pods cannot start
          description: >-
            `ashlar status` names them.
      - alert: AshlarVolumesColocated
        expr: >-
          max(ashlar_metadata_conditions{namespace="{{ .Release.Namespace }}",condition="AshlarVolumesColocated"}) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarVolumesColocated.md"
          summary: >-
            Volumes that should be in different failure domains share one
          description: >-
            `ashlar status` names them.
      - alert: AshlarZonesUnused
        expr: >-
          max(ashlar_metadata_conditions{namespace="{{ .Release.Namespace }}",condition="AshlarZonesUnused"}) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarZonesUnused.md"
          summary: >-
            Volumes are in fewer zones than their pool has
          description: >-
            `ashlar cluster status` names them. Choose with `ashlar pool update POOL --spread-zones true|false`.
      - alert: AshlarReplicaDegraded
        expr: >-
          ashlar_metadata_volumes{namespace="{{ .Release.Namespace }}",health="degraded"} > 0
          or on () max(ashlar_metadata_conditions{namespace="{{ .Release.Namespace }}",condition="AshlarReplicaDegraded"}) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarReplicaDegraded.md"
          summary: >-
            Volumes have reduced redundancy
          description: >-
            A rebuild is slow, or a disk or node is still offline. Run `ashlar cluster repairs`.
      - alert: AshlarReplicaUnplaced
        expr: >-
          max(ashlar_metadata_replicas_to_move{namespace="{{ .Release.Namespace }}",state="unplaced"}) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarReplicaUnplaced.md"
          summary: >-
            Replicas that must move are unschedulable
          description: >-
            `ashlar cluster repairs` gives the cause, usually a lack of free space or of failure domains.
      - alert: AshlarDiskFailed
        expr: >-
          max by (instance_node, path, disk) (ashlar_disk_failed{namespace="{{ .Release.Namespace }}"}) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarDiskFailed.md"
          summary: >-
            Disk {{ "{{" }} $labels.path {{ "}}" }} on {{ "{{" }} $labels.instance_node {{ "}}" }} failed
          description: >-
            The disk is out of service. Its replicas are rebuilt on other disks.
      - alert: AshlarDiskNearlyFull
        expr: >-
          max by (instance_node, path, disk) (ashlar_disk_used_bytes{namespace="{{ .Release.Namespace }}"} / ashlar_disk_capacity_bytes{namespace="{{ .Release.Namespace }}"}) > {{ .Values.metrics.prometheusRule.diskUsedRatio }}
        for: 15m
        labels: { severity: warning }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarDiskNearlyFull.md"
          summary: >-
            Disk {{ "{{" }} $labels.path {{ "}}" }} on {{ "{{" }} $labels.instance_node {{ "}}" }} is nearly full
          description: >-
            Replicas are rebalanced to emptier disks. If there are none, add disks or free space before writes fail.
      - alert: AshlarNodeSilent
        expr: >-
          ashlar_metadata_nodes{namespace="{{ .Release.Namespace }}",state="silent"} > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarNodeSilent.md"
          summary: >-
            Storage nodes are missing heartbeats
          description: >-
            `ashlar node list` names them. Their replicas are replaced after 10 minutes by default.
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
            Pods on other nodes cannot use these volumes. Taint a dead node with node.kubernetes.io/out-of-service.
      - alert: AshlarAttachmentFenced
        expr: >-
          max by (instance_node, state) (ashlar_node_attachments{namespace="{{ .Release.Namespace }}",state="fenced"}) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarAttachmentFenced.md"
          summary: >-
            A device on {{ "{{" }} $labels.instance_node {{ "}}" }} is fenced
          description: >-
            Another node has the volume, so I/O on this device fails. Delete the pods that use it.
      - alert: AshlarVolumeStalled
        expr: >-
          max by (instance_node, volume) (ashlar_volume_stall_seconds{namespace="{{ .Release.Namespace }}"}) > 15
          or on () max(ashlar_metadata_conditions{namespace="{{ .Release.Namespace }}",condition="AshlarVolumeStalled"}) > 0
        for: 30s
        labels: { severity: critical }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarVolumeStalled.md"
          summary: >-
            I/O of volume {{ "{{" }} $labels.volume {{ "}}" }}{{ $claim }} on {{ "{{" }} $labels.instance_node {{ "}}" }} is stalled
          description: >-
            Requests are in flight and none completes. Check the replicas, metadata quorum and the network.
      # A dead nbd-client exports no stall metric. Other alerts cover the loss of a whole node.
      - alert: AshlarClientDown
        expr: >-
          max by (instance_node) (up{namespace="{{ .Release.Namespace }}",component="nbd-client"}) == 0
          and max by (instance_node) (up{namespace="{{ .Release.Namespace }}",component!="nbd-client"}) == 1
        for: 2m
        labels: { severity: critical }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarClientDown.md"
          summary: >-
            nbd-client is down on {{ "{{" }} $labels.instance_node {{ "}}" }}
          description: >-
            All volume I/O on the node is blocked until nbd-client runs again.
      # A pod that is not scheduled has no target, so `up == 0` would miss it.
      - alert: AshlarOperatorDown
        expr: >-
          (max(up{namespace="{{ .Release.Namespace }}",component="operator"}) or vector(0)) < 1
        for: 5m
        labels: { severity: warning }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarOperatorDown.md"
          summary: >-
            The Ashlar operator is down
          description: >-
            Volume I/O continues. Drains wait, custom resources are out of date, and new nodes get no disk file or certificate.
      - alert: AshlarOperatorControllerFailing
        expr: >-
          min by (controller) (ashlar_operator_success_age_seconds{namespace="{{ .Release.Namespace }}"}) > 900
        for: 0m
        labels: { severity: warning }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarOperatorControllerFailing.md"
          summary: >-
            The operator's {{ "{{" }} $labels.controller {{ "}}" }} controller keeps failing
          description: >-
            Volume I/O continues. The operator's log has the error.
      - alert: AshlarVolumeErrors
        expr: >-
          sum by (instance_node, volume) (increase(ashlar_volume_errors_total{namespace="{{ .Release.Namespace }}"}[10m])) > 0
        for: 0m
        labels: { severity: critical }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarVolumeErrors.md"
          summary: >-
            Volume {{ "{{" }} $labels.volume {{ "}}" }}{{ $claim }} on {{ "{{" }} $labels.instance_node {{ "}}" }} returns I/O errors
          description: >-
            Usually its disks are full, or a block is corrupt on all replicas.
      - alert: AshlarHighLatency
        expr: >-
          histogram_quantile(0.99, sum by (le, volume, operation) (rate(ashlar_volume_request_duration_seconds_bucket{namespace="{{ .Release.Namespace }}"}[5m]))) > {{ .Values.metrics.prometheusRule.latencySeconds }}
        for: 10m
        labels: { severity: warning }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarHighLatency.md"
          summary: >-
            Volume {{ "{{" }} $labels.volume {{ "}}" }}{{ $claim }} has high {{ "{{" }} $labels.operation {{ "}}" }} latency
          description: >-
            The p99 latency exceeds the threshold. Check QoS limits, disk load and rebuilds.
      - alert: AshlarBadBlocks
        expr: >-
          sum by (instance_node, path, disk) (increase(ashlar_disk_bad_blocks_found_total{namespace="{{ .Release.Namespace }}"}[1h])) > 0
        for: 0m
        labels: { severity: warning }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarBadBlocks.md"
          summary: >-
            Disk {{ "{{" }} $labels.path {{ "}}" }} on {{ "{{" }} $labels.instance_node {{ "}}" }} returned corrupt blocks
          description: >-
            They are repaired from other replicas. Replace the disk if this recurs.
      - alert: AshlarUnmendedBlocks
        expr: >-
          max(ashlar_metadata_scrub_unmended_blocks{namespace="{{ .Release.Namespace }}"}) > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarUnmendedBlocks.md"
          summary: >-
            Scrubs found unrecoverable blocks
          description: >-
            The blocks are corrupt on all replicas, or no replica is authoritative. `ashlar scrub status` names the
            volumes.
      - alert: AshlarScheduleFailed
        expr: >-
          max by (schedule) (ashlar_metadata_schedule_failing{namespace="{{ .Release.Namespace }}"}) > 0
        for: 0m
        labels: { severity: warning }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarScheduleFailed.md"
          summary: >-
            The last run of schedule {{ "{{" }} $labels.schedule {{ "}}" }} failed or was skipped
          description: >-
            `ashlar schedule show` or `ashlar status` gives the cause. The alert clears when a run succeeds.
      - alert: AshlarBackupCorrupt
        expr: >-
          max by (schedule) (ashlar_metadata_backup_corrupt{namespace="{{ .Release.Namespace }}"}) > 0
        for: 0m
        labels: { severity: warning }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarBackupCorrupt.md"
          summary: >-
            Schedule {{ "{{" }} $labels.schedule {{ "}}" }} keeps backups that cannot be restored in full
          description: >-
            The repository has lost or corrupted objects. `ashlar schedule show` names the backups.
      - alert: AshlarMirrorSplitBrain
        expr: >-
          max by (mirror) (ashlar_metadata_mirror_split_brain{namespace="{{ .Release.Namespace }}"}) > 0
        for: 0m
        labels: { severity: critical }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarMirrorSplitBrain.md"
          summary: >-
            Mirror {{ "{{" }} $labels.mirror {{ "}}" }} has diverged between the clusters
          description: >-
            Nothing is replicated until one side is demoted and resynced.
      - alert: AshlarMirrorLag
        expr: >-
          max by (mirror) (ashlar_metadata_mirror_lag_seconds{namespace="{{ .Release.Namespace }}"})
          > 2 * max by (mirror) (ashlar_metadata_mirror_interval_seconds{namespace="{{ .Release.Namespace }}"}) + 30
          or on () max(ashlar_metadata_conditions{namespace="{{ .Release.Namespace }}",condition="AshlarMirrorLag"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarMirrorLag.md"
          summary: >-
            The standby of mirror {{ "{{" }} $labels.mirror {{ "}}" }} is far behind
          description: >-
            A failover would lose more writes than the interval suggests. `ashlar mirror status` gives the cause.
      - alert: AshlarShareUnserved
        expr: >-
          max(ashlar_csi_shares{namespace="{{ .Release.Namespace }}",state="unserved"}) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarShareUnserved.md"
          summary: >-
            An RWX file system has no NFS server
          description: >-
            Its pods are blocked. Check the server pod and the CSI controller's log.
      # Sidecar retries back off to 5 minutes. A shorter range would be empty between them and reset the alert.
      - alert: AshlarCsiErrors
        expr: >-
          sum by (method) (rate(ashlar_csi_rpc_seconds_count{namespace="{{ .Release.Namespace }}",code=~"Internal|Unknown|DataLoss"}[10m])) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          runbook_url: "{{ .Values.metrics.prometheusRule.runbookUrl }}/AshlarCsiErrors.md"
          summary: >-
            CSI method {{ "{{" }} $labels.method {{ "}}" }} returns internal errors
          description: >-
            Read the log of the csi-driver container.
  # SLOs of CSI operations: success ratio, latency, and the ratio of successes within the latency target.
  # Caller errors are not failures. See docs/operations/monitoring.md, "SLOs".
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
