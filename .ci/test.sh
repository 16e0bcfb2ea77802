#!/bin/bash
# `make test`, `make test-system` and `make test-long`: set-up, build, then cargo-nextest.
# Usage: .ci/test.sh [--system [--with-test] [--with-check-api] | --long] [FILTER...]
#   --with-TARGET also does what that make target does. A filter selects among the tests of all suites.
# Under CI=true, a test that is skipped for a missing tool is a failure.
set -euo pipefail
cd "$(dirname "$0")/.."

. .ci/build-env.sh

suite=quick profile=default with_quick=false with_api=false
while [[ ${1:-} =~ ^--(system|long|with-test|with-check-api)$ ]]; do
    case $1 in
    --with-test) with_quick=true ;;
    --with-check-api) with_api=true ;;
    *) suite=${1#--} ;;
    esac
    shift
done
if [ "$suite" = long ] || [ "${ASHLAR_LONG:-}" = true ]; then
    suite=long profile=long
    export ASHLAR_LONG=true
fi
# These suites run enough clusters to repay the optimizer.
[ "$suite" = quick ] || export CARGO_PROFILE_DEV_OPT_LEVEL=${CARGO_PROFILE_DEV_OPT_LEVEL:-1}
if [ "$suite" = quick ]; then
    # On a laptop, /tmp is often a small tmpfs.
    TMPDIR=${TMPDIR:-/var/tmp} disk_gib=5
else
    TMPDIR=${TMPDIR:-/tmp} disk_gib=14
fi
.ci/check-machine.sh 5 "$TMPDIR" $disk_gib
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
PATH=$target/dev-tools/bin:$PATH:/usr/sbin:/sbin
export ASHLAR_SKIPPED_LOG=$target/skipped-tests
: >"$ASHLAR_SKIPPED_LOG"
. .ci/steps.sh

# The name is short because unix sockets are created below it. PostgreSQL uses it as another user.
TMPDIR=$(mktemp -d -p "$TMPDIR" ash.XXX)
export TMPDIR
chmod 1777 "$TMPDIR"

# With autogroup scheduling, each detached daemon gets as much CPU as all test processes together,
# which starves them. Only root can raise their share.
set_group_nice() { { echo "$1" >/proc/self/autogroup; } 2>/dev/null || true; }
group_nice=$(awk '{ print $NF }' /proc/self/autogroup 2>/dev/null || true)

finish() {
    local status=$?
    stop_background_step
    set_group_nice "$group_nice"
    # The watchdog of a killed test may not have stopped its cluster yet, and needs these files to do so.
    for cluster in "$TMPDIR"/ashlar-e2e-*/dev; do
        [ ! -d "$cluster" ] || "$target/debug/ashlar" --dir "$cluster" dev down --purge || true
    done
    rm -rf --one-file-system "$TMPDIR" || true
    print_steps
    if [ -s "$ASHLAR_SKIPPED_LOG" ]; then
        echo "NOT EVERYTHING WAS TESTED:"
        sort -u "$ASHLAR_SKIPPED_LOG"
    fi
    [ "$suite" != quick ] || cat <<END

This leaves out:
  make check        formatting, lints and types
  make test-system  fault scenarios, mutants, the model, kernel devices, RWX, encryption, S3, the chart and packages
  make test-long    full-length runs, chaos, fuzzing, upgrades from old releases and Kubernetes
END
    exit $((status || failed))
}
trap finish EXIT

set_up() {
    if [ "$suite" = quick ]; then
        .ci/install-tools.sh test && .ci/install-nextest.sh
        return
    fi
    .ci/install-tools.sh && .ci/install-nextest.sh && .ci/install-go-tools.sh &&
        .ci/kubernetes-schemas.sh "$target/chart/schemas"
}

# With these two files nextest does not run Cargo, whose lock a background step may hold.
built=(--binaries-metadata "$target/nextest-binaries.json" --cargo-metadata "$target/nextest-cargo.json")
nextest() { cargo nextest run "${built[@]}" --config-file "$target/nextest.toml" "$@"; }
build() { test_cargo build --workspace --locked --bins --tests; }
list_binaries() {
    test_cargo nextest list --workspace --locked --list-type binaries-only --message-format json >"${built[1]}" &&
        cargo metadata --locked --no-deps --format-version 1 >"${built[3]}"
}

build_without_test_features() {
    local binaries=(ashlar ashlar-operator csi-driver metadata-raft nbd-client storage-daemon)
    build_unoptimized . "$target" "${binaries[@]}" &&
        mkdir -p "$target/smoke" && ln -f "${binaries[@]/#/$target/debug/}" "$target/smoke"
}

# build_release VARIABLE DIRECTORY PROFILE [RELEASE]: unless the variable already names binaries.
build_release() {
    [ -z "${!1:-}" ] || return 0
    export "$1=$target/$2"
    step "$2" .ci/build-old-release.sh "$target/$2" "${@:3}"
}

# smoke DIRECTORY
smoke() {
    if grep -q ASHLAR_DISK_FAULTS "$1/storage-daemon"; then
        echo "$1/storage-daemon was built with test features" >&2
        return 1
    fi
    ASHLAR_BIN_DIR=$1 nextest --profile smoke
}

# The limits of the test groups are for 2 cores, 12 GiB of memory and 14 GiB of disk. They grow with the scarcest.
scale_test_groups() {
    local scale
    scale=$(printf '%s\n' $(($(nproc) / 2)) $(($(free_gib) / 14)) \
        "$(awk '/^MemTotal/ { print int($2 / 2 ^ 20 / 12) }' /proc/meminfo)" | sort -n | head -n 1)
    awk -v scale=$((scale > 1 ? scale : 1)) '/max-threads = [0-9]/ { $6 *= scale } { print }' \
        .config/nextest.toml >"$target/nextest.toml"
    # Its default ignores CARGO_TARGET_DIR.
    printf '[store]\ndir = "%s/nextest"\n' "$target" >>"$target/nextest.toml"
}

print_timings() {
    cargo nextest show-config test-groups "${built[@]}" --profile $profile --color never 2>/dev/null |
        .ci/test_timings.py "$target/nextest/$profile/junit.xml"
}

free_gib() { echo $(($(df --output=avail --block-size=1G "$TMPDIR" | tail -n 1))); }

background_step set-up set_up
case $suite in
system) build_release ASHLAR_PREVIOUS_PROGRAMS previous-release debug ;;
long)
    build_release ASHLAR_OLD_PROGRAMS old-release debug 0.1
    build_release ASHLAR_0_3_PROGRAMS release-0.3 debug 0.3
    build_release ASHLAR_PREVIOUS_PROGRAMS baseline release
    ;;
esac
[ $# -gt 0 ] || [ "$suite" = quick ] || step build-smoke build_without_test_features
step build build
wait_for_background_step
[ $# -gt 0 ] || [ "$suite" != long ] || step lint .ci/lint.sh
[ $failed = 0 ] || exit
list_binaries
scale_test_groups
set_group_nice $((group_nice - 7))

if [ $# -gt 0 ]; then
    step tests nextest --profile $profile --ignore-default-filter "$@"
    exit
fi
quick=$(grep -v '^#' .config/quick-tests.filterset)
case $suite in
quick)
    step tests nextest --profile quick --filterset "$quick"
    exit
    ;;
system) selected="not ($quick)" ;;
esac
[ "$suite" != long ] && ! $with_quick || selected="all()"
step doc-tests test_cargo test --workspace --locked --doc --no-fail-fast --quiet
! $with_api || background_step api at_idle_priority .ci/check-api.sh
step tests nextest --profile $profile --filterset "$selected"
print_timings || true
step smoke smoke "$target/smoke"
wait_for_background_step
[ $profile = long ] || exit 0

ASHLAR_NODE_KERNEL=6.12 step linux-6.12 nextest --profile long --test-threads 1 kernel::devices::
ASHLAR_IO_BACKEND=epoll step epoll nextest --profile long data::chaos:: data::crashes:: kernel::devices:: \
    kernel::discards:: a_hung_disk
AT_ONCE=$(nproc) step fuzz .ci/fuzz.sh run
step api .ci/check-api.sh --full
step kubernetes make kubernetes
step smoke-release smoke "$target/release"
