#!/bin/sh
# Builds the binaries of an earlier release. Quick when they exist.
# Usage: .ci/build-old-release.sh DIRECTORY debug|release [RELEASE]
#   debug: unoptimized, for the upgrade tests
#   release: with its own profile, for benchmarks and the long upgrade test
#   RELEASE: 0.1, 0.2 or 0.3 (default: the previous release)
#   MORE_BINARIES names others than those of a cluster without Kubernetes, for a debug build.
set -eu
usage="usage: build-old-release.sh DIRECTORY debug|release [0.1|0.2|0.3]"
destination=$(realpath -m "${1:?$usage}")
profile=${2:?$usage}
cd "$(dirname "$0")/.."
. .ci/releases.sh
. .ci/build-env.sh
case ${3:-previous} in
0.1) commit=$release_0_1 ;;
0.2) commit=$release_0_2 ;;
0.3) commit=$release_0_3 ;;
previous) commit=$previous_release ;;
*) echo "$usage" >&2; exit 2 ;;
esac
binaries="ashlar metadata-raft nbd-client storage-daemon ${MORE_BINARIES:-}"

[ "$(cat "$destination/.stamp" 2>/dev/null)" != "$commit-$profile" ] || exit 0
source=$(mktemp -d)
trap 'rm -rf "$source"' EXIT
extract_release "$commit" "$source"
target=$source/target
case $profile in
debug)
    # Only the previous release has nearly the same third-party crates.
    if [ "$commit" = "$previous_release" ]; then
        target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
    else
        export RUSTC_WRAPPER="$PWD/.ci/unoptimized-rustc.sh"
    fi
    # shellcheck disable=SC2086 # a list of names
    build_unoptimized "$source" "$target" $binaries
    ;;
release)
    cargo build --release --locked --manifest-path "$source/Cargo.toml" --target-dir "$target" \
        -p ashlar-cli -p metadata-raft -p nbd-client -p storage-daemon
    ;;
*) echo "$usage" >&2; exit 2 ;;
esac
mkdir -p "$destination"
for name in $binaries; do
    # A move, because these must not stay in this tree's own output directory.
    mv "$target/$profile/$name" "$destination"
    if "$destination/$name" --version | grep -qwF "$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml)"; then
        echo "cannot build the earlier release: another build replaced $name; try again" >&2
        exit 1
    fi
done
echo "$commit-$profile" >"$destination/.stamp"
