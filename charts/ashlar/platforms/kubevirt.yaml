# Values for KubeVirt. Untested. See docs/install/platforms.md.
storageClasses:
  - name: ashlar
    parameters:
      pool: main
      csi.storage.k8s.io/fstype: ext4
  # Disks of virtual machines.
  - name: ashlar-vm
    annotations:
      storageclass.kubevirt.io/is-default-virt-class: "true"
    parameters:
      pool: main
