# The chart's values in the test cluster. Only workers have kernel NBD. The other nodes are tainted
# to keep workloads off them, and run the metadata members and the controllers.
metadata:
  persistence:
    type: hostPath
    hostPath: { nodes: [node-1, node-2, node-3] }
  tolerations: &tolerations [{ key: test.ashlar.io/kind, operator: Exists }]
storage:
  disks: [/var/lib/disks/*]
  extraHostPaths: [/var/lib/disks]
  # A worker has one CPU, on which an upgrade must fit a second nbd-client pod.
  resources: { requests: { cpu: 400m } }
  tolerations: *tolerations
nbdClient:
  nodeSelector: { test.ashlar.io/kind: worker }
hooks: &control
  nodeSelector: { test.ashlar.io/kind: control }
  tolerations: *tolerations
csi:
  controller: *control
