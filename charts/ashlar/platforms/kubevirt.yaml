# Values for KubeVirt. Untested. See docs/install/platforms.md.
# Helm replaces a list as a whole, so this one repeats the chart's classes.
storageClasses:
  - name: ashlar
    parameters:
      pool: main
      csi.storage.k8s.io/fstype: ext4
  - name: ashlar-single
    parameters:
      pool: main
      replicas: "1"
      csi.storage.k8s.io/fstype: ext4
  - name: ashlar-scratch
    parameters:
      pool: main
      replicas: "1"
      placement: local
      csi.storage.k8s.io/fstype: ext4
  # Disks of virtual machines.
  - name: ashlar-vm
    annotations:
      storageclass.kubevirt.io/is-default-virt-class: "true"
    parameters:
      pool: main
