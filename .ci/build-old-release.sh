#!/bin/sh
# Builds the binaries of an earlier release. Quick when they exist.
# Usage: .ci/build-old-release.sh DIRECTORY [debug|release [COMMIT]]
#   debug: the first release, unoptimized, for the upgrade test
#   release: the previous release or COMMIT, with its own profile, for benchmarks and the upgrade test
set -eu
destination=$(realpath -m "${1:?usage: build-old-release.sh DIRECTORY [debug|release [COMMIT]]}")
cd "$(dirname "$0")/.."
profile=${2:-debug}
case $profile in
debug)
    commit=e1278642
    stamp=$commit
    export RUSTC_WRAPPER="$PWD/.ci/unoptimized-rustc.sh"
    set --
    ;;
release)
    commit=${3:-6a73cdcb}
    stamp=$commit-release
    set -- --release
    ;;
*) echo "unknown profile $profile: use debug or release" >&2; exit 2 ;;
esac

[ "$(cat "$destination/.stamp" 2>/dev/null)" != "$stamp" ] || exit 0
if ! git cat-file -e "$commit^{commit}"; then
    echo "cannot build the earlier release: commit $commit is missing; run git fetch --unshallow" >&2
    exit 1
fi
source=$(mktemp -d)
trap 'rm -rf "$source"' EXIT
git archive "$commit" | tar -x -C "$source"
CARGO_INCREMENTAL=0 cargo build "$@" --locked --manifest-path "$source/Cargo.toml" --target-dir "$source/target" \
    -p ashlar-cli -p metadata-raft -p nbd-client -p storage-daemon
mkdir -p "$destination"
for name in ashlar metadata-raft nbd-client storage-daemon; do
    cp "$source/target/$profile/$name" "$destination"
done
echo "$stamp" >"$destination/.stamp"
