#!/bin/sh
# Fetches Debian's Linux 6.12 for the node tests, which boot it under QEMU. The package is extracted, not installed.
# Writes vmlinuz, initramfs and lib/modules to ASHLAR_KERNEL_DIR (default: target/kernel). Quick when they are present.
set -eu
PATH=$PATH:/usr/sbin:/sbin
root=$(cd "$(dirname "$0")/.." && pwd)
directory=${ASHLAR_KERNEL_DIR:-${CARGO_TARGET_DIR:-$root/target}/kernel}
init=$root/tests/uml/qemu-init.sh

skipped() {
    echo "SKIPPED fetching Linux 6.12: $1" >&2
    [ "${CI:-}" != true ]
    exit
}

# The newest 6.12 image: Debian 12 has a metapackage for the series, and in Debian 13 it is the default kernel.
package() {
    for meta in linux-image-6.12-amd64 linux-image-amd64; do
        apt-cache depends "$meta" 2>/dev/null || true
    done | sed -n 's/^ *Depends: \(linux-image-6\.12\..*\)/\1/p' | head -n 1
}

fetch() {
    name=$(package)
    if [ -z "$name" ]; then
        apt-get update -qq || true
        name=$(package)
    fi
    [ -n "$name" ] || skipped "apt knows no such kernel"
    CI=true "$root/.ci/install-tools.sh" extract "$work/package" "$name" || skipped "cannot download $name"
    modules=$work/package/lib/modules
    [ -d "$modules" ] || modules=$work/package/usr/lib/modules
    release=$(ls "$modules")
    # Drivers for hardware only slow depmod down.
    rm -rf "$modules/$release/kernel/sound"
    find "$modules/$release/kernel/drivers" "$modules/$release/kernel/drivers/net" -mindepth 1 -maxdepth 1 -type d \
        ! -name block ! -name md ! -name net ! -name virtio -prune -exec rm -rf {} +
    rm -rf "${directory:?}/lib"
    mkdir "$directory/lib"
    mv "$modules" "$directory/lib/modules"
    depmod -b "$directory" "$release"
    mv "$work/package/boot/vmlinuz-$release" "$directory/vmlinuz"
}

# Busybox with its libraries, the modules for the root file system in load order, and the init script.
pack() {
    tree=$work/initramfs
    mkdir -p "$tree/bin" "$tree/modules"
    busybox=$(command -v busybox)
    cp "$busybox" "$tree/bin/busybox"
    ldd "$busybox" | grep -o '/[^ ]*' | xargs -r cp -L --parents -t "$tree"
    install -m 755 "$init" "$tree/init"
    modprobe -d "$directory" -S "$(ls "$directory/lib/modules")" --show-depends -a 9pnet_virtio 9p overlay |
        awk '$1 == "insmod" && !seen[$2]++ { print 10 + n++, $2 }' |
        while read -r number module; do busybox xzcat "$module" >"$tree/modules/$number.ko"; done
    (cd "$tree" && find . | busybox cpio -o -H newc 2>/dev/null) >"$work/packed"
    mv "$work/packed" "$directory/initramfs"
    cp "$init" "$directory/init"
}

if [ -e "$directory/vmlinuz" ] && cmp -s "$init" "$directory/init"; then exit 0; fi
[ "$(uname -m)" = x86_64 ] || skipped "the guest runs this machine's programs, which must be for x86-64"
for program in apt-cache busybox depmod; do
    command -v "$program" >/dev/null || skipped "$program is not installed"
done
mkdir -p "$directory"
directory=$(cd "$directory" && pwd)
work=$(mktemp -d "$directory/work.XXXXXX")
trap 'rm -rf "$work"' EXIT
[ -e "$directory/vmlinuz" ] || fetch
pack
