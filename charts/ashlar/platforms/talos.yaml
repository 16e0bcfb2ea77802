# Values for Talos Linux. Untested. See docs/install/platforms.md.
nbdClient:
  # Pods cannot load modules. The machine configuration loads nbd.
  modulesDirectory: ""
