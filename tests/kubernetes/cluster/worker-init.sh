#!/bin/sh
# PID 1 of a worker. TOOLS, DIRECTORY and NUMBER come from the kernel command line.
set -eu
export PATH=/usr/sbin:/usr/bin
mount -t proc proc /proc
mount -t sysfs sys /sys
mount -t cgroup2 cgroup /sys/fs/cgroup
mountpoint -q /dev || mount -t devtmpfs dev /dev
mkdir -p /dev/pts /dev/shm
mount -t devpts devpts /dev/pts
mount -t tmpfs shm /dev/shm
ln -s /proc/self/fd /dev/fd
insmod "/usr/lib/uml/modules/$(uname -r)/kernel/fs/overlayfs/overlay.ko"
# The host's page cache survives the guest's power cuts, so barriers would only cost time.
mount -o nobarrier,noatime /dev/ubda "$DIRECTORY/node-$NUMBER"
ip link set vec0 address "02:00:00:4d:00:1$NUMBER" name eth0
exec sh "$(dirname "$0")/node.sh" "$TOOLS" "$DIRECTORY" "$NUMBER" worker
