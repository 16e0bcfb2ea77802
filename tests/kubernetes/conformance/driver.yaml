# The driver as upstream's External.Storage suite sees it. It declares no topology, because the
# suite would then skip every case that moves a volume to another node.
StorageClass: { FromExistingClassName: ashlar }
SnapshotClass: { FromExistingClassName: ashlar }
GroupSnapshotClass: { FromExistingClassName: ashlar }
VolumeAttributesClass: { FromExistingClassName: silver }
DriverInfo:
  Name: csi.ashlar.io
  # XFS needs 300 MiB.
  SupportedSizeRange: { Min: 320Mi, Max: 1Ti }
  SupportedFsType: { "": {}, ext4: {}, xfs: {} }
  SupportedMountOption: { noatime: {} }
  Capabilities:
    RWX: true
    block: true
    capReadOnlyMany: true
    capacity: true
    controllerExpansion: true
    exec: true
    fsGroup: true
    groupSnapshot: true
    multiplePVsSameID: true
    multipods: true
    nodeExpansion: true
    offlineExpansion: true
    onlineExpansion: true
    persistence: true
    pvcDataSource: true
    readWriteOncePod: true
    snapshotDataSource: true
    volumeLimits: true
  StressTestOptions: { NumPods: 3, NumRestarts: 2 }
  VolumeSnapshotStressTestOptions: { NumPods: 2, NumSnapshots: 3 }
  VolumeGroupSnapshotStressTestOptions: { NumPods: 2, NumSnapshots: 2 }
