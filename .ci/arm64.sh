#!/bin/sh
# Tests the arm64 files of a release under QEMU's system emulation, with Debian's kernel. Needs root on amd64.
# The amd64 package writes a volume and is killed. The arm64 package recovers those disks, checks the volume through a
# kernel NBD device, and overwrites a part. The amd64 package then checks that. tests/arm64/steps.sh has these steps.
# Usage: .ci/arm64.sh RELEASE_DIRECTORY
set -eu
release=$(realpath "${1:?usage: arm64.sh RELEASE_DIRECTORY}")
cd "$(dirname "$0")/.."
. packaging/common.sh
CI=true .ci/install-tools.sh install qemu-system-arm libnbd-bin e2fsprogs kmod cpio skopeo iproute2
steps=$PWD/tests/arm64/steps.sh
work=$target/arm64
rm -rf "$work"
mkdir -p "$work/apt/partial" "$work/debian" "$work/root" "$work/initramfs/modules"
cd "$work"

# An apt with lists of its own, so that this machine's stays as it is.
apt() {
    command=$1
    shift
    "$command" -qq -o APT::Architecture=arm64 -o APT::Architectures=arm64 -o Dir::State::Lists="$work/apt" \
        -o Dir::State::status=/dev/null -o Dir::Cache="$work/apt" -o APT::Sandbox::User=root "$@"
}
apt apt-get update
kernel=$(apt apt-cache show --no-all-versions linux-image-cloud-arm64 | sed -n 's/^Depends: \([^ ]*\).*/\1/p')
apt apt-get download "$kernel" busybox-static
for package in ./*.deb; do dpkg-deb --extract "$package" debian; done
kernel=${kernel#linux-image-}

depmod -b debian "$kernel"
modprobe -d debian -S "$kernel" --show-depends -a virtio_pci virtio_blk crc32c_generic ext4 nbd |
    awk '$1 == "insmod" && !seen[$2]++ { print 10 + n++, $2 }' |
    while read -r number module; do cp "$module" "initramfs/modules/$number.ko"; done
cp debian/bin/busybox initramfs
cat >initramfs/init <<'END'
#!/busybox sh
/busybox mkdir -p /bin /dev /root && /busybox --install -s /bin
for module in /modules/*; do insmod "$module"; done
mount -t devtmpfs dev /dev && mount -t ext4 /dev/vda /root
mount -t devtmpfs dev /root/dev && mount -t proc proc /root/proc && mount -t sysfs sys /root/sys
ip link set lo up
PATH=/usr/sbin:/usr/bin /busybox chroot /root /bin/sh -c 'dpkg --install /ashlar.deb && sh /steps.sh overwrite' &&
    echo "the guest has passed"
sync
poweroff -f
END
chmod +x initramfs/init
(cd initramfs && find . | cpio --quiet -o -H newc) >initramfs.cpio

# The guest's root is the node image, in which it installs the package.
skopeo --override-arch arm64 copy --quiet "oci-archive:$release/ashlar-node-$version.oci.tar" dir:image
for layer in $(skopeo inspect --format '{{range .Layers}}{{.}} {{end}}' dir:image); do
    tar -C root -xf "image/${layer#sha256:}"
done
cp "$release/ashlar_${version}_arm64.deb" root/ashlar.deb
dpkg-deb --extract "$release/ashlar_${version}_amd64.deb" amd64
cp "$steps" root

# on_amd64 STEP: with the guest's paths, and a network and processes that end with the step.
on_amd64() {
    # shellcheck disable=SC2016 # for the inner shell
    PATH=$work/amd64/usr/bin:$PATH unshare --net --pid --fork --kill-child --mount-proc \
        sh -ec 'ip link set lo up; mount --bind root/mnt /mnt; sh "$0" "$1"' root/steps.sh "$1"
}
on_amd64 write
mkfs.ext4 -q -d root root.img 3G
timeout 1800 qemu-system-aarch64 -machine virt -cpu neoverse-n1 -accel tcg -smp 2 -m 2G -nic none -nographic -no-reboot \
    -kernel "debian/boot/vmlinuz-$kernel" -initrd initramfs.cpio -append 'console=ttyAMA0 quiet panic=-1' \
    -drive file=root.img,format=raw,if=virtio,cache=unsafe </dev/null | tee console.log
grep -q "the guest has passed" console.log || fail "the arm64 guest failed; its disk is $work/root.img"
rm -rf root/mnt
e2fsck -p root.img >/dev/null || [ $? = 1 ]
debugfs -R 'rdump /mnt root' root.img 2>/dev/null
on_amd64 check
rm -rf "$work"
echo "ok: arm64 serves the disks of amd64, and amd64 those of arm64"
