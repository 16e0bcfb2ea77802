#!/bin/sh
# `make check-api`: fails if code that compiled against a library of the previous release may no longer compile, or if
# a public item is not in the list.
# Usage: .ci/check-api.sh [--full | --record]
#   --full: also runs cargo-semver-checks, and compiles the previous release's benchmarks and simulator with these libraries
#   --record: rewrites the list first
set -eu
cd "$(dirname "$0")/.."
. .ci/releases.sh
mode=${1:-}
case $mode in "" | --full | --record) ;; *) echo "usage: $0 [--full | --record]" >&2 && exit 2 ;; esac
list=.config/public-items.txt
semver_checks=cargo-semver-checks@0.47.0
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
work=$target/api
source=$(mktemp -d)
trap 'rm -rf "$source"' EXIT
export CARGO_INCREMENTAL=0

# describe SOURCE DESTINATION: writes rustdoc's JSON of the product's libraries. Both trees share third-party crates.
describe() {
    rm -rf "$target"/doc/*.json "$2"
    RUSTDOC=$PWD/.ci/json-rustdoc.sh cargo doc --quiet --locked --workspace --lib --no-deps \
        --manifest-path "$1/Cargo.toml" --target-dir "$target"
    .ci/product_api.py collect "$target/doc" "$2"
}

released=$work/$previous_release-$({ rustc --version && cat .ci/json-rustdoc.sh .ci/product_api.py; } | cksum | cut -d ' ' -f 1)
if [ ! -d "$released" ]; then
    mkdir "$source/released"
    extract_release $previous_release "$source/released"
    describe "$source/released" "$released.new"
    mv "$released.new" "$released"
fi
describe . "$work/current"
[ "$mode" != --record ] || .ci/product_api.py list "$work/current" >$list
status=0
.ci/product_api.py check "$released" "$work/current" $list || status=1
[ "$mode" = --full ] || exit $status

# Its manifest asks for optimized dependencies, which take longer to build than they save.
RUSTC_WRAPPER=$PWD/.ci/unoptimized-rustc.sh cargo install --quiet --locked --debug --root "$work" $semver_checks
for library in "$released"/*.json; do
    basename "$library" .json
    # Before 1.0, Cargo would allow any break in a new minor version.
    "$work/bin/cargo-semver-checks" semver-checks --release-type minor --baseline-rustdoc "$library" \
        --current-rustdoc "$work/current/${library##*/}" || status=1
done

# The release's manifests may name other dependencies, so the lock file may change.
mkdir "$source/mixed"
git ls-files -z -- . ':!bench' ':!tests' | tar --null --files-from - -c | tar -x --touch -C "$source/mixed"
git archive $previous_release bench tests | tar -x --touch -C "$source/mixed"
cargo check --quiet --manifest-path "$source/mixed/Cargo.toml" --target-dir "$work/mixed" \
    -p ashlar-bench -p ashlar-tests || status=1
exit $status
