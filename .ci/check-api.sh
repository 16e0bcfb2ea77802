#!/bin/sh
# `make check-api`: fails if code that compiled against the previous release's client library may no longer compile.
set -eu
cd "$(dirname "$0")/.."
release=cb8b4488
version=0.47.0
tools=$(realpath -m "${CARGO_TARGET_DIR:-target}/semver-checks")

if ! git cat-file -e "$release^{commit}"; then
    echo "cannot check the API: commit $release is missing; run git fetch --unshallow" >&2
    exit 1
fi
CARGO_PROFILE_DEV_DEBUG=0 cargo install --quiet --locked --debug --root "$tools" "cargo-semver-checks@$version"
# Before 1.0, Cargo would allow any break in a new minor version.
"$tools/bin/cargo-semver-checks" semver-checks --package nbd-client --default-features \
    --baseline-rev $release --release-type minor
