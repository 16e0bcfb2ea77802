#!/bin/sh
# Fails with a remedy if this machine cannot build Ashlar or hold its disks. It runs before the compiler.
# Usage: .ci/check-machine.sh BUILD_GIB DISK_DIRECTORY DISK_GIB
set -eu
cd "$(dirname "$0")/.."
build_gib=$1 disks=$2 disk_gib=$3
target=${CARGO_TARGET_DIR:-target}

fail() {
    echo "This machine is not ready: $1." >&2
    exit 1
}
need_space() {
    free=$(df --output=avail --block-size=1M "$1" | tail -n 1)
    [ "$free" -ge $(($2 * 1024)) ] || fail "$1 needs $2 GiB of free space, and has $((free)) MiB; $elsewhere"
}
elsewhere="CARGO_TARGET_DIR moves the build and the demo, and TMPDIR the test disks"

[ "$(uname -s)" = Linux ] || fail "Ashlar needs Linux; use a container or a virtual machine"
wanted=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
found=$(rustc --version 2>/dev/null | cut -d ' ' -f 2)
printf '%s\n' "$wanted" "${found:-0}" | sort --check=quiet --version-sort ||
    fail "Rust $wanted or newer is needed, but ${found:-none} is installed; see https://rustup.rs"
command -v cc >/dev/null || fail "there is no C compiler; install gcc"
mkdir -p "$target" "$disks" || fail "a directory cannot be created; $elsewhere"

[ ! -e "$target/debug/ashlar" ] || build_gib=1
need_space "$target" "$build_gib"
[ "$(stat -Lc %d "$target")" != "$(stat -Lc %d "$disks")" ] || disk_gib=$((disk_gib + build_gib))
need_space "$disks" "$disk_gib"

probe=$(mktemp -p "$disks")
trap 'rm -f "$probe"' EXIT
{ dd if=/dev/zero of="$probe" bs=4096 count=1 oflag=direct && fallocate --length 8192 "$probe"; } 2>/dev/null ||
    fail "the file system of $disks lacks O_DIRECT or fallocate; $elsewhere"
