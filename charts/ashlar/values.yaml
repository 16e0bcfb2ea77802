# Settings of the chart. Everything is checked by values.schema.json: a misspelt key is refused, not ignored.

# Names of objects begin with it; the release's name otherwise.
fullnameOverride: ""

# What the daemons log: a level, or a filter.
logLevel: info
# text, or json: an object per line.
logFormat: text
# Traces of operations (provision, attach, failover, rebuild): a collector of OpenTelemetry that takes gRPC without TLS, as
# http://otel-collector.monitoring:4317. None if empty. docs/traces.md
traces:
  endpoint: ""
  # Share of the operations, from 0 to 1.
  share: 1

# IPv4 or IPv6: the family of the addresses of pods and nodes.
ipFamily: IPv4

image:
  # Host, and path if there is one, of both images.
  registry: ghcr.io/ashlar-storage
  pullPolicy: IfNotPresent
  # Names of secrets in the release's namespace.
  pullSecrets: []
  # metadata-raft, storage-daemon and `ashlar`.
  daemons:
    repository: ashlar
    # The chart's appVersion if empty.
    tag: ""
    # sha256:...; wins over the tag.
    digest: ""
  # nbd-client and csi-driver, with mkfs, mount and what else they start.
  node:
    repository: ashlar-node
    tag: ""
    digest: ""

# Who is who: every daemon, the CSI driver and `ashlar` have a certificate, and speak TLS with each other (docs/security.md).
certificates:
  # Off: whoever reaches a port of the cluster may do everything.
  enabled: true
  # helm: made by Helm at the installation, kept at upgrades. certManager: made and renewed by cert-manager. existing: your own
  # secrets. Programs that only render charts (`helm template`, Argo CD) cannot keep what Helm makes: use another source there.
  source: helm
  # Of those that Helm makes.
  validityDays: 3650
  certManager:
    # The issuer, which must sign nothing else; one is made if the name is empty.
    issuerRef: { name: "", kind: Issuer, group: cert-manager.io }
    duration: 2160h
    renewBefore: 720h
  # With source existing: secrets with ca.crt, tls.crt and tls.key, by role.
  existingSecrets: { metadata: "", node: "", client: "", controller: "", admin: "" }
  # A directory on every node, with directories "node" and "client" made by `ashlar certs issue node NAME` and `... client NAME`.
  # Then a node's certificate is for this node only; with secrets all nodes share one, and one that is broken into can pass for
  # any other.
  hostDirectory: ""

# The metadata cluster: who may write what, where replicas are. It never sees user data.
metadata:
  # 1, 3 or 5. May be raised later; new members join. Never lowered: an upgrade (or rollback) that would is refused.
  members: 3
  # How many members the cluster began with. Never change it after the installation.
  initialMembers: 3
  # Members whose directory is lost, and the numbers under which they join again, as { "3": 6 }: one that no member ever had, from 6 on.
  # See "A metadata member is lost" in docs/kubernetes.md.
  newIds: {}
  # Seconds without a node after which the replicas on its disks get others, and volumes that it uses are rebuilt by storage daemons.
  replaceAfterSeconds: 600
  # Seconds that a volume with placement local is used on a node before it gets a replica there.
  localAfterSeconds: 600
  # Seconds between two scrubs of a volume: all of it is read and compared. 0: only on request.
  scrubIntervalSeconds: 604800
  # Seconds for which a client can connect to disks with what it got from the metadata cluster.
  ticketLifetimeSeconds: 86400
  # Seconds after which the key that signs tickets is replaced. 0: only on request.
  ticketKeyRotationSeconds: 2592000
  # Only after all members lost their data: new ones wait until `ashlar metadata recover` or `restore` has filled them. See "All
  # metadata members are lost" in docs/operations.md. Without effect on a cluster that is in use.
  recover: false
  port: 7101
  # A web page that only shows, for who has a certificate with the role admin, or the token. For yourself `ashlar dashboard` does without.
  dashboard:
    enabled: false
    port: 7180
    # A secret with the key "token" (16 characters at least), for browsers without a certificate.
    tokenSecretName: ""
  persistence:
    # pvc: a claim per member, of a class that needs no Ashlar. hostPath: a directory on named nodes.
    type: pvc
    size: 4Gi
    # The cluster's default class if empty.
    storageClassName: ""
    hostPath:
      path: /var/lib/ashlar/metadata
      # One node per member (the label kubernetes.io/hostname), in the order of the members. A member stays on
      # its node for good.
      nodes: []
  resources:
    requests:
      cpu: 100m
      memory: 128Mi
    limits:
      memory: 1Gi
  nodeSelector: {}
  # Instead of "never two members on a node".
  affinity: {}
  tolerations: []
  podAnnotations: {}

# The disks, and the daemon that serves them. It uses the host's network.
storage:
  adminPort: 7201
  # Port of a node's first disk; the others follow.
  dataPort: 7301
  # Encrypts what clients and daemons send each other; needs certificates. What it costs: docs/operations.md, "TLS for data".
  dataTls: false
  # Identity of the node and its list of disks. An upgrade cannot change it.
  dataDir: /var/lib/ashlar/daemon
  # Cache of page metadata, MiB per disk.
  cacheMiBPerDisk: 128
  # Most that rebuilds bring to a disk per second, as in 200MiB; "0": no limit.
  rebuildBandwidth: "0"
  # In a rolling update: seconds without progress after which a node stops waiting for replicas of volumes that are not
  # open, and for unserved disks that hold no replicas. Rebuilds are awaited without a limit.
  resyncWaitSeconds: 600
  # RollingUpdate: an upgrade replaces the daemons by itself, node by node, but in all groups at the same time. OnDelete: one by one, when you
  # delete their pods (docs/kubernetes.md, "Upgrade"). Empty: OnDelete with several groups, whose nodes may have replicas of the same volumes.
  updateStrategy: ""
  # The disks of every group that has no list of its own: paths or patterns, as /dev/disk/by-id/nvme-SAMSUNG_MZQL2*.
  # Every blank match is formatted, so name the model: a broad pattern also matches new volumes of other storage drivers.
  # Patterns never select partitions. Disks in use, or with data in the first or last MiB, are skipped, and the log of the
  # init container "disks" says why. With none, add disks by `ashlar disk add`.
  disks: []
  # Paths or patterns that are never taken. Excluding a disk excludes its partitions.
  exclude: []
  # Directories of the node that hold disks in files (for tests).
  extraHostPaths: []
  # Groups of nodes, by label. A node must not be in two groups.
  groups:
    - name: default
      nodeSelector:
        ashlar.io/storage: "true"
      # Instead of storage.disks and storage.exclude; a list may be empty.
      # disks: [/dev/disk/by-id/nvme-SAMSUNG_MZQL2*]
      # exclude: []
      # Labels of the node, for failure domains and the selectors of pools. The zone is added by itself where
      # Kubernetes (1.35 and newer) tells pods; before, set topology.kubernetes.io/zone per group.
      labels: {}
      # Instead of those below.
      tolerations: []
      resources: {}
  # Memory for one disk of 2 TiB. Each one needs 250 MiB, and 100 MiB for each TiB in use: docs/operations.md, "The log of a disk".
  resources:
    requests:
      cpu: 500m
      memory: 512Mi
  tolerations: []
  # Added to the nodeSelector of every group.
  nodeAffinity: {}
  # With this one Karpenter takes no node with disks away. Other autoscalers: docs/kubernetes.md, "Nodes that come and go by themselves".
  podAnnotations: { karpenter.sh/do-not-disrupt: "true" }

# The first pool, made after the installation if it is not there.
pool:
  create: true
  name: main
  replicas: 3
  # What two replicas of a volume never share: disk, node or zone.
  failureDomain: node

# The volume client of each node: replication, and the kernel's NBD devices. It uses the host's network.
nbdClient:
  # Attachments are remembered here across restarts and upgrades, so that an upgrade cannot change it.
  stateDir: /var/lib/ashlar/nbd
  # Its socket, for the CSI driver.
  runDir: /run/ashlar
  # Reactor threads; volumes are spread over them.
  threads: 1
  resources:
    requests:
      cpu: 250m
      memory: 256Mi
  # The nodes that may use volumes; all by default. The CSI node service follows this selector and affinity.
  nodeSelector: {}
  affinity: {}
  tolerations:
    - operator: Exists
  podAnnotations: {}

csi:
  driverName: csi.ashlar.io
  # The kubelet's root directory (k0s, microk8s and others have another one).
  kubeletDir: /var/lib/kubelet
  # Most volumes on a node; 0: no limit.
  maxVolumesPerNode: 128
  # Free space as objects, so that the scheduler knows it.
  storageCapacity: true
  # Keep pods with Ashlar volumes off nodes without the driver. Needs Kubernetes 1.36 with the feature gate
  # VolumeLimitScaling, and an autoscaler that simulates CSINode objects: docs/kubernetes.md, "Nodes without the driver".
  preventPodSchedulingIfMissing: false
  # How often kubelet asks for the limit of volumes again (used by Kubernetes 1.34 and newer); 0: never.
  nodeAllocatableUpdatePeriodSeconds: 60
  # Move pods off a node that both Kubernetes and Ashlar have lost: docs/pod-failover.md.
  podFailover:
    # true, false or auto. auto: on for a new install; an upgrade keeps what the release has.
    # Tools that only render the chart (Argo CD) always look like a new install: set true or false there.
    enabled: auto
  # File systems on several nodes (ReadWriteMany with volumeMode: Filesystem): an NFS server per volume, in a pod that the controller makes.
  # The controller may then make pods in the release's namespace: docs/kubernetes.md, "Shared file systems".
  shares:
    enabled: true
    # How long a new server waits for clients to reclaim their locks, 10 to 180. A later client gets I/O errors on
    # locked files. The wait ends when all are back; until then no file can be opened.
    graceSeconds: 60
    # Of each server.
    resources:
      requests:
        cpu: 50m
        memory: 64Mi
      limits:
        memory: 512Mi
  controller:
    # Any number may run: the sidecars elect a leader, and two that overlap do no harm.
    replicas: 2
    resources:
      requests:
        cpu: 50m
        memory: 64Mi
      limits:
        memory: 512Mi
    nodeSelector: {}
    affinity: {}
    tolerations: []
    podAnnotations: {}
  node:
    # Port of the liveness probe. With shares it is a port of the host, where other CSI drivers often use 9808.
    healthPort: 9505
    resources:
      requests:
        cpu: 25m
        memory: 64Mi
    nodeSelector: {}
    affinity: {}
    tolerations:
      - operator: Exists
    podAnnotations: {}
  # The containers of the Kubernetes project beside the driver.
  sidecars:
    registry: registry.k8s.io/sig-storage
    verbosity: 2
    timeout: 60s
    resources:
      requests:
        cpu: 10m
        memory: 32Mi
      limits:
        memory: 256Mi
    provisioner:
      image: csi-provisioner:v6.3.0
    attacher:
      image: csi-attacher:v4.12.0
    resizer:
      image: csi-resizer:v2.2.0
    snapshotter:
      image: csi-snapshotter:v8.6.0
    snapshotMetadata:
      image: csi-snapshot-metadata:v1.1.0
    registrar:
      image: csi-node-driver-registrar:v2.17.0
    livenessprobe:
      image: livenessprobe:v2.19.0

# See docs/storage-class.md for the parameters. Besides them: annotations, mountOptions, reclaimPolicy (Delete unless said otherwise) and
# volumeBindingMode (WaitForFirstConsumer).
storageClasses:
  # As many copies as the pool gives (pool.replicas), unless `replicas` says otherwise.
  - name: ashlar
    default: false
    parameters:
      pool: main
      csi.storage.k8s.io/fstype: ext4
  # For what replicates by itself, as many databases do: no copy, so a lost disk is lost data.
  - name: ashlar-single
    parameters:
      pool: main
      replicas: "1"
      csi.storage.k8s.io/fstype: ext4
  # Scratch space, as of generic ephemeral volumes: one copy, on the node of the pod, which it follows.
  - name: ashlar-scratch
    parameters:
      pool: main
      replicas: "1"
      placement: local
      csi.storage.k8s.io/fstype: ext4
  # Encrypted on the nodes, with keys from a secret that must exist (docs/encryption.md). Its namespace is the release's, unless named.
  # - name: ashlar-encrypted
  #   parameters: { pool: main }
  #   encryption: { secretName: ashlar-encryption, secretNamespace: ashlar-system, discard: false }
  # File systems on several nodes (csi.shares) need `shareSecret: ashlar-encryption` in the parameters, too: a secret in the release's namespace.

# Where nodes have keys of encrypted volumes wrapped, if the secrets say so.
encryption:
  vault:
    # With vaultRole in the secret: what the pods' tokens are made for, as Vault's Kubernetes method expects. Empty: no such tokens.
    audience: ""
    # Where they may go, as https://HOST:PORT, and who signed its certificate (PEM): secrets say that, too, and tenants may write theirs. Needed with
    # the audience.
    address: ""
    caCert: ""
    # Where the Kubernetes method is. In a namespace of Vault Enterprise or OpenBao: NAMESPACE/auth/kubernetes.
    authPath: auth/kubernetes
    # For networkPolicies: the port that nodes may reach. 0: none.
    port: 0

# Snapshots, and claims made from them. Needs the CRDs and the controller of external-snapshotter in the cluster.
snapshots:
  enabled: false
  className: ashlar
  default: false
  deletionPolicy: Delete
  # Several volumes at one point in time. Needs the CRDs of groupsnapshot.storage.k8s.io (v1: external-snapshotter 8.6) as well, and the
  # feature gate CSIVolumeGroupSnapshot of the snapshot controller.
  groups:
    enabled: false
    className: ashlar
    default: false

# `ashlar backup` and `ashlar snapshot revert` in metadata pods, and schedules with --backup-to, which the metadata leader runs.
backups:
  # They need io_uring, which container runtimes forbid by default: metadata pods then run without the runtime's filter (seccomp).
  enabled: false
  # A secret with AWS_ENDPOINT_URL, AWS_REGION, AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, for S3, and the repository's key. Each is
  # also a file in /etc/ashlar/backup, for --key-file. docs/backup.md has an example. Certificates of authorities there (ca.crt, in PEM) may sign for
  # the S3 server, beside the public ones.
  secretName: ""

# Tells backup programs in the cluster which blocks of a snapshot have data, and which changed between two, by the
# sidecar of external-snapshot-metadata. Needs snapshots.enabled, and the CRD SnapshotMetadataService (v1beta1).
snapshotMetadata:
  enabled: false
  # A secret of type kubernetes.io/tls in the release's namespace, for the name FULLNAME-snapshot-metadata.NAMESPACE.
  tlsSecretName: ""
  # Who signed it: certificates in PEM, which the programs are told.
  caCert: ""
  # What the programs' tokens are made for; the driver's name if empty.
  audience: ""
  # Of the service.
  port: 6443

# Checks by `ashlar` before Helm acts.
upgrade:
  # Refuse while a volume is degraded or waits for replicas.
  check: true
  # Upgrade all the same.
  force: false
uninstall:
  # Refuse while volumes exist.
  check: true
  # Uninstall all the same (takes effect with the upgrade that sets it).
  force: false
# The Jobs that check, and that make the pool.
hooks:
  resources:
    requests:
      cpu: 10m
      memory: 32Mi
    limits:
      memory: 128Mi
  nodeSelector: {}
  tolerations: []

# Annotations of each component's ServiceAccount, for example for a cloud's workload identity.
serviceAccounts:
  metadata: { annotations: {} }
  storage: { annotations: {} }
  nbdClient: { annotations: {} }
  csiNode: { annotations: {} }
  csiController: { annotations: {} }
  hooks: { annotations: {} }

# SELinux context of the unprivileged containers that use host paths: the CSI node sidecars, and metadata with
# persistence.type hostPath. Nodes without SELinux ignore it. null: the runtime's default.
seLinuxOptions:
  type: spc_t
  level: s0

priorityClasses:
  # Make NAME-controller, and NAME-node if no class is named for node; classes that are named are used instead.
  create: true
  # Of metadata, and of what runs on every node and has all other pods' I/O in its hands. Pods of this class are never evicted by kubelet, it takes
  # them also while the node's disk or memory is full, and ends them last when the node shuts down.
  node: system-node-critical
  # Of the CSI controller and of the servers of shared file systems. Those need nbd-client until they have ended: with a class of system-... they end together.
  controller: ""

networkPolicies:
  enabled: false
  # Addresses of the nodes: storage-daemon and nbd-client use the host's network. Cilium takes no node for one of these unless its own value
  # policyCIDRMatchMode is nodes: without it all of them would be cut off from the metadata.
  nodeCIDRs: []
  # Ports of the DNS pods and of the API server's endpoints, not of their Services. OpenShift's DNS uses 5353; the API
  # server of MicroK8s uses 16443.
  dnsPorts: [53]
  apiServerPorts: [443, 6443]
  # Who may read metrics: peers of a NetworkPolicy.
  metricsFrom:
    - namespaceSelector:
        matchLabels:
          kubernetes.io/metadata.name: monitoring

metrics:
  # Prometheus text at /metrics, and /healthz and /readyz, of every daemon.
  enabled: true
  ports:
    metadata: 9500
    storage: 9501
    nbdClient: 9502
    # During an upgrade two nbd-clients run on a node; they take these in turns, so one of them is always down.
    nbdClientNext: 9504
    csi: 9503
  # For the Prometheus operator.
  serviceMonitor:
    enabled: false
    interval: 30s
    labels: {}
  prometheusRule:
    enabled: false
    labels: {}
    # Seconds a write or read may take (99 of 100) before an alert.
    latencySeconds: 0.5
    # Share of a disk that may be used before an alert.
    diskUsedRatio: 0.85
    # Where your people read docs/runbooks; alerts link to its pages.
    runbookUrl: docs/runbooks
  # A ConfigMap with four dashboards (all, overview for executives, on call, debugging) that Grafana's sidecar finds by its label.
  dashboard:
    enabled: false
    labels:
      grafana_dashboard: "1"
