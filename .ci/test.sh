#!/bin/sh
# `make test`: every step, a summary in the end, and a loud line for whatever was skipped.
# A skipped tool is an error under CI=true. Exit: 0 only if every step passed.
# What passed is not run again while the programs and files that it uses are the same, but with AGAIN=true, ASHLAR_LONG=true or CI=true.
set -u
cd "$(dirname "$0")/.." || exit 1

target=${CARGO_TARGET_DIR:-target}
mkdir -p "$target"
logs=$target/test-logs
rm -rf "$logs"
mkdir -p "$logs"
logs=$(cd "$logs" && pwd)
summary=$logs/summary
ASHLAR_SKIPPED_LOG=$logs/skipped
export ASHLAR_SKIPPED_LOG
: >"$summary"
: >"$ASHLAR_SKIPPED_LOG"
failed=0
# What each step took of the processors when it ran last: a file for each, which stays until it runs again.
costs=$target/test-times
mkdir -p "$costs"

# What is built only once needs nothing that makes the next build shorter. Nor does a panic need more than its own line: backtraces still
# name functions. (The fuzzers' build sees the same, and so shares the third-party crates.)
if [ "${CI:-}" = true ]; then
    export CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_DEBUG=0
fi

# Cargo does not know of it: what it built without is as good, but for the lints.
RUSTC_WRAPPER=$PWD/.ci/test-rustc.sh
export RUSTC_WRAPPER
command -v clippy-driver >/dev/null || echo "SKIPPED clippy's lints: there is no clippy (rustup component add clippy)" >>"$ASHLAR_SKIPPED_LOG"

# One step: NAME COMMAND... Its output goes to a log of its own, its verdict to the summary.
step() {
    name=$1
    shift
    begun=$(date +%s)
    if timed "$name" "$@" >"$logs/$name.log" 2>&1; then
        result=passed
    else
        result=FAILED
        : >"$logs/.failed"
    fi
    # What the step skipped on its own account.
    grep -h '^SKIPPED' "$logs/$name.log" >>"$ASHLAR_SKIPPED_LOG" 2>/dev/null
    line=$(printf '%-22s %-8s %5s s  %5s s of a processor' "$name" "$result" "$(($(date +%s) - begun))" "$(cut -d ' ' -f 1 "$costs/$name")")
    echo "$line" | tee -a "$summary"
    if [ "$result" = FAILED ]; then
        tail -n 60 "$logs/$name.log"
        echo "   (all of it: $logs/$name.log)"
    fi
}

# NAME COMMAND...: keeps what it took of the processors, in seconds.
timed() {
    # No variable has the name: what is timed may have parts that are timed as well.
    ( ( shift; "$@" ); code=$?; times >"$logs/$1.times"; exit $code ) </dev/null
    code=$?
    # "1m2.345s 0m3.456s", of the shell and of its children.
    tr ' ' '\n' <"$logs/$1.times" | sed 's/s$//' | awk -F m -v name="$1" '{ n += $1 * 60 + $2 } END { printf "%d %s\n", n, name }' >"$costs/$1"
    return $code
}
# The beginning of a command of which everything counts that it starts, also what outlives who started it, as the processes of clusters do.
counted() { if command -v tini >/dev/null; then echo tini -s --; fi; }

# What steps may read beside their programs: every file but code, which the programs were made of. (Fuzzers run each time.)
files=$logs/files
git ls-files -coz --exclude-standard -- ':!*.rs' ':!tests/fuzz' 2>/dev/null | xargs -0r sha1sum >"$files" 2>/dev/null
# To a step that does something else each day this is one of them.
[ ! -s "$files" ] || echo "$(date +%F)  today/" >>"$files"
passed=$target/test-passed
mkdir -p "$passed"
all=
case " ${CI:-} ${ASHLAR_LONG:-} ${AGAIN:-} " in *" true "*) all=true ;; esac

# A step that need not run again if it passed with the same: NAME "PROGRAM..." FILES COMMAND...
# FILES: with what the paths begin of the repository's files that it reads; an extended regular expression.
once() {
    if needless "$1" "$2" "$3"; then
        printf '%-22s as before\n' "$1" | tee -a "$summary"
        return
    fi
    name=$1
    uses=$2
    reads=$3
    shift 3
    step "$name" "$@"
    [ "$result" = FAILED ] || remember "$name" "$uses" "$reads" "$logs/$name.log"
}
# NAME "PROGRAM..." FILES
needless() { [ -z "$all" ] && [ -s "$files" ] && [ "$(used_by "$2" "$3")" = "$(cat "$passed/$1" 2>/dev/null)" ]; }
# NAME "PROGRAM..." FILES LOG: a step that skipped something is not done with.
remember() { grep -q 'SKIPPED ' "$4" || used_by "$2" "$3" >"$passed/$1"; }
# Variables, too, say what tests do.
used_by() {
    # shellcheck disable=SC2086 # a list of files
    { grep -E "^[^ ]*  ($2)" "$files"; env | grep '^ASHLAR_' | sort; stat -c '%n %s %.9Y' $1 2>/dev/null; } | sha1sum
}

# The build takes some 13 GiB; three clusters at a time whose disks are allocated in full take some 25.
room() {
    build=$(du -sm "$target" | cut -f1)
    need=$((build < 13312 ? 13312 - build : 0))
    here=$(df -Pm "$target" | awk 'NR == 2 { print $4 }')
    there=$(df -Pm "${TMPDIR:-/tmp}" | awk 'NR == 2 { print $4 }')
    if [ "$here" -lt "$need" ]; then
        echo "the build needs $need MiB more in $target, and $here are free there"
        return 1
    fi
    if [ "$(df -P "$target" | awk 'NR == 2 { print $1 }')" = "$(df -P "${TMPDIR:-/tmp}" | awk 'NR == 2 { print $1 }')" ]; then
        there=$((there - need))
    fi
    if [ "$there" -lt 25600 ]; then
        echo "the tests' disks need 25 GiB in ${TMPDIR:-/tmp}, and only $there MiB are left there beside the build:"
        echo "make room, or name another directory with TMPDIR"
        return 1
    fi
}

# What the tests need beside what is built here: most of the time it waits for the network. The first tests wait for Debian's packages only. All else
# takes what the build and the tests leave, and who needs it waits for it (`is_ready`).
debian() {
    prepare tools .ci/install-tools.sh
    prepare images-base nice -n 19 .ci/images.sh base
}
go_programs() {
    if [ "${ASHLAR_LONG:-}" = true ]; then step vault nice -n 19 .ci/install-go-tools.sh vault; fi
    prepare go-tools nice -n 19 .ci/install-go-tools.sh
    # The chart's checks say what is wrong if these cannot be had.
    nice -n 19 .ci/kubernetes-schemas.sh "$target/chart/schemas" >"$logs/schemas.log" 2>&1
    : >"$logs/schemas.there"
}
# A step that others wait for. Also when it failed they begin then, and say what is missing.
prepare() {
    step "$@"
    : >"$logs/$1.there"
}
is_there() { [ -e "$logs/$1.there" ]; }

# The programs that tests start (they lie beside them), and those tests that begin at once.
started="ashlar ashlar-chaos ashlar-csi-call ashlar-transit csi-driver metadata-raft nbd-client storage-daemon"
programs=$(for name in $started; do echo "$target/debug/$name"; done)
build() {
    set -- --workspace --locked --test e2e --test sim_seeds --test sim_planted
    # shellcheck disable=SC2046,SC2086 # a list of arguments
    cargo build $(printf -- '--bin %s ' $started) "$@" && build_tests "$@"
}

# Lists what it builds, "PACKAGE'S DIRECTORY|PROGRAM" in a line: it runs without cargo, as cargo would run it, and so need not wait while cargo builds
# something else.
build_tests() {
    nice -n 19 cargo test --no-run --message-format=json-render-diagnostics "$@" >"$logs/built" || return 1
    sed -n 's/.*"manifest_path":"\([^"]*\)\/Cargo.toml".*"profile":{[^}]*"test":true}.*"executable":"\([^"]*\)".*/\1|\2/p' "$logs/built" >"$logs/listed"
    [ -s "$logs/listed" ] && mv "$logs/listed" "$logs/programs"
}
path_of() {
    sed -n "s/.*|\(.*\/$1-[0-9a-f]*\)$/\1/p" "$logs/programs"
}

# One of those that run side by side.
job() {
    # shellcheck disable=SC2046,SC2086 # lists of arguments
    case $1 in
    chart) once chart "$programs" 'charts/|docs/|\.ci/|[^/]*$' $(counted) .ci/chart.sh "$target/debug" ;;
    images) once images "$programs" 'charts/|\.ci/|Dockerfile|\.dockerignore' .ci/images.sh "$target/debug" ;;
    # Its faults are others each time.
    e2e_chaos) end_to_end "$1" "$used_there|today/" "$1::" ;;
    *) end_to_end "$1" "$used_there" "$1::" $(printf -- '--skip %s ' $quiet) ;;
    esac
}
# Whether what a job needs beside Debian's packages is there, or could not be had.
is_ready() {
    case $1 in
    chart) is_there go-tools && is_there schemas ;;
    images) is_there images-base ;;
    e2e_*) is_there go-tools || ! grep -rhsE 'go_tool\(|S3Server::|Kubernetes::' "tests/tests/$1.rs" "tests/tests/$1" | grep -qv "$optional" ;;
    esac
}
# Tests do without Vault where no long run has built it.
optional='"vault"'
if [ "${ASHLAR_LONG:-}" = true ]; then optional='^$'; fi

# Files that end-to-end tests read; they start programs of Debian besides, and the list of its packages changes with each of them.
used_there='charts/|\.ci/|tests/'
packages=/var/lib/dpkg/status
# NAME FILES ARGUMENT...: one test at a time, as each starts whole clusters.
end_to_end() {
    module=$1
    reads=$2
    shift 2
    # shellcheck disable=SC2046 # nothing, or a command
    once "$module" "$programs $(path_of e2e) $packages" "$reads" env -C tests $(counted) "$(path_of e2e)" "$@" --test-threads=1
}
# These run alone, at the end.
quiet=an_upgrade_by_hand_over_costs_less_than_a_second
# In a long run the stalls that it measures are held against the promise.
if [ "${ASHLAR_LONG:-}" = true ]; then quiet="$quiet writes_and_locks_outlive_the_death_of_the_servers_node"; fi

# LIST COMMAND: runs it with the first line of the list that is ready, until there is none at all. Several may take from one list.
worker() {
    while [ -s "$logs/$1" ]; do
        taken=$(take "$1")
        if [ -n "$taken" ]; then "$2" "$taken"; else sleep 1; fi
    done
}
take() {
    # shellcheck disable=SC2094 # the list is not written to, but replaced
    (
        flock 9
        while read -r line; do
            is_ready "$line" || continue
            grep -vxF -e "$line" "$logs/$1" >"$logs/$1.rest"
            mv "$logs/$1.rest" "$logs/$1"
            echo "$line"
            break
        done <"$logs/$1"
    ) 9>"$logs/turn"
}

# What only computes takes what the others leave.
idle="nice -n 19"
# Simulated disks come and go all the time: a fifth of the time went into giving their memory back to the kernel, and getting it again.
memory="MALLOC_MMAP_THRESHOLD_=33554432 MALLOC_TRIM_THRESHOLD_=1073741824"
# Of the seeds that are others each day.
daily=so_do_others_each_day
simulations() {
    # shellcheck disable=SC2086 # a list of arguments
    once sim_seeds "$(path_of sim_seeds)" tests/ $idle env -C tests $memory "$(path_of sim_seeds)" --test-threads=1 --skip $daily
    # shellcheck disable=SC2086 # a list of arguments
    once sim_today "$(path_of sim_seeds)" 'tests/|today/' $idle env -C tests $memory "$(path_of sim_seeds)" $daily
    # Planted mistakes in the protocol must be caught. No other build has to make them: nothing does unless a test asks for it. Some are caught in other
    # files of code, which it reads.
    # shellcheck disable=SC2086 # a list of arguments
    once sim_planted "$(path_of sim_planted) $(grep -o '[a-z/_-]*[.]rs' tests/tests/sim_planted.rs)" tests/ \
        $idle env -C tests $memory "$(path_of sim_planted)" --test-threads=1 --nocapture
}
computing_tests() {
    verdict=0
    for test in $computing; do
        # shellcheck disable=SC2086 # a list of arguments
        $idle env -C "${test%/*}" $memory "$(path_of "${test##*/}")" || verdict=1
    done
    return $verdict
}
# All that no other step runs, two programs at a time.
unit_tests() {
    # shellcheck disable=SC2046,SC2086 # lists of arguments
    elsewhere=$(printf -- '-e /%s- ' e2e sim_seeds sim_planted $(basename -a $computing))
    # Whole clusters of metadata members, which wait for each other most of the time, and for nobody else.
    clusters=/metadata_raft-
    # shellcheck disable=SC2086 # a list of arguments
    grep -v $elsewhere -e $clusters "$logs/programs" >"$logs/units"
    for line in $(grep $clusters "$logs/programs"); do unit_test "$line" RUST_TEST_THREADS=6; done
    worker units unit_test &
    worker units unit_test &
    wait
    [ ! -e "$logs/broken" ] || { cat "$logs/broken"; return 1; }
}
root=$(pwd -P)
# "DIRECTORY|PROGRAM" [VARIABLE=VALUE]
unit_test() {
    program=${1#*|}
    passes=unit.$(basename "$program")
    log=$logs/$passes.log
    # What lies in its package, and what packages have in common.
    package=${1%%|*}
    reads="${package#"$root"/}/|tests/golden/"
    # Cargo does not link tests again when the programs change that they start.
    uses=$program
    if grep -rqs CARGO_BIN_EXE "$package/tests"; then uses="$program $programs"; fi
    case $program in
    # They read code and documents.
    */tidy-* | */runbooks-*) ;;
    *) if needless "$passes" "$uses" "$reads"; then return; fi ;;
    esac
    # shellcheck disable=SC2086 # nothing, or one argument
    if timed "$passes" env -C "$package" ${2:-} "$program" >"$log" 2>&1; then
        remember "$passes" "$uses" "$reads" "$log"
    else
        { echo "$program"; tail -n 40 "$log"; } >>"$logs/broken"
    fi
    grep '^SKIPPED' "$log"
}

# The tests wait more than they compute, so three run at a time, and all that computes does so under them.
side_by_side() {
    # shellcheck disable=SC2086 # a list of lines
    printf '%s\n' $long $others >"$logs/queue"
    worker queue job &
    worker queue job &
    worker queue job &
    # It waits for the clock.
    job e2e_schedule &
    simulations &
    step unit-build build_tests --workspace --locked --tests --examples
    once unit-computing "$(for test in $computing; do path_of "${test##*/}"; done)" 'storage-daemon/|tests/' computing_tests &
    # Only our crates and the targets are built for it.
    step fuzz-build nice -n 19 .ci/fuzz.sh build
    step documentation nice -n 19 cargo test --workspace --locked --doc
    wait
}

# The longest first, so that all end at about the same time.
long="e2e_share e2e_csi_node e2e_chaos e2e_encryption e2e_node e2e_congestion e2e_csi_claims images chart e2e_postgres e2e_clients e2e_group_snapshots"
long="$long e2e_share_controller e2e_pod_failover e2e_backup e2e_snapshot_reads e2e_crashes e2e_promotion e2e_service e2e_backup_postgres e2e_sharing e2e_csi_sanity"
others=
for name in $(sed -n 's/^mod \(.*\);$/\1/p' tests/tests/e2e.rs); do
    case " $long e2e_schedule " in *" $name "*) ;; *) others="$others $name" ;; esac
done
# Tests of the chunk store on simulated disks, and of the model, look at no clock: they run beside the others. PACKAGE/PROGRAM.
computing="storage-daemon/store tests/model/model_clauses"

step room room
if [ "$result" = FAILED ]; then
    exit 1
fi
# The build needs a compiler, and waits for nothing else.
command -v c++ >/dev/null || step compiler .ci/install-tools.sh
debian &
go_programs &
step format cargo fmt --all --check
step format-fuzz cargo fmt --manifest-path tests/fuzz/Cargo.toml --check
step build build
if [ "$result" = FAILED ]; then
    wait
    exit 1
fi
until is_there tools; do sleep 1; done
side_by_side
if [ "${ASHLAR_LONG:-}" = true ]; then
    step e2e_node-6.12 env -C tests ASHLAR_NODE_KERNEL=6.12 "$(path_of e2e)" e2e_node:: --test-threads=1
    step kubernetes env -u RUSTC_WRAPPER make kubernetes
fi
# What measures time in parts of a second is alone but for the fuzzers, which take what it leaves. Each target has its minute, whatever else runs: nine
# at a time take less of the processors than one after the other.
step fuzz env AT_ONCE=9 .ci/fuzz.sh run-built &
step unit unit_tests
wait
grep -h ' executions ' "$logs/fuzz.log"
# shellcheck disable=SC2086 # a list of arguments
end_to_end e2e_quiet "$used_there" $quiet --nocapture

count() {
    # "test result: ok. 3 passed; 0 failed; ..." of every runner; unit.log repeats those that failed.
    grep -h --exclude=unit.log '^test result' "$logs"/*.log | sed "s/.* \([0-9]*\) $1.*/\1/" | awk '{ n += $1 } END { print n + 0 }'
}

echo
echo "== summary"
cat "$summary"
if grep -q 'as before$' "$summary"; then
    echo
    echo "as before: passed with the same programs and files, and did not run again (AGAIN=true runs it)"
fi
echo
echo "what takes most of the processors, in seconds (all that ran: $costs):"
sort -rn "$costs"/* | head -n 12
if [ -s "$ASHLAR_SKIPPED_LOG" ]; then
    echo
    echo "!! NOT EVERYTHING WAS TESTED:"
    sort -u "$ASHLAR_SKIPPED_LOG" | sed 's/^/!! /'
    if [ "${CI:-}" = true ]; then
        echo "!! under CI=true that is an error"
        failed=1
    fi
fi
# Last, as only the end of a long run may be kept.
if [ -e "$logs/.failed" ]; then
    echo
    echo "why:"
    # shellcheck disable=SC2046 # a list of files
    grep -h -A 3 -E "^thread '.* panicked at|^FAILED: |^error" $(sed -n "s|^\([^ ]*\) *FAILED .*|$logs/\1.log|p" "$summary") | cut -c 1-300 | head -n 16
fi
echo
echo "$(count passed) passed, $(count failed) failed"
if [ "$failed" -ne 0 ] || [ -e "$logs/.failed" ]; then
    echo "FAILED"
    exit 1
fi
echo "all passed"
