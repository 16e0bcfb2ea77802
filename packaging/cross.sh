#!/bin/sh
# Prepares this machine to build and run binaries of an architecture, and prints the variables for that.
# Usage: eval "$(packaging/cross.sh amd64|arm64)"
# For another architecture than its own it needs root, and registers QEMU with binfmt_misc.
set -eu
cd "$(dirname "$0")/.."
case ${1:-} in
amd64) cpu=x86_64 ;;
arm64) cpu=aarch64 ;;
*) echo "unknown architecture '${1:-}': use amd64 or arm64" >&2; echo false; exit 2 ;;
esac
# `eval` ignores the exit status, but not this.
trap '[ $? = 0 ] || echo false' EXIT
binaries=${CARGO_TARGET_DIR:-target}
if [ "$1" = "$(dpkg --print-architecture)" ]; then
    echo "export ARCHITECTURE=$1 STRIP=strip BINARIES='$binaries/release'; unset CARGO_BUILD_TARGET QEMU_LD_PREFIX"
    exit
fi

gnu=$cpu-linux-gnu
rust=$cpu-unknown-linux-gnu
{
    CI=true .ci/install-tools.sh install "gcc-$(echo $gnu | tr _ -)" "libc6-dev-$1-cross" qemu-user-static
    [ -d "$(rustc --print target-libdir --target $rust)" ] || rustup target add $rust
    # Package scripts and the binaries themselves run while images and man pages are built.
    formats=/proc/sys/fs/binfmt_misc
    [ -e $formats/register ] || mount -t binfmt_misc binfmt_misc $formats
    [ -e $formats/qemu-$cpu ] || cat /usr/lib/binfmt.d/qemu-$cpu.conf >$formats/register
} >&2
echo "export ARCHITECTURE=$1 STRIP=$gnu-strip BINARIES='$binaries/$rust/release' QEMU_LD_PREFIX=/usr/$gnu"
echo "export CARGO_BUILD_TARGET=$rust CARGO_TARGET_$(echo $rust | tr a-z- A-Z_)_LINKER=$gnu-gcc"
