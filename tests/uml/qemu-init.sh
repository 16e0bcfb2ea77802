#!/bin/busybox sh
# shellcheck shell=sh
# The initramfs init of a test node under QEMU. Mounts the host's root over 9p, read-only under a tmpfs overlay, and
# continues in SCRIPT (node-init.sh). `.ci/install-kernel.sh` packs it.
set -e
for module in /modules/*; do busybox insmod "$module"; done
busybox mkdir /host /over /new
busybox mount -t 9p -o ro,trans=virtio,version=9p2000.L,msize=512000,cache=loose root /host
busybox mount -t tmpfs -o mode=755 over /over
busybox mkdir /over/upper /over/work
busybox mount -t overlay -o lowerdir=/host,upperdir=/over/upper,workdir=/over/work overlay /new
STAGE2=1 exec busybox switch_root /new /bin/bash "$SCRIPT"
