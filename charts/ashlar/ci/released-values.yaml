# The defaults of release 0.4.0. `helm upgrade --reuse-values` renders this chart with them in place of its own.
fullnameOverride: ''
ioBackend: auto
logLevel: info
logFormat: text
traces: {endpoint: '', share: 1}
ipFamily: IPv4
image:
  registry: ghcr.io/ashlar-storage
  pullPolicy: IfNotPresent
  pullSecrets: []
  daemons: {repository: ashlar, tag: '', digest: ''}
  node: {repository: ashlar-node, tag: '', digest: ''}
certificates:
  enabled: true
  source: helm
  validityDays: 3650
  certManager:
    issuerRef: {name: '', kind: Issuer, group: cert-manager.io}
    duration: 2160h
    renewBefore: 720h
  existingSecrets: {metadata: '', node: '', client: '', controller: '', admin: '', backup: '', mirror: ''}
  perNode: {enabled: auto, validityHours: 168, directory: /var/lib/ashlar/tls, caSecretName: ''}
  hostDirectory: ''
operator:
  drainGuard: true
  refuseUnguardedCordon: true
  resources:
    requests: {cpu: 10m, memory: 64Mi}
  nodeSelector: {}
  affinity: {}
  tolerations: []
  podAnnotations: {}
metadata:
  members: 3
  initialMembers: 3
  newIds: {}
  replaceAfterSeconds: 600
  localAfterSeconds: 600
  scrubIntervalSeconds: 604800
  ticketLifetimeSeconds: 86400
  ticketKeyRotationSeconds: 2592000
  recover: false
  backups: {enabled: true, intervalSeconds: 3600, keep: 24}
  port: 7101
  dashboard: {enabled: false, port: 7180, tokenSecretName: ''}
  persistence:
    type: pvc
    size: 4Gi
    storageClassName: ''
    hostPath:
      path: /var/lib/ashlar/metadata
      nodes: []
  resources:
    requests: {cpu: 100m, memory: 128Mi}
    limits: {memory: 1Gi}
  nodeSelector: {}
  affinity: {}
  tolerations: []
  podAnnotations: {}
storage:
  adminPort: 7201
  dataPort: 7301
  network: ''
  dataTls: false
  dataDir: /var/lib/ashlar/daemon
  cacheMiBPerDisk: auto
  ioThreads: auto
  rebuildBandwidth: '0'
  resyncWaitSeconds: 600
  updateStrategy: ''
  disks: []
  exclude: []
  hostDisk: {enabled: auto, directory: '', maxSize: 100Gi, keepFreePercent: 25}
  extraHostPaths: []
  groups:
  - name: default
    nodeSelector: {ashlar.io/storage: 'true'}
    labels: {}
    tolerations: []
    resources: {}
  sizing: {disks: 1, stored: 1Ti, nodeMemory: 32Gi}
  resources:
    requests: {cpu: 500m, memory: auto}
  tolerations: []
  nodeAffinity: {}
  podAnnotations: {karpenter.sh/do-not-disrupt: 'true'}
pool: {create: true, name: main, replicas: auto, failureDomain: node, spreadZones: auto}
nbdClient:
  stateDir: /var/lib/ashlar/nbd
  runDir: /run/ashlar
  modulesDirectory: /lib/modules
  threads: auto
  ioThreads: auto
  resources:
    requests: {cpu: 250m, memory: 256Mi}
  nodeSelector: {}
  affinity: {}
  tolerations:
  - {operator: Exists}
  podAnnotations: {}
csi:
  driverName: csi.ashlar.io
  kubeletDir: /var/lib/kubelet
  maxVolumesPerNode: 128
  storageCapacity: true
  preventPodSchedulingIfMissing: false
  nodeAllocatableUpdatePeriodSeconds: 60
  podFailover: {enabled: auto}
  trim: {enabled: auto, intervalSeconds: 86400}
  shares:
    enabled: true
    graceSeconds: 60
    resources:
      requests: {cpu: 50m, memory: 64Mi}
      limits: {memory: 512Mi}
  controller:
    replicas: 2
    resources:
      requests: {cpu: 50m, memory: 64Mi}
      limits: {memory: 512Mi}
    nodeSelector: {}
    affinity: {}
    tolerations: []
    podAnnotations: {}
  node:
    healthPort: 9505
    resources:
      requests: {cpu: 25m, memory: 64Mi}
    nodeSelector: {}
    affinity: {}
    tolerations:
    - {operator: Exists}
    podAnnotations: {}
  sidecars:
    registry: registry.k8s.io/sig-storage
    verbosity: 2
    timeout: 60s
    resources:
      requests: {cpu: 10m, memory: 32Mi}
      limits: {memory: 256Mi}
    provisioner: {image: 'csi-provisioner:v6.3.0'}
    attacher: {image: 'csi-attacher:v4.12.0'}
    resizer: {image: 'csi-resizer:v2.2.0'}
    snapshotter: {image: 'csi-snapshotter:v8.6.0'}
    snapshotMetadata: {image: 'csi-snapshot-metadata:v1.1.0'}
    registrar: {image: 'csi-node-driver-registrar:v2.17.0'}
    livenessprobe: {image: 'livenessprobe:v2.19.0'}
defaultStorageClass: ''
storageClasses:
- name: ashlar
  default: false
  parameters: {pool: main, csi.storage.k8s.io/fstype: ext4}
- name: ashlar-single
  parameters: {pool: main, replicas: '1', csi.storage.k8s.io/fstype: ext4}
- name: ashlar-scratch
  parameters: {pool: main, replicas: '1', placement: local, csi.storage.k8s.io/fstype: ext4}
encryption:
  vault: {audience: '', address: '', caCert: '', authPath: auth/kubernetes, port: 0}
snapshots:
  enabled: false
  className: ashlar
  default: false
  deletionPolicy: Delete
  groups: {enabled: false, className: ashlar, default: false}
backups:
  enabled: false
  secretName: ''
  repository: ''
  repositoryKey: ''
  nfs: {server: '', path: ''}
  claimName: ''
  storeOptions: {}
  verifyPeriod: ''
  snapshotClass: {name: ashlar-backup, deletionPolicy: Retain}
  replicas: 1
  concurrency: 2
  toolbox: {enabled: true}
  resources: {}
  nodeSelector: {}
  affinity: {}
  tolerations: []
  podAnnotations: {}
mirroring:
  enabled: false
  peer: ''
  linkSecretName: ''
  pool: ''
  concurrency: 4
  service:
    type: LoadBalancer
    port: 7430
    annotations: {}
  resources:
    requests: {cpu: 100m, memory: 256Mi}
    limits: {memory: 1Gi}
  nodeSelector: {}
  affinity: {}
  tolerations: []
  podAnnotations: {}
csiAddons: {enabled: false, image: 'quay.io/csiaddons/k8s-sidecar:v0.13.0', port: 9507}
snapshotMetadata: {enabled: false, tlsSecretName: '', caCert: '', audience: '', port: 6443}
upgrade: {check: true, force: false}
uninstall: {check: true, force: false}
hooks:
  resources:
    requests: {cpu: 10m, memory: 32Mi}
    limits: {memory: 128Mi}
  nodeSelector: {}
  tolerations: []
serviceAccounts:
  metadata:
    annotations: {}
  storage:
    annotations: {}
  nbdClient:
    annotations: {}
  csiNode:
    annotations: {}
  csiController:
    annotations: {}
  operator:
    annotations: {}
  hooks:
    annotations: {}
  backup:
    create: false
    annotations: {}
openshift: {enabled: false}
seLinuxOptions: {type: spc_t, level: s0}
priorityClasses: {create: true, node: system-node-critical, controller: ''}
networkPolicies:
  enabled: false
  nodeCIDRs: []
  dnsPorts: [53]
  apiServerPorts: [443, 6443]
  metricsFrom:
  - namespaceSelector:
      matchLabels: {kubernetes.io/metadata.name: monitoring}
metrics:
  enabled: true
  ports: {metadata: 9500, storage: 9501, nbdClient: 9502, nbdClientNext: 9504, csi: 9503}
  serviceMonitor:
    enabled: false
    interval: 30s
    labels: {}
  prometheusRule:
    enabled: false
    labels: {}
    latencySeconds: 0.5
    diskUsedRatio: 0.85
    runbookUrl: docs/runbooks
  dashboard:
    enabled: false
    labels: {grafana_dashboard: '1'}
