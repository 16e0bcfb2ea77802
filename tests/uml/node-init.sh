#!/bin/sh
# PID 1 of a test node, whose root is the host's, read-only, under a tmpfs overlay. User-mode Linux starts here.
# QEMU starts in qemu-init.sh, which mounts the root and sets STAGE2 and MODULES (the directory of module trees).
# From the kernel command line: SCRIPT (this file), NODE (host name), IP, MAC, SHARE (host directory shared
# with the test). Commands come as files $SHARE/N.cmd (a shell script); N.out and N.rc answer.
export PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin HOME=/root
if [ -z "$STAGE2" ]; then
  mount() { busybox mount "$@"; } # not setuid: works where the host's files show as owned by nobody
  mount -t proc proc /proc
  modules=/usr/lib/uml/modules/$(uname -r)
  insmod "$modules/kernel/fs/overlayfs/overlay.ko"
  mount -t tmpfs -o mode=755 over /mnt
  mkdir /mnt/upper /mnt/work /mnt/root
  mount -t overlay overlay -o lowerdir=/,upperdir=/mnt/upper,workdir=/mnt/work /mnt/root
  busybox umount /proc
  cd /mnt/root && mkdir -p mnt/old && pivot_root . mnt/old
  STAGE2=1 exec chroot . /bin/bash "$SCRIPT" </dev/console >/dev/console 2>&1
fi
mount -t proc proc /proc
mount -t sysfs sys /sys
mount -t devtmpfs dev /dev
mkdir -p /dev/pts /dev/shm
mount -t devpts devpts /dev/pts
mount -t tmpfs shm /dev/shm
mount -t tmpfs run /run
mount -t tmpfs -o mode=1777 tmp /tmp
mkdir -p /share /lib/modules
[ -e "/lib/modules/$(uname -r)" ] || ln -s "${MODULES:-/usr/lib/uml/modules}/$(uname -r)" /lib/modules/
if [ -n "$MODULES" ]; then
  mount -t 9p -o trans=virtio,version=9p2000.L,msize=512000 share /share
  # The share has no page cache, so each start of a program would read it again.
  find /share -maxdepth 1 -type f -executable -printf '%f\n' | while read -r program; do
    cp "/share/$program" /run/ && mount --bind "/run/$program" "/share/$program"
  done
  modprobe virtio_net
  ip link set eth0 name vec0
else
  mount -t hostfs none -o "$SHARE" /share
fi
hostname "$NODE"
ip link set lo up
ip link set vec0 address "$MAC"
ip addr add "$IP" dev vec0
ip link set vec0 up
# Nobody writes into it: waiting for that costs no process, as `sleep` would each time, and these are dear here.
mkfifo /run/nothing
exec 3<>/run/nothing
touch /share/ready
n=1
while true; do
  if [ -e "/share/$n.cmd" ]; then
    bash "/share/$n.cmd" >"/share/$n.out" 2>&1 </dev/null 3>&-
    echo $? >"/share/$n.rc.tmp"
    mv "/share/$n.rc.tmp" "/share/$n.rc"
    n=$((n + 1))
  else
    read -r -t 0.04 -u 3
  fi
done
