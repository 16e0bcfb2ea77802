# Chart values. values.schema.json rejects unknown keys. docs/reference/helm-values.md is generated from these comments.

# Prefix of object names. Derived from the release name if empty.
fullnameOverride: ""

# I/O back end of storage daemons and clients: `io-uring`, `epoll`, or `auto` for io_uring where the node allows it.
ioBackend: auto

# Log level or tracing filter of all daemons.
logLevel: info
# `text`, or `json` for one object per line.
logFormat: text
# Tracing of provisioning, attach, failover and rebuild. See docs/operations/tracing.md.
traces:
  # OpenTelemetry collector (OTLP over gRPC, no TLS), such as `http://otel-collector.monitoring:4317`. Empty disables
  # tracing.
  endpoint: ""
  # Fraction of operations to sample, from 0 to 1.
  share: 1

# Address family of pods and nodes: `IPv4` or `IPv6`.
ipFamily: IPv4

# Container images.
image:
  # Registry host, with an optional path, of both images. Nothing is published at the default of the source tree.
  registry: ghcr.io/ashlar-storage
  # Image pull policy.
  pullPolicy: IfNotPresent
  # Names of pull Secrets in the release namespace.
  pullSecrets: []
  # Image with metadata-raft, storage-daemon, the operator and `ashlar`.
  daemons:
    # Repository within the registry.
    repository: ashlar
    # Image tag. If empty, a released chart uses the digest of its image, and others their appVersion.
    tag: ""
    # Image digest (`sha256:...`), which overrides the tag.
    digest: ""
  # Image with nbd-client, csi-driver and the file system tools.
  node:
    # Repository within the registry.
    repository: ashlar-node
    # Image tag. If empty, a released chart uses the digest of its image, and others their appVersion.
    tag: ""
    # Image digest (`sha256:...`), which overrides the tag.
    digest: ""

# Mutual TLS between the daemons, the CSI driver and the CLI. See docs/operations/certificates.md.
certificates:
  # Require certificates. If false, any client that reaches a cluster port has full access.
  enabled: true
  # `helm` generates certificates at install and keeps them across upgrades. `job` does the same inside the cluster,
  # for render-only tools (`helm template`, Argo CD), which cannot use `helm`. `certManager` has cert-manager issue and
  # renew them. `existing` uses your Secrets.
  source: helm
  # Validity of the certificates of the sources `helm` and `job`.
  validityDays: 3650
  # Settings for source `certManager`.
  certManager:
    # An issuer dedicated to Ashlar. The chart creates one if the name is empty.
    issuerRef: { name: "", kind: Issuer, group: cert-manager.io }
    # Certificate lifetime.
    duration: 2160h
    # Renew this long before expiry.
    renewBefore: 720h
  # For source `existing`: a Secret per role, with ca.crt, tls.crt and tls.key. Without `backup`, the backup worker uses
  # the admin certificate. `mirror` is needed only for mirroring.
  existingSecrets: { metadata: "", node: "", client: "", controller: "", admin: "", backup: "", mirror: "" }
  # A short-lived certificate for each node, which the operator signs. Without these or `hostDirectory`, all nodes share
  # a certificate, and a compromised node can impersonate the others.
  perNode:
    # `true`, `false` or `auto`, which is on with source `job` and for a new install with source `helm`, and otherwise
    # unchanged by an upgrade.
    enabled: auto
    # Lifetime. A node renews after a seventh of it, so the operator may be down for the rest.
    validityHours: 168
    # Host directory below which each node keeps its keys.
    directory: /var/lib/ashlar/tls
    # Secret with `ca.crt` and `ca.key`, if the chart does not create the CA.
    caSecretName: ""
  # Host directory with per-node certificates in `node/` and `client/` that you issue with `ashlar certs issue`.
  hostDirectory: ""

# The operator: drain guards, moves of metadata members, custom resources and node certificates. Volume I/O does not
# depend on it. See docs/operations/nodes-and-disks.md.
operator:
  # Make a drain wait until every volume and the metadata can do without the node.
  drainGuard: true
  # Run a second guard pod on each node, so that its disruption budget allows a drain to begin. `true`, `false`, or `auto`,
  # which is on for the node pools of AKS. See docs/operations/node-pool-upgrades.md.
  spareGuardPod: auto
  # Refuse the cordon of a node whose drain guard cannot be created. Installs a ValidatingAdmissionPolicy.
  refuseUnguardedCordon: true
  # Resource requests and limits.
  resources:
    requests:
      cpu: 10m
      memory: 64Mi
  # Node selector. That of `csi.controller` if empty.
  nodeSelector: {}
  # Affinity. That of `csi.controller` if empty.
  affinity: {}
  # Tolerations. Those of `csi.controller` if empty.
  tolerations: []
  # Pod annotations.
  podAnnotations: {}

# The Raft cluster that tracks volumes, replicas and attachments. It handles no user data.
metadata:
  # 1, 3 or 5. Raising it adds members. An upgrade or rollback that lowers it is rejected.
  members: 3
  # Member count at install. An upgrade that changes it is rejected.
  initialMembers: 3
  # Ids that were given to replaced members by hand, such as `{ "3": 6 }`. Keep existing entries. A member that loses its
  # data needs no new one. See docs/operations/metadata-members.md.
  newIds: {}
  # Time a node may be offline before its replicas are replaced, and storage daemons take over rebuilds of its attached
  # volumes.
  replaceAfterSeconds: 600
  # Time a volume with placement `local` is attached to a node before it gets a replica there.
  localAfterSeconds: 600
  # Interval between scrubs of a volume. 0 scrubs only on request.
  scrubIntervalSeconds: 604800
  # Lifetime of the tickets that authorize clients to connect to disks.
  ticketLifetimeSeconds: 86400
  # Rotation interval of the ticket signing key. 0 rotates only on request.
  ticketKeyRotationSeconds: 2592000
  # After the loss of all members, wait for `ashlar metadata recover` or `restore`. Has no effect on an initialized
  # cluster. See docs/recovery/metadata-recovery.md.
  recover: false
  # Backups of the metadata, in `backups/` on each member's volume. See docs/recovery/metadata-recovery.md.
  backups:
    # Write the backups.
    enabled: true
    # Interval between backups. Unchanged metadata is not written again.
    intervalSeconds: 3600
    # Number of backups that each member keeps.
    keep: 24
  # gRPC and Raft port.
  port: 7101
  # Read-only web dashboard, for an admin certificate or a token. `ashlar dashboard` works without it.
  dashboard:
    # Serve the dashboard.
    enabled: false
    # Dashboard port.
    port: 7180
    # Secret with a `token` of at least 16 characters, for browsers without a certificate.
    tokenSecretName: ""
  # Storage of the Raft log and snapshots.
  persistence:
    # `pvc` for a claim per member, or `hostPath` for a directory on named nodes.
    type: pvc
    # Size of each member's volume.
    size: 4Gi
    # A class that does not depend on Ashlar. The cluster default if empty. If there is none, or it is Ashlar's,
    # the operator gives each member a directory below `hostPath.path`.
    storageClassName: ""
    # Members in host directories.
    hostPath:
      # Directory on each node.
      path: /var/lib/ashlar/metadata
      # For type `hostPath`: the `kubernetes.io/hostname` on which each member starts, in member order. Leave it as it
      # is when members move.
      nodes: []
  # Resource requests and limits.
  resources:
    requests:
      cpu: 100m
      memory: 128Mi
    limits:
      memory: 1Gi
  # Node selector.
  nodeSelector: {}
  # Replaces the default anti-affinity, which prefers one member per node.
  affinity: {}
  # Tolerations.
  tolerations: []
  # Pod annotations.
  podAnnotations: {}

# The storage daemons and their disks. They use the host network.
storage:
  # Port of the daemon's gRPC API.
  adminPort: 7201
  # Data port of a node's first disk. Further disks use the following ports.
  dataPort: 7301
  # The network for volume data, as a CIDR or an interface name. The nodes' own addresses if empty. See
  # docs/install/requirements.md.
  network: ""
  # Encrypt data connections. Requires certificates. See docs/operations/certificates.md.
  dataTls: false
  # Host directory with the node's identity and disk list. Cannot change after install.
  dataDir: /var/lib/ashlar/daemon
  # Page metadata (sector) cache per disk. `auto` follows the memory limit, or the node's memory.
  cacheMiBPerDisk: auto
  # Extra threads per disk for socket and disk I/O under load. `auto` follows the CPU limit, or the node's CPUs.
  ioThreads: auto
  # Limit of rebuild traffic to a disk per second, such as `200MiB`. "0" is unlimited.
  rebuildBandwidth: "0"
  # In a rolling update, time without progress after which a node stops waiting for replicas of detached volumes, and
  # for offline disks without replicas. Rebuilds are awaited without a limit.
  resyncWaitSeconds: 600
  # `RollingUpdate` restarts one node at a time per group, with all groups in parallel. `OnDelete` waits for you to
  # delete each pod. Empty means `OnDelete` if there are several groups, which may hold replicas of the same volume. See
  # docs/install/upgrade.md.
  updateStrategy: ""
  # Disk paths or globs for groups without their own list, such as `/dev/disk/by-id/nvme-SAMSUNG_MZQL2*`. Every blank
  # match is formatted, so name the model: a broad glob also matches new volumes of other storage drivers. Globs never
  # select partitions. Disks in use, or with data in the first or last MiB, are skipped, and the `disks` init container
  # logs why. A disk that appears later is used within two minutes. If empty, see `hostDisk`, or use `ashlar disk add`.
  disks: []
  # Paths or globs never to use. Excluding a disk excludes its partitions.
  exclude: []
  # Take a disk that reads as random bytes for blank, as new encrypted EBS volumes may. That destroys data that is
  # encrypted without a header.
  formatRandomDisks: false
  # A disk file for each node without a disk. The operator labels untainted nodes `ashlar.io/storage=true`, unless they
  # have that label with another value. See docs/install/kubernetes.md.
  hostDisk:
    # `true`, `false` or `auto`, which is on unless `disks`, `groups`, node labels or existing disks show another setup.
    enabled: auto
    # Host directory of the file. `dataDir` if empty.
    directory: ""
    # Upper limit of the file's size. It takes half of the space beyond `keepFreePercent`, and grows when that does.
    maxSize: 100Gi
    # Share of the file system that must stay free. The kubelet evicts pods below 10 to 15 %.
    keepFreePercent: 25
  # Further host directories that hold disk files.
  extraHostPaths: []
  # Node groups, one DaemonSet each. A node must match at most one. A group's `disks` and `exclude` (even if empty),
  # `tolerations`, `sizing` and `resources` override those of `storage`. Its `labels` feed failure domains and pool
  # selectors. Kubernetes 1.35 and newer supplies the zone; before that, set `topology.kubernetes.io/zone` in `labels`.
  groups:
    - name: default
      nodeSelector:
        ashlar.io/storage: "true"
      labels: {}
      tolerations: []
      resources: {}
  # The largest storage node, for a memory request of `auto`. See docs/install/requirements.md.
  sizing:
    # Number of disks.
    disks: 1
    # Data on all of its disks, with snapshots. Give their capacity if they may fill, such as `120T`.
    stored: 1Ti
    # Installed memory, which determines an `auto` cache if there is no memory limit.
    nodeMemory: 32Gi
  # Resource requests and limits. A memory request of `auto` follows `sizing`, up to the memory limit.
  resources:
    requests:
      cpu: 500m
      memory: auto
  # Tolerations.
  tolerations: []
  # Node affinity, in addition to each group's nodeSelector.
  nodeAffinity: {}
  # Pod annotations. The default stops Karpenter from removing storage nodes. For other autoscalers, see
  # docs/operations/nodes-and-disks.md.
  podAnnotations: { karpenter.sh/do-not-disrupt: "true" }

# The initial pool.
pool:
  # Create the pool after an install or upgrade, unless it exists, and apply later changes of these values to it.
  create: true
  # Pool name.
  name: main
  # Default replica count of new volumes. `auto` is 3, or the number of storage nodes while there are fewer, and adds
  # replicas to existing volumes as nodes join.
  replicas: auto
  # What two replicas of a volume never share: `disk`, `node` or `zone`.
  failureDomain: node
  # Keep the replicas of a volume in as many zones as possible. `auto` leaves the pool's setting, which is on in a new pool.
  spreadZones: auto

# The per-node volume client, which replicates I/O and serves NBD devices. It uses the host network.
nbdClient:
  # Host directory that records attachments across restarts. Cannot change after install.
  stateDir: /var/lib/ashlar/nbd
  # Host directory of the sockets for the CSI driver and for the node's own disks.
  runDir: /run/ashlar
  # Host directory of the kernel modules. Empty where pods cannot load modules.
  modulesDirectory: /lib/modules
  # Worker threads, over which volumes are spread. `auto` follows the limits, or the node's CPUs and memory.
  threads: auto
  # Extra threads per worker for socket I/O under load. `auto` follows the CPU limit, or the node's CPUs.
  ioThreads: auto
  # Resource requests and limits. Each busy volume retains 16 to 64 MiB of writes; see docs/install/requirements.md.
  resources:
    requests:
      cpu: 250m
      memory: 256Mi
  # Nodes that can attach volumes; all by default. The CSI node service follows this selector and the affinity.
  nodeSelector: {}
  # Pod scheduling affinity.
  affinity: {}
  # Tolerations.
  tolerations:
    - operator: Exists
  # Pod annotations.
  podAnnotations: {}

# The CSI driver.
csi:
  # Name of the CSIDriver and provisioner.
  driverName: csi.ashlar.io
  # The kubelet's root directory. It differs on k0s and MicroK8s, among others.
  kubeletDir: /var/lib/kubelet
  # Attach limit per node. 0 is unlimited.
  maxVolumesPerNode: 128
  # Publish CSIStorageCapacity objects for the scheduler.
  storageCapacity: true
  # Keep pods with Ashlar volumes off nodes without the driver. Requires Kubernetes 1.36 with the VolumeLimitScaling
  # feature gate, and an autoscaler that simulates CSINode objects.
  preventPodSchedulingIfMissing: false
  # How often the kubelet refreshes the attach limit (Kubernetes 1.34 and newer). 0 disables it.
  nodeAllocatableUpdatePeriodSeconds: 60
  # Move pods off a node that both Kubernetes and Ashlar have lost. See docs/operations/pod-failover.md.
  podFailover:
    # `true`, `false` or `auto`, which is on for a new install and unchanged by an upgrade. Render-only tools (Argo CD)
    # always look like a new install, so set it explicitly there.
    enabled: auto
  # Recurring trim of mounted file systems. Encrypted volumes also need `encryption.discard` in their class.
  trim:
    # `true`, `false` or `auto`, which is on for a new install and unchanged by an upgrade.
    enabled: auto
    # Interval between trims of a file system.
    intervalSeconds: 86400
  # RWX file systems, with one NFS server pod per volume. See docs/volumes/rwx.md.
  shares:
    # Support RWX file systems. This lets the controller create pods in the release namespace.
    enabled: true
    # NFS grace period for reclaiming locks, 10 to 180. Opens block until it ends or all clients return. A later client
    # gets I/O errors on locked files.
    graceSeconds: 60
    # Requests and limits of each NFS server.
    resources:
      requests:
        cpu: 50m
        memory: 64Mi
      limits:
        memory: 512Mi
  # The controller Deployment.
  controller:
    # Number of pods. The sidecars elect a leader, and an overlap is safe.
    replicas: 2
    # Resource requests and limits.
    resources:
      requests:
        cpu: 50m
        memory: 64Mi
      limits:
        memory: 512Mi
    # Node selector.
    nodeSelector: {}
    # Pod scheduling affinity.
    affinity: {}
    # Tolerations.
    tolerations: []
    # Pod annotations.
    podAnnotations: {}
  # The node DaemonSet.
  node:
    # Liveness probe port. With RWX enabled it is a host port, where other CSI drivers often use 9808.
    healthPort: 9505
    # Resource requests and limits.
    resources:
      requests:
        cpu: 25m
        memory: 64Mi
    # Node selector.
    nodeSelector: {}
    # Pod scheduling affinity.
    affinity: {}
    # Tolerations.
    tolerations:
      - operator: Exists
    # Pod annotations.
    podAnnotations: {}
  # The Kubernetes CSI sidecars.
  sidecars:
    # Registry of the sidecar images.
    registry: registry.k8s.io/sig-storage
    # Log verbosity.
    verbosity: 2
    # Timeout of calls to the driver.
    timeout: 60s
    # Resource requests and limits.
    resources:
      requests:
        cpu: 10m
        memory: 32Mi
      limits:
        memory: 256Mi
    # Creates and deletes volumes.
    provisioner:
      # Image name and tag.
      image: csi-provisioner:v6.3.0
    # Publishes volumes to nodes.
    attacher:
      # Image name and tag.
      image: csi-attacher:v4.12.0
    # Expands and modifies volumes.
    resizer:
      # Image name and tag.
      image: csi-resizer:v2.2.0
    # Creates and deletes snapshots.
    snapshotter:
      # Image name and tag.
      image: csi-snapshotter:v8.6.0
    # Serves changed block tracking.
    snapshotMetadata:
      # Image name and tag.
      image: csi-snapshot-metadata:v1.1.0
    # Registers the driver with the kubelet.
    registrar:
      # Image name and tag.
      image: csi-node-driver-registrar:v2.17.0
    # Serves the driver's liveness probe.
    livenessprobe:
      # Image name and tag.
      image: livenessprobe:v2.19.0

# The entry of `storageClasses` that becomes the cluster's default class.
defaultStorageClass: ""

# StorageClasses to create. An entry also takes `annotations`, `mountOptions`, `reclaimPolicy` (default Delete) and
# `volumeBindingMode` (default WaitForFirstConsumer). See docs/reference/storage-class.md.
storageClasses:
  # Uses the pool's replica count unless `replicas` is set.
  - name: ashlar
    default: false
    parameters:
      pool: main
      csi.storage.k8s.io/fstype: ext4
  # For applications that replicate their own data. Losing the disk loses the volume.
  - name: ashlar-single
    parameters:
      pool: main
      replicas: "1"
      csi.storage.k8s.io/fstype: ext4
  # Scratch space, such as generic ephemeral volumes: one replica, which follows the pod's node.
  - name: ashlar-scratch
    parameters:
      pool: main
      replicas: "1"
      placement: local
      csi.storage.k8s.io/fstype: ext4
  # Encrypted with keys from an existing Secret, by default in the release namespace. RWX also needs the
  # parameter `shareSecret`, which names a Secret in the release namespace.
  # - name: ashlar-encrypted
  #   parameters: { pool: main }
  #   encryption: { secretName: ashlar-encryption, secretNamespace: ashlar-system, discard: false }

# Encrypted volumes. See docs/volumes/encryption.md.
encryption:
  # Key wrapping by Vault or OpenBao, for Secrets that request it.
  vault:
    # Audience of the pod tokens for Vault's Kubernetes auth method, used with `vaultRole` in a Secret. Empty disables
    # the tokens.
    audience: ""
    # The only address (`https://HOST:PORT`) that tokens are sent to, because tenants may write their own Secrets.
    # Required with `audience`.
    address: ""
    # CA certificate of that address, as PEM.
    caCert: ""
    # Mount path of the auth method. In a Vault Enterprise or OpenBao namespace: `NAMESPACE/auth/kubernetes`.
    authPath: auth/kubernetes
    # Egress port that network policies allow. 0 allows none.
    port: 0

# VolumeSnapshots. They require the CRDs and controller of external-snapshotter.
snapshots:
  # Run the snapshotter sidecar and create a VolumeSnapshotClass.
  enabled: false
  # Name of the class.
  className: ashlar
  # Make it the default class.
  default: false
  # `Delete` or `Retain`.
  deletionPolicy: Delete
  # VolumeGroupSnapshots. They also require the groupsnapshot.storage.k8s.io/v1 CRDs (external-snapshotter 8.6) and the
  # controller's CSIVolumeGroupSnapshot feature gate.
  groups:
    # Enable group snapshots and create a VolumeGroupSnapshotClass.
    enabled: false
    # Name of the class.
    className: ashlar
    # Make it the default class.
    default: false

# The backup worker, which runs scheduled backups and those of VolumeSnapshots. See docs/volumes/kubernetes-backups.md.
backups:
  # Deploy the worker.
  enabled: false
  # Secret with the S3 and proxy variables that docs/volumes/backup-restore.md lists, and repository keys. It is
  # mounted at /etc/ashlar/backup for `--key-file`. A PEM ca.crt in it is trusted for S3, in addition to public CAs.
  secretName: ""
  # The default repository, such as `s3://bucket/ashlar`, for VolumeSnapshots and the `backupSchedule` of a class.
  repository: ""
  # Entry of the Secret with that repository's encryption key. Empty for an unencrypted repository.
  repositoryKey: ""
  # An NFS export to mount at /mnt/backups, for a repository such as `file:///mnt/backups/ashlar`.
  nfs:
    # Host name or address of the server. Empty for no export.
    server: ""
    # Path of the export, which user 65532 must be able to write.
    path: ""
  # A ReadWriteMany claim of other storage to mount there instead, for example with NFS mount options.
  claimName: ""
  # Further `AWS_*` variables of the S3 client, such as `AWS_VIRTUAL_HOSTED_STYLE_REQUEST: "true"`. They override the Secret.
  storeOptions: {}
  # Time in which schedules read back all their data once, such as `7d`. Empty for 30 days; `0s` checks only that it exists.
  verifyPeriod: ""
  # A VolumeSnapshotClass that backs up to that repository. Requires `snapshots.enabled`.
  snapshotClass:
    # Name of the class.
    name: ashlar-backup
    # With `Delete`, deleting a VolumeSnapshot or its namespace deletes the backup.
    deletionPolicy: Retain
  # Number of worker pods.
  replicas: 1
  # Backups and restores that each worker runs at once. It runs as many lookups besides.
  concurrency: 2
  # A second container with the admin certificate, for manual backups, restores and snapshot reverts. It also runs
  # schedules during an upgrade, while older daemons reject the backup role.
  toolbox:
    # Add the container.
    enabled: true
  # Requests and limits of the worker. Those of `metadata` if empty. The toolbox gets the same limits.
  resources: {}
  # Node selector. That of `metadata` if empty.
  nodeSelector: {}
  # Affinity. The node affinity of `metadata` if empty.
  affinity: {}
  # Tolerations. Those of `metadata` if empty.
  tolerations: []
  # Pod annotations. Those of `metadata` if empty.
  podAnnotations: {}

# Asynchronous mirroring to and from a second cluster. See docs/volumes/mirroring.md.
mirroring:
  # Deploy the mirror worker.
  enabled: false
  # HOST:PORT of the other cluster's mirror Service.
  peer: ""
  # Secret with ca.crt, tls.crt and tls.key of the link, from a CA that both clusters use for nothing else.
  linkSecretName: ""
  # Pool of standby volumes. If empty, the only pool, or the one that is named as in the peer.
  pool: ""
  # Transfers at once, in each direction.
  concurrency: 4
  # The Service that the peer connects to.
  service:
    # `LoadBalancer`, `NodePort` or `ClusterIP`.
    type: LoadBalancer
    # Service port.
    port: 7430
    # Annotations, for example to request an internal load balancer.
    annotations: {}
  # Resource requests and limits.
  resources:
    requests:
      cpu: 100m
      memory: 256Mi
    limits:
      memory: 1Gi
  # Node selector.
  nodeSelector: {}
  # Affinity.
  affinity: {}
  # Tolerations.
  tolerations: []
  # Pod annotations.
  podAnnotations: {}

# VolumeReplications and ReclaimSpaceJobs. They require the CRDs and controller of csi-addons. See
# docs/volumes/csi-addons.md.
csiAddons:
  # Run the csi-addons sidecar beside the CSI controller and node service.
  enabled: false
  # Image of the sidecar.
  image: quay.io/csiaddons/k8s-sidecar:v0.13.0
  # Port of the sidecar. On nodes it is a host port if `csi.shares.enabled` is set.
  port: 9507

# Changed block tracking for backup applications. Requires `snapshots.enabled` and the SnapshotMetadataService CRD
# (v1beta1).
snapshotMetadata:
  # Run the external-snapshot-metadata sidecar.
  enabled: false
  # A kubernetes.io/tls Secret in the release namespace, for the name FULLNAME-snapshot-metadata.NAMESPACE.
  tlsSecretName: ""
  # Its CA certificate as PEM, which is advertised to applications.
  caCert: ""
  # Audience of the applications' tokens. The driver name if empty.
  audience: ""
  # Service port.
  port: 6443

# The pre-upgrade hook, and the end of an upgrade.
upgrade:
  # Reject an upgrade while a volume is degraded or waiting for replicas.
  check: true
  # Upgrade despite a failed check.
  force: false
  # Keep the feature level after an upgrade, so that `helm rollback` works until you run `ashlar cluster finalize`.
  holdFeatureLevel: false
# The pre-delete hook.
uninstall:
  # Reject an uninstall while volumes exist.
  check: true
  # Uninstall despite a failed check. Set it with `helm upgrade` first.
  force: false
# Resource requests and limits of the small containers: init containers, certificate agents, and thaw and drain guards.
# By default they request up to 10m and 32Mi, and have no limits.
auxiliaryResources: {}
# The Jobs that run the checks and create the pool.
hooks:
  # Resource requests and limits.
  resources:
    requests:
      cpu: 10m
      memory: 32Mi
    limits:
      memory: 128Mi
  # Node selector.
  nodeSelector: {}
  # Tolerations.
  tolerations: []

# ServiceAccount annotations, for example for a cloud workload identity.
serviceAccounts:
  # For the metadata pods.
  metadata: { annotations: {} }
  # For the storage daemons.
  storage: { annotations: {} }
  # For the volume clients.
  nbdClient: { annotations: {} }
  # For the CSI node service.
  csiNode: { annotations: {} }
  # For the CSI controller.
  csiController: { annotations: {} }
  # For the operator.
  operator: { annotations: {} }
  # For the hook Jobs and the drain guards.
  hooks: { annotations: {} }
  # For the backup pod. Unless `create` or `annotations` is set, it uses the metadata ServiceAccount, so that a workload
  # identity bound to that name keeps working.
  backup: { create: false, annotations: {} }

# OpenShift and OKD. See docs/install/platforms.md.
openshift:
  # Let the release's ServiceAccounts use the `privileged` security context constraint.
  enabled: false

# SELinux context of unprivileged containers with host paths: the sidecars on nodes, and metadata without a named
# class. Nodes without SELinux ignore it. `null` uses the runtime default.
seLinuxOptions:
  # SELinux type.
  type: spc_t
  # SELinux level.
  level: s0

# Pod priorities.
priorityClasses:
  # Create FULLNAME-node and FULLNAME-controller where no class is named below.
  create: true
  # Class of metadata and the per-node pods, which other pods' I/O depends on. With the default, the kubelet never
  # evicts them, admits them under disk or memory pressure, and stops them last at shutdown.
  node: system-node-critical
  # Class of the CSI controller, the operator, the backup pod and RWX servers. Avoid `system-*` classes: RWX servers must
  # stop before nbd-client.
  controller: ""

# NetworkPolicies for the pods that do not use the host network.
networkPolicies:
  # Create the policies.
  enabled: false
  # Node address ranges, from which storage-daemon and nbd-client connect. Tunnel addresses of common overlay networks
  # are added automatically. See docs/install/platforms.md.
  nodeCIDRs: []
  # Ports of the DNS pods, not of their Service. OpenShift uses 5353.
  dnsPorts: [53]
  # Ports of the API server's endpoints, not of its Service. MicroK8s uses 16443.
  apiServerPorts: [443, 6443]
  # NetworkPolicy peers that may scrape metrics.
  metricsFrom:
    - namespaceSelector:
        matchLabels:
          kubernetes.io/metadata.name: monitoring

# Monitoring. See docs/operations/monitoring.md.
metrics:
  # Serve /metrics, /healthz and /readyz from every daemon.
  enabled: true
  # HTTP ports.
  ports:
    # Port of the metadata members.
    metadata: 9500
    # Host port of the storage daemons.
    storage: 9501
    # Host port of the volume clients.
    nbdClient: 9502
    # Alternate host port. Two clients overlap during an upgrade and alternate between the ports, so one is normally
    # down.
    nbdClientNext: 9504
    # Port of the CSI driver.
    csi: 9503
  # Scraping by the Prometheus operator.
  serviceMonitor:
    # Create a ServiceMonitor.
    enabled: false
    # Scrape interval.
    interval: 30s
    # Extra labels of the object.
    labels: {}
  # Alerts and recording rules.
  prometheusRule:
    # Create a PrometheusRule.
    enabled: false
    # Extra labels of the object.
    labels: {}
    # Alert threshold for p99 read and write latency.
    latencySeconds: 0.5
    # Alert threshold for the used fraction of a disk.
    diskUsedRatio: 0.85
    # Base URL of your copy of the runbooks, which alerts link to.
    runbookUrl: docs/runbooks
  # Four Grafana dashboards: full, executive, on-call and debugging.
  dashboard:
    # Create their ConfigMap.
    enabled: false
    # Labels by which Grafana's sidecar finds it.
    labels:
      grafana_dashboard: "1"
