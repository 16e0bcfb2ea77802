#!/bin/sh
# Runs on a control node without pods, and gives it the /dev and /sys of a kind node.
set -eu
mkdir /run/dev /run/sys
mount -t tmpfs -o mode=755 dev /run/dev
cd /dev
cp -a null zero full random urandom tty ptmx kmsg /run/dev
ln -s /proc/self/fd /run/dev/fd
mount --bind /run/dev /dev
mount --mkdir -t devpts devpts /dev/pts
mount --mkdir -t tmpfs shm /dev/shm
# The first sysfs of the node's network namespace makes those of its pods read-only too.
mount -t sysfs -o ro sysfs /run/sys
mount -o remount,bind,ro /sys
