# Values for k3s. Untested. See docs/install/platforms.md.
metadata:
  persistence:
    # The default class of k3s. Naming it keeps the members there if Ashlar becomes the default.
    storageClassName: local-path
