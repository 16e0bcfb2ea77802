# shellcheck shell=sh
# The build settings that the demo and the test suites share. Source it in the repository's root.

# Incremental state slows a first build, and doubles its size.
export CARGO_INCREMENTAL="${CARGO_INCREMENTAL:-0}"
test_cargo() { RUSTC_WRAPPER=$PWD/.ci/test-rustc.sh "${CARGO:-cargo}" "$@"; }

# build_unoptimized SOURCE TARGET BINARY...: builds into TARGET/debug, without the test features that the two excluded
# crates turn on. Cargo keeps the output of a workspace wrapper apart from that of other builds, and shares the
# third-party crates.
build_unoptimized() (
    source=$1 target=$2
    shift 2
    for binary; do set -- "$@" "--bin=$binary" && shift; done
    CARGO_INCREMENTAL=0 RUSTC_WORKSPACE_WRAPPER=$PWD/.ci/unoptimized-rustc.sh "${CARGO:-cargo}" build --locked \
        --manifest-path "$source/Cargo.toml" --target-dir "$target" \
        --workspace --exclude ashlar-tests --exclude ashlar-fuzz "$@"
)
