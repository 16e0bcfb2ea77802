# What the chart's alerts and recording rules make of metrics, for `promtool test rules`; used by .ci/chart.sh with full-values.yaml, whose metadata
# have five members. In `values`, 0x9 is ten times 0, and 1+2x9 is 1, 3, 5 and so on, each a minute after the other.
rule_files: [rules.yaml]
evaluation_interval: 1m
tests:
  # For an hour all is well; from then on nothing is.
  - interval: 1m
    input_series:
      - { series: 'ashlar_metadata_is_leader{namespace="ashlar-system",pod="m1"}', values: 1x59 0x89 }
      - { series: 'ashlar_metadata_knows_leader{namespace="ashlar-system",pod="m1"}', values: 1x149 }
      - { series: 'ashlar_metadata_knows_leader{namespace="ashlar-system",pod="m2"}', values: 1x149 }
      - { series: 'ashlar_metadata_knows_leader{namespace="ashlar-system",pod="m3"}', values: 1x149 }
      - { series: 'ashlar_metadata_knows_leader{namespace="ashlar-system",pod="m4"}', values: 1x149 }
      - { series: 'ashlar_metadata_knows_leader{namespace="ashlar-system",pod="m5"}', values: 1x59 0x89 }
      - { series: 'ashlar_metadata_conditions{namespace="ashlar-system",pod="m1",condition="AshlarMetadataDiskStalled"}', values: 0x59 1x89 }
      - { series: 'ashlar_metadata_conditions{namespace="ashlar-system",pod="m1",condition="AshlarMetadataDiskFull"}', values: 0x59 1x89 }
      - { series: 'ashlar_metadata_conditions{namespace="ashlar-system",pod="m1",condition="AshlarMetadataMemberRecovering"}', values: 0x59 1x89 }
      - { series: 'ashlar_metadata_conditions{namespace="ashlar-system",pod="m1",condition="AshlarMetadataPartition"}', values: 0x59 1x89 }
      - { series: 'ashlar_metadata_conditions{namespace="ashlar-system",pod="m1",condition="AshlarClockSkew"}', values: 0x59 1x89 }
      - { series: 'ashlar_metadata_conditions{namespace="ashlar-system",pod="m1",condition="AshlarMetadataDiskSlow"}', values: 0x59 1x89 }
      - { series: 'ashlar_certificate_remaining_seconds{namespace="ashlar-system",pod="m1"}', values: 1300000x59 1200000x89 }
      - { series: 'ashlar_metadata_volumes{namespace="ashlar-system",pod="m1",health="waiting"}', values: 0x59 1x89 }
      - { series: 'ashlar_metadata_volumes{namespace="ashlar-system",pod="m1",health="degraded"}', values: 0x59 1x89 }
      - { series: 'ashlar_metadata_replicas_to_move{namespace="ashlar-system",pod="m1",state="waiting"}', values: 1x149 }
      - { series: 'ashlar_metadata_replicas_to_move{namespace="ashlar-system",pod="m1",state="unplaced"}', values: 0x59 1x89 }
      - { series: 'ashlar_metadata_nodes{namespace="ashlar-system",pod="m1",state="silent"}', values: 0x59 1x89 }
      - { series: 'ashlar_metadata_attachments_silent{namespace="ashlar-system",pod="m1"}', values: 0x59 1x89 }
      - { series: 'ashlar_metadata_scrub_unmended_blocks{namespace="ashlar-system",pod="m1"}', values: 0x59 1x89 }
      - { series: 'ashlar_metadata_schedule_failing{namespace="ashlar-system",pod="m1",schedule="nightly"}', values: 0x59 1x89 }
      - { series: 'ashlar_metadata_backup_corrupt{namespace="ashlar-system",pod="m1",schedule="nightly"}', values: 0x59 1x89 }
      - { series: 'ashlar_metadata_mirror_split_brain{namespace="ashlar-system",pod="m1",mirror="db"}', values: 0x59 1x89 }
      - { series: 'ashlar_metadata_mirror_lag_seconds{namespace="ashlar-system",pod="m1",mirror="db"}', values: 150x59 151x89 }
      - { series: 'ashlar_metadata_mirror_interval_seconds{namespace="ashlar-system",pod="m1",mirror="db"}', values: 60x149 }
      - { series: 'ashlar_metadata_conditions{namespace="ashlar-system",pod="m1",condition="AshlarVolumeUnavailable"}', values: 0x59 1x89 }
      - { series: 'ashlar_metadata_conditions{namespace="ashlar-system",pod="m1",condition="AshlarReplicaRolledBack"}', values: 0x59 1x89 }
      - { series: 'ashlar_metadata_conditions{namespace="ashlar-system",pod="m1",condition="AshlarVolumeNoReplicaSlots"}', values: 0x59 1x89 }
      - { series: 'ashlar_metadata_conditions{namespace="ashlar-system",pod="m1",condition="AshlarPoolFull"}', values: 0x59 1x89 }
      - { series: 'ashlar_metadata_conditions{namespace="ashlar-system",pod="m1",condition="AshlarDiskFileMissing"}', values: 0x59 1x89 }
      - { series: 'ashlar_metadata_conditions{namespace="ashlar-system",pod="m1",condition="AshlarHostFileSystemFull"}', values: 0x59 1x89 }
      - { series: 'ashlar_metadata_conditions{namespace="ashlar-system",pod="m1",condition="AshlarDiskFileInMemory"}', values: 0x59 1x89 }
      - { series: 'ashlar_metadata_conditions{namespace="ashlar-system",pod="m1",condition="AshlarDiskFileCopyOnWrite"}', values: 0x59 1x89 }
      - { series: 'ashlar_metadata_conditions{namespace="ashlar-system",pod="m1",condition="AshlarDiskDown"}', values: 0x59 1x89 }
      - { series: 'ashlar_metadata_conditions{namespace="ashlar-system",pod="m1",condition="AshlarDiskUnreachable"}', values: 0x59 1x89 }
      - { series: 'ashlar_metadata_conditions{namespace="ashlar-system",pod="m1",condition="AshlarDataPathBroken"}', values: 0x59 1x89 }
      - { series: 'ashlar_metadata_conditions{namespace="ashlar-system",pod="m1",condition="AshlarVolumeLocked"}', values: 0x59 1x89 }
      - { series: 'ashlar_metadata_conditions{namespace="ashlar-system",pod="m1",condition="AshlarDiskNotServed"}', values: 0x59 1x89 }
      - { series: 'ashlar_metadata_conditions{namespace="ashlar-system",pod="m1",condition="AshlarPublishRefused"}', values: 0x59 1x89 }
      - { series: 'ashlar_metadata_conditions{namespace="ashlar-system",pod="m1",condition="AshlarPinnedNodeGone"}', values: 0x59 1x89 }
      - { series: 'ashlar_metadata_conditions{namespace="ashlar-system",pod="m1",condition="AshlarVolumesColocated"}', values: 0x59 1x89 }
      - { series: 'ashlar_metadata_conditions{namespace="ashlar-system",pod="m1",condition="AshlarUnknownReplicas"}', values: 0x59 1x89 }
      - { series: 'ashlar_metadata_conditions{namespace="ashlar-system",pod="m1",condition="AshlarPoolZonesMissing"}', values: 0x59 1x89 }
      - { series: 'ashlar_metadata_conditions{namespace="ashlar-system",pod="m1",condition="AshlarZonesUnused"}', values: 0x59 1x89 }
      - { series: 'ashlar_disk_failed{namespace="ashlar-system",pod="s1",instance_node="n1",path="/dev/sda",disk="a"}', values: 0x59 1x89 }
      - { series: 'ashlar_disk_used_bytes{namespace="ashlar-system",pod="s1",instance_node="n1",path="/dev/sda",disk="a"}', values: 80x59 90x89 }
      - { series: 'ashlar_disk_capacity_bytes{namespace="ashlar-system",pod="s1",instance_node="n1",path="/dev/sda",disk="a"}', values: 100x149 }
      - { series: 'ashlar_disk_bad_blocks_found_total{namespace="ashlar-system",pod="s1",instance_node="n1",path="/dev/sda",disk="a"}', values: 0x59 1+1x89 }
      - { series: 'ashlar_node_attachments{namespace="ashlar-system",pod="c1",instance_node="n1",state="fenced"}', values: 0x59 1x89 }
      - { series: 'ashlar_volume_stall_seconds{namespace="ashlar-system",pod="c1",instance_node="n1",volume="v"}', values: 0x59 20+60x89 }
      - { series: 'ashlar_volume_errors_total{namespace="ashlar-system",pod="c1",instance_node="n1",volume="v"}', values: 0x59 1+1x89 }
      - { series: 'ashlar_volume_request_duration_seconds_bucket{namespace="ashlar-system",pod="c1",volume="v",operation="write",le="0.5"}', values: 0+100x59 6000x89 }
      - { series: 'ashlar_volume_request_duration_seconds_bucket{namespace="ashlar-system",pod="c1",volume="v",operation="write",le="1"}', values: 0+100x149 }
      - { series: 'ashlar_volume_request_duration_seconds_bucket{namespace="ashlar-system",pod="c1",volume="v",operation="write",le="+Inf"}', values: 0+100x149 }
      - { series: 'ashlar_csi_shares{namespace="ashlar-system",pod="d1",state="unserved"}', values: 0x59 1x89 }
      # nbd-client has two ports, of which one is always down.
      - { series: 'up{namespace="ashlar-system",component="nbd-client",instance_node="n1",endpoint="metrics"}', values: 1x59 0x89 }
      - { series: 'up{namespace="ashlar-system",component="nbd-client",instance_node="n1",endpoint="metrics-next"}', values: '0x149' }
      - { series: 'up{namespace="ashlar-system",component="csi-node",instance_node="n1"}', values: 1x149 }
      # The operator's pod is deleted, and its successor is not scheduled.
      - { series: 'up{namespace="ashlar-system",component="operator",instance_node="n3"}', values: 1x59 stale }
      # This node is gone as a whole.
      - { series: 'up{namespace="ashlar-system",component="nbd-client",instance_node="n2"}', values: 1x59 0x89 }
      - { series: 'up{namespace="ashlar-system",component="csi-node",instance_node="n2"}', values: 1x59 0x89 }
      # Sidecars ask again every five minutes; the time that the answer takes comes to that.
      - { series: 'ashlar_csi_rpc_seconds_count{namespace="ashlar-system",method="CreateVolume",code="Internal"}', values: 0x59 1x5 2x5 3x5 4x5 5x5 6x5 7x5 8x5 9x5 10x5 11x5 12x5 13x5 14x5 15x5 }
      # One failure alone is nobody's business.
      - { series: 'ashlar_csi_rpc_seconds_count{namespace="ashlar-system",method="CreateSnapshot",code="Internal"}', values: 0x119 1x29 }
      # Those of another installation, which are its own.
      - { series: 'ashlar_metadata_volumes{namespace="other",health="waiting"}', values: 1x149 }
    promql_expr_test:
      - expr: ALERTS
        eval_time: 59m
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 140m
        exp_samples:
          - { value: 1, labels: 'ALERTS{alertstate="firing",alertname="AshlarNoMetadataLeader",severity="critical"}' }
          - { value: 1, labels: 'ALERTS{alertstate="firing",alertname="AshlarMetadataMemberDown",severity="warning"}' }
          - { value: 1, labels: 'ALERTS{alertstate="firing",alertname="AshlarMetadataDiskStalled",severity="critical"}' }
          - { value: 1, labels: 'ALERTS{alertstate="firing",alertname="AshlarMetadataDiskFull",severity="critical"}' }
          - { value: 1, labels: 'ALERTS{alertstate="firing",alertname="AshlarMetadataMemberRecovering",severity="warning"}' }
          - { value: 1, labels: 'ALERTS{alertstate="firing",alertname="AshlarMetadataPartition",severity="warning"}' }
          - { value: 1, labels: 'ALERTS{alertstate="firing",alertname="AshlarClockSkew",severity="warning"}' }
          - { value: 1, labels: 'ALERTS{alertstate="firing",alertname="AshlarMetadataDiskSlow",severity="warning"}' }
          - { value: 1, labels: 'ALERTS{alertstate="firing",alertname="AshlarCertificateExpires",severity="warning",pod="m1"}' }
          - { value: 1, labels: 'ALERTS{alertstate="firing",alertname="AshlarVolumeWaits",severity="critical",namespace="ashlar-system",pod="m1",health="waiting"}' }
          - { value: 1, labels: 'ALERTS{alertstate="firing",alertname="AshlarVolumeUnavailable",severity="critical"}' }
          - { value: 1, labels: 'ALERTS{alertstate="firing",alertname="AshlarReplicaRolledBack",severity="critical"}' }
          - { value: 1, labels: 'ALERTS{alertstate="firing",alertname="AshlarVolumeNoReplicaSlots",severity="critical"}' }
          - { value: 1, labels: 'ALERTS{alertstate="firing",alertname="AshlarPoolFull",severity="critical"}' }
          - { value: 1, labels: 'ALERTS{alertstate="firing",alertname="AshlarDiskFileMissing",severity="critical"}' }
          - { value: 1, labels: 'ALERTS{alertstate="firing",alertname="AshlarHostFileSystemFull",severity="critical"}' }
          - { value: 1, labels: 'ALERTS{alertstate="firing",alertname="AshlarDiskFileInMemory",severity="warning"}' }
          - { value: 1, labels: 'ALERTS{alertstate="firing",alertname="AshlarDiskFileCopyOnWrite",severity="warning"}' }
          - { value: 1, labels: 'ALERTS{alertstate="firing",alertname="AshlarDiskDown",severity="warning"}' }
          - { value: 1, labels: 'ALERTS{alertstate="firing",alertname="AshlarDiskUnreachable",severity="warning"}' }
          - { value: 1, labels: 'ALERTS{alertstate="firing",alertname="AshlarDataPathBroken",severity="warning"}' }
          - { value: 1, labels: 'ALERTS{alertstate="firing",alertname="AshlarVolumeLocked",severity="critical"}' }
          - { value: 1, labels: 'ALERTS{alertstate="firing",alertname="AshlarDiskNotServed",severity="warning"}' }
          - { value: 1, labels: 'ALERTS{alertstate="firing",alertname="AshlarPublishRefused",severity="warning"}' }
          - { value: 1, labels: 'ALERTS{alertstate="firing",alertname="AshlarPinnedNodeGone",severity="warning"}' }
          - { value: 1, labels: 'ALERTS{alertstate="firing",alertname="AshlarVolumesColocated",severity="warning"}' }
          - { value: 1, labels: 'ALERTS{alertstate="firing",alertname="AshlarUnknownReplicas",severity="warning"}' }
          - { value: 1, labels: 'ALERTS{alertstate="firing",alertname="AshlarPoolZonesMissing",severity="warning"}' }
          - { value: 1, labels: 'ALERTS{alertstate="firing",alertname="AshlarZonesUnused",severity="warning"}' }
          - { value: 1, labels: 'ALERTS{alertstate="firing",alertname="AshlarReplicaDegraded",severity="warning",namespace="ashlar-system",pod="m1",health="degraded"}' }
          - { value: 1, labels: 'ALERTS{alertstate="firing",alertname="AshlarReplicaUnplaced",severity="warning"}' }
          - { value: 1, labels: 'ALERTS{alertstate="firing",alertname="AshlarDiskFailed",severity="critical",instance_node="n1",path="/dev/sda",disk="a"}' }
          - { value: 1, labels: 'ALERTS{alertstate="firing",alertname="AshlarDiskNearlyFull",severity="warning",instance_node="n1",path="/dev/sda",disk="a"}' }
          - { value: 1, labels: 'ALERTS{alertstate="firing",alertname="AshlarNodeSilent",severity="warning",namespace="ashlar-system",pod="m1",state="silent"}' }
          - { value: 1, labels: 'ALERTS{alertstate="firing",alertname="AshlarStuckAttachment",severity="warning",namespace="ashlar-system",pod="m1"}' }
          - { value: 1, labels: 'ALERTS{alertstate="firing",alertname="AshlarAttachmentFenced",severity="warning",instance_node="n1",state="fenced"}' }
          - { value: 1, labels: 'ALERTS{alertstate="firing",alertname="AshlarVolumeStalled",severity="critical",instance_node="n1",volume="v"}' }
          - { value: 1, labels: 'ALERTS{alertstate="firing",alertname="AshlarClientDown",severity="critical",instance_node="n1"}' }
          - { value: 1, labels: 'ALERTS{alertstate="firing",alertname="AshlarOperatorDown",severity="warning"}' }
          - { value: 1, labels: 'ALERTS{alertstate="firing",alertname="AshlarVolumeErrors",severity="critical",instance_node="n1",volume="v"}' }
          - { value: 1, labels: 'ALERTS{alertstate="firing",alertname="AshlarHighLatency",severity="warning",volume="v",operation="write"}' }
          - { value: 1, labels: 'ALERTS{alertstate="firing",alertname="AshlarBadBlocks",severity="warning",instance_node="n1",path="/dev/sda",disk="a"}' }
          - { value: 1, labels: 'ALERTS{alertstate="firing",alertname="AshlarUnmendedBlocks",severity="critical"}' }
          - { value: 1, labels: 'ALERTS{alertstate="firing",alertname="AshlarScheduleFailed",severity="warning",schedule="nightly"}' }
          - { value: 1, labels: 'ALERTS{alertstate="firing",alertname="AshlarBackupCorrupt",severity="warning",schedule="nightly"}' }
          - { value: 1, labels: 'ALERTS{alertstate="firing",alertname="AshlarMirrorSplitBrain",severity="critical",mirror="db"}' }
          - { value: 1, labels: 'ALERTS{alertstate="firing",alertname="AshlarMirrorLag",severity="warning",mirror="db"}' }
          - { value: 1, labels: 'ALERTS{alertstate="firing",alertname="AshlarShareUnserved",severity="critical"}' }
          - { value: 1, labels: 'ALERTS{alertstate="firing",alertname="AshlarCsiErrors",severity="warning",method="CreateVolume"}' }
  # Objectives: of eight requests four are mistakes of who asked, one fails, and three succeed, one of them too late.
  - interval: 1m
    input_series:
      - { series: 'ashlar_csi_rpc_seconds_count{namespace="ashlar-system",method="CreateVolume",code="InvalidArgument"}', values: 0+4x80 }
      - { series: 'ashlar_csi_rpc_seconds_count{namespace="ashlar-system",method="CreateVolume",code="Unavailable"}', values: 0+1x80 }
      - { series: 'ashlar_csi_rpc_seconds_count{namespace="ashlar-system",method="CreateVolume",code="Ok"}', values: 0+3x80 }
      - { series: 'ashlar_csi_rpc_seconds_bucket{namespace="ashlar-system",method="CreateVolume",code="Ok",le="5"}', values: 0+2x80 }
      - { series: 'ashlar_csi_rpc_seconds_bucket{namespace="ashlar-system",method="CreateVolume",code="Ok",le="10"}', values: 0+3x80 }
      - { series: 'ashlar_csi_rpc_seconds_bucket{namespace="ashlar-system",method="CreateVolume",code="Ok",le="+Inf"}', values: 0+3x80 }
      # As newer releases of Prometheus write the bound.
      - { series: 'ashlar_csi_rpc_seconds_count{namespace="ashlar-system",method="NodeStageVolume",code="Ok"}', values: 0+4x80 }
      - { series: 'ashlar_csi_rpc_seconds_bucket{namespace="ashlar-system",method="NodeStageVolume",code="Ok",le="30.0"}', values: 0+4x80 }
      # Nothing succeeds, or nothing is asked for.
      - { series: 'ashlar_csi_rpc_seconds_count{namespace="ashlar-system",method="ControllerPublishVolume",code="Internal"}', values: 0+1x80 }
      - { series: 'ashlar_csi_rpc_seconds_count{namespace="ashlar-system",method="CreateSnapshot",code="Ok"}', values: 7x80 }
    promql_expr_test:
      # Of three windows: 7 of 8, and half.
      - expr: round(sum by (operation) ({__name__=~"ashlar:operation_success:ratio_rate(5m|1h|1d)"}), 0.001)
        eval_time: 80m
        exp_samples:
          - { value: 2.625, labels: '{operation="provision"}' }
          - { value: 3, labels: '{operation="mount"}' }
          - { value: 0, labels: '{operation="attach"}' }
      - expr: round(sum by (operation) ({__name__=~"ashlar:operation_good:ratio_rate(5m|1h|1d)"}), 0.001)
        eval_time: 80m
        exp_samples:
          - { value: 1.5, labels: '{operation="provision"}' }
          - { value: 3, labels: '{operation="mount"}' }
          - { value: 0, labels: '{operation="attach"}' }
      # The 99th of 100 lies between 5 and 10 s.
      - expr: round(ashlar:operation_seconds:p99_1h{operation="provision"}, 0.001)
        eval_time: 80m
        exp_samples:
          - { value: 9.85, labels: '{namespace="ashlar-system",operation="provision"}' }
  # A node certificate is short-lived, and alerts only once renewal is overdue. Alerts name a volume's claim.
  - interval: 1m
    input_series:
      - { series: 'ashlar_certificate_lifetime_seconds{namespace="ashlar-system",pod="s1"}', values: 604800x149 }
      - { series: 'ashlar_certificate_remaining_seconds{namespace="ashlar-system",pod="s1"}', values: 520000x69 300000x77 0x2 }
      - { series: 'ashlar_volume_errors_total{namespace="ashlar-system",instance_node="n1",volume="v"}', values: 0+1x149 }
      - { series: 'ashlar_metadata_volume_claim{namespace="ashlar-system",volume="v",claim="shop/db"}', values: 1x149 }
    promql_expr_test:
      - expr: count(ALERTS{alertname="AshlarCertificateExpires"}) or vector(0)
        eval_time: 65m
        exp_samples: [{ value: 0, labels: "{}" }]
      - expr: count(ALERTS{alertname="AshlarCertificateExpired"}) or vector(0)
        eval_time: 145m
        exp_samples: [{ value: 0, labels: "{}" }]
      - expr: count(ALERTS{alertname="AshlarCertificateExpired",alertstate="firing"})
        eval_time: 150m
        exp_samples: [{ value: 1, labels: "{}" }]
      - expr: count(ALERTS{alertname="AshlarCertificateExpires",alertstate="firing"})
        eval_time: 145m
        exp_samples: [{ value: 1, labels: "{}" }]
    alert_rule_test:
      - alertname: AshlarVolumeErrors
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: critical, instance_node: n1, volume: v }
            exp_annotations:
              runbook_url: docs/runbooks/AshlarVolumeErrors.md
              summary: Volume v (shop/db) on n1 returns I/O errors
              description: Usually its disks are full, or a block is corrupt on all replicas.
  - interval: 1m
    input_series:
      - { series: 'ashlar_operator_success_age_seconds{namespace="ashlar-system",controller="nodes"}', values: 0+60x20 }
      - { series: 'ashlar_operator_success_age_seconds{namespace="ashlar-system",controller="pools"}', values: 0+60x12 2x8 }
    promql_expr_test:
      - expr: count(ALERTS{alertname="AshlarOperatorControllerFailing"}) or vector(0)
        eval_time: 14m
        exp_samples: [{ value: 0, labels: "{}" }]
      - expr: count by (controller) (ALERTS{alertname="AshlarOperatorControllerFailing",alertstate="firing"})
        eval_time: 18m
        exp_samples: [{ value: 1, labels: '{controller="nodes"}' }]
