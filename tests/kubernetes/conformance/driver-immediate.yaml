# The driver for the topology cases (see driver.yaml), and for cases that create claims without
# pods, which need a class with immediate binding.
StorageClass: { FromName: true }
VolumeAttributesClass: { FromExistingClassName: silver }
DriverInfo:
  Name: csi.ashlar.io
  SupportedSizeRange: { Min: 320Mi, Max: 1Ti }
  Capabilities: { block: true, persistence: true, topology: true }
  TopologyKeys: [topology.csi.ashlar.io/node]
  VolumeModifyStressTestOptions: { NumPods: 3 }
  PerformanceTestOptions:
    ProvisioningOptions:
      VolumeSize: 320Mi
      Count: 10
      # Five minutes, in nanoseconds. These only catch a hang: `make bench-csi` measures speed.
      ExpectedMetrics: { AvgLatency: 300000000000, Throughput: 0.01 }
