#!/bin/sh
# `make check-api`: fails if code that compiled against a library of the previous release may no longer compile.
set -eu
cd "$(dirname "$0")/.."
release=6a73cdcb
version=0.47.0
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
tools=$target/semver-checks
export CARGO_INCREMENTAL=0

# describe SOURCE DESTINATION: writes rustdoc's JSON of every library. Both trees share third-party crates.
describe() {
    rm -rf "$target"/doc/*.json "$2"
    RUSTDOC=$PWD/.ci/json-rustdoc.sh cargo doc --quiet --locked --workspace --lib --no-deps \
        --manifest-path "$1/Cargo.toml" --target-dir "$target"
    .ci/product_api.py "$target/doc" "$2"
}

if ! git cat-file -e "$release^{commit}"; then
    echo "cannot check the API: commit $release is missing; run git fetch --unshallow" >&2
    exit 1
fi
# Cargo would take the two trees for one.
if git show $release:Cargo.toml | grep -qxF "$(grep '^version = ' Cargo.toml)"; then
    echo "cannot check the API: this is the version of the previous release; raise it in Cargo.toml" >&2
    exit 1
fi
# Its manifest asks for optimized dependencies, which take longer to build than they save.
RUSTC_WRAPPER=$PWD/.ci/unoptimized-rustc.sh \
    cargo install --quiet --locked --debug --root "$tools" "cargo-semver-checks@$version"
baseline=$tools/$release-$(rustc --version | cut -d ' ' -f 2)
if [ ! -d "$baseline" ]; then
    source=$(mktemp -d)
    trap 'rm -rf "$source"' EXIT
    git archive $release | tar -x -C "$source"
    describe "$source" "$baseline.new"
    mv "$baseline.new" "$baseline"
fi
describe . "$tools/current"

status=0
for released in "$baseline"/*.json; do
    basename "$released" .json
    # Before 1.0, Cargo would allow any break in a new minor version.
    "$tools/bin/cargo-semver-checks" semver-checks --release-type minor --baseline-rustdoc "$released" \
        --current-rustdoc "$tools/current/${released##*/}" || status=1
done
exit $status
