# shellcheck shell=bash
# Timed steps, of which one at a time may run in the background. A failed step sets `failed`, and later steps still run.

failed=0
steps=$(mktemp)
background_pid=

# The CPU time of the whole machine, because the clusters' daemons are not children of the tests.
busy_seconds() { awk '/^cpu / { print int(($2 + $3 + $4 + $7 + $8) / 100) }' /proc/stat; }

# step NAME COMMAND...
step() {
    local name=$1 start=$SECONDS busy result=passed
    busy=$(busy_seconds)
    shift
    echo "== $name"
    "$@" || result=FAILED failed=1
    printf '%-16s %s %7d %7d %7d\n' "$name" $result $start $((SECONDS - start)) $(($(busy_seconds) - busy)) >>"$steps"
}

# background_step NAME COMMAND...: its output appears at wait_for_background_step.
background_step() {
    # Job control gives it a process group, so that all of it can be stopped.
    set -m
    (failed=0 && step "$@" && exit $failed) </dev/null >"$steps.output" 2>&1 &
    background_pid=$!
    set +m
}

wait_for_background_step() {
    [ -n "$background_pid" ] || return 0
    wait "$background_pid" || failed=1
    background_pid=
    cat "$steps.output"
}

stop_background_step() { [ -z "$background_pid" ] || kill -- "-$background_pid" 2>/dev/null || true; }

# at_idle_priority COMMAND...: with autogroup scheduling, a nice value counts only within a session.
at_idle_priority() {
    setsid nice -n 19 sh -c '{ echo 19 >/proc/self/autogroup; } 2>/dev/null; exec "$@"' sh "$@" &
    trap 'kill -- -$!' TERM
    wait $!
}

print_steps() {
    printf '\n%-23s %7s %7s %7s\n' "Seconds" start length "all CPU"
    cat "$steps"
    rm -f "$steps" "$steps.output"
}
