#!/bin/sh
# shellcheck disable=SC2086 # lists of package names are split on purpose
# Installs the Debian packages that the tests and the demonstration use. Quick when they are present.
# Without arguments it also fetches Linux 6.12 for the node tests (install-kernel.sh), and Playwright.
# Usage: .ci/install-tools.sh [demo|test|images|kubernetes|lint]
#   demo: only what `make bench` needs; test: what `make test` needs; images: only what `.ci/images.sh` needs
#   kubernetes: what `make kubernetes` and `make conformance` need; lint: what `make check` needs
#        .ci/install-tools.sh extract DIRECTORY PACKAGE...
#   extract: puts the files of packages into the directory, for their programs: nothing is installed, and no service started
#        .ci/install-tools.sh install PACKAGE...
set -eu

demo="fio libnbd-bin qemu-utils"
test="$demo python3-libnbd e2fsprogs xfsprogs cryptsetup-bin openssl ca-certificates curl unzip zstd rsync"
lint=shellcheck
images="buildah debootstrap binutils"
kubernetes="$images user-mode-linux busybox kmod iproute2 iptables nftables e2fsprogs openssl procps python3-yaml"
kubernetes="$kubernetes crun containernetworking-plugins dropbear-bin openssh-client systemd dbus postgresql-15"
kubernetes="$kubernetes nfs-common nfs-ganesha nfs-ganesha-vfs curl zstd xz-utils bzip2 jq"
all="$test $images $lint dpkg-dev g++ tini strace nbd-client btrfs-progs user-mode-linux qemu-system-x86 busybox kmod iproute2 iptables nftables util-linux nfs-common nfs-kernel-server nfs-ganesha nfs-ganesha-vfs postgresql postgresql-contrib python3-yaml udev lvm2 fdisk chromium bzip2"

skipped() {
    echo "SKIPPED $1" >&2
    [ "${CI:-}" != true ]
    exit
}

extracted=
case "${1:-all}" in
demo) packages=$demo ;;
test) packages=$test ;;
images) packages=$images ;;
kubernetes) packages=$kubernetes ;;
lint) packages=$lint ;;
all) packages=$all ;;
install)
    shift
    packages=$*
    ;;
extract)
    extracted=${2:?directory}
    shift 2
    packages=$*
    ;;
*) echo "usage: $0 [demo|test|images|kubernetes|lint|install PACKAGE...|extract DIRECTORY PACKAGE...]" >&2; exit 2 ;;
esac

is_present() {
    if [ -n "$extracted" ]; then
        # Programs are extracted before documents.
        [ -d "$extracted/usr/share/doc/$1" ]
    else
        [ "$(dpkg-query -W -f '${Status}' "$1" 2>/dev/null)" = "install ok installed" ]
    fi
}

missing=
for package in $packages; do
    is_present "$package" || missing="$missing $package"
done
# The kernel is no installed package, and needs some of them.
finish() {
    [ "$packages" = "$all" ] || exit 0
    "$(dirname "$0")/install-dev-tools.sh" browser >/dev/null
    exec "$(dirname "$0")/install-kernel.sh"
}
[ -n "$missing" ] || finish

command -v apt-get >/dev/null || skipped "installing$missing: this is no Debian; install them by hand"
root=
[ "$(id -u)" -eq 0 ] || root="sudo -n"
export DEBIAN_FRONTEND=noninteractive

if [ -n "$extracted" ]; then
    echo "extracting$missing"
    fetched=$(mktemp -d)
    trap 'rm -rf "$fetched"' EXIT
    fetch() {
        (cd "$fetched" && apt-get download -qq $missing)
    }
    # Lists of packages that are not there, or name a version that is gone, are made anew.
    fetch || { $root apt-get update -qq && fetch; } || skipped "extracting$missing: they could not be downloaded"
    mkdir -p "$extracted"
    for package in "$fetched"/*.deb; do dpkg-deb --extract "$package" "$extracted"; done
    exit
fi

$root true 2>/dev/null || skipped "installing$missing: not root (run: sudo $0 install$missing)"
echo "installing$missing"
# One by one if they do not come together: one package that a release lacks must not cost the others.
$root apt-get update -qq || true
if ! $root apt-get install -y -qq --no-install-recommends $missing >/dev/null; then
    failed=
    for package in $missing; do
        $root apt-get install -y -qq --no-install-recommends "$package" >/dev/null || failed="$failed $package"
    done
    [ -z "$failed" ] || skipped "installing$failed: apt-get could not"
fi
finish
