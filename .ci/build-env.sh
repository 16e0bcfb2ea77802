# shellcheck shell=sh
# The build settings that the demo and the test suites share. Source it in the repository's root.

# Incremental state slows a first build, and doubles its size.
export CARGO_INCREMENTAL="${CARGO_INCREMENTAL:-0}"
test_cargo() { RUSTC_WRAPPER=$PWD/.ci/test-rustc.sh "${CARGO:-cargo}" "$@"; }
