#!/bin/bash
# The mover: makes /new equal to /old (docs/internals/claim-move.md, Z3).
# It creates /tmp/ready after the first pass, and repeats passes until /tmp/final exists. It exits 0 only if a
# comparison that began after that found no difference.
set -euo pipefail
old=${OLD:-/old} new=${NEW:-/new} state=${STATE:-/tmp} result=${RESULT:-/dev/termination-log}
export LC_ALL=C
trap 'exit 143' TERM

fail() {
    echo "$1" >&2
    exit 1
}

# The node sets SELinux labels, and --acls copies what is under system. Times count with their nanoseconds.
copy() {
    rsync --archive --hard-links --acls --xattrs --sparse --numeric-ids --delete --modify-window=-1 \
        --filter='-x security.selinux' --filter='-x system.*' --no-human-readable "$@" "$old/" "$new/"
}

# Writes only the changed blocks of a changed file.
update() {
    copy --inplace --no-whole-file --stats "$@"
}

differences() {
    copy --checksum --dry-run --itemize-changes
}

linked() {
    (cd "$1" && find . ! -type d -links +1 -printf '%n %p\0' | sort -z)
}

# rsync never breaks a hard link that the source has lost, so these files are copied again.
remove_extra_links() {
    linked "$old" >"$state/old-links"
    linked "$new" >"$state/new-links"
    comm -z -13 "$state/old-links" "$state/new-links" | cut -z -d ' ' -f 2- | (cd "$new" && xargs -0 -r rm --)
}

# The pod has the name of the temporary claim. The mark tells its successor whose files these are, until the final pass.
mark=.$HOSTNAME
if [ ! -e "$new/$mark" ]; then
    found=$(find "$new" ! -type d -printf '%P' -quit)
    [ -z "$found" ] || fail "the new volume is not empty: it has $found. That volume is kept; run the command again"
fi

# Files may vanish while the workload runs.
data=$({ du -s -B1 "$old" 2>/dev/null || true; } | cut -f 1)
room=$(($(df -B1 --output=avail "$new" | tail -n 1) + $(du -s -B1 "$new" | cut -f 1)))
[ "$data" -le "$room" ] || fail "the files need $((data >> 20)) MiB, and the new volume has $((room >> 20)) MiB; pass a larger --size"
touch "$new/$mark"
sync -f "$new"

# A pass while the workload runs. The final pass does not wait for it.
live_pass() {
    # Job control gives rsync's processes a group.
    set -m
    update --filter="protect /$mark" >/dev/null &
    set +m
    local pass=$!
    while kill -0 $pass 2>/dev/null && [ ! -e "$state/final" ]; do sleep 0.2; done
    if [ -e "$state/final" ]; then
        while kill -KILL -- -$pass 2>/dev/null; do sleep 0.1; done
        return 0
    fi
    # 23 and 24 are about single files. The final pass accepts neither.
    wait $pass || [[ $? == 2[34] ]] || fail "the copy failed"
    sync -f "$new"
    touch "$state/ready"
}

while [ ! -e "$state/final" ]; do
    began=$SECONDS
    live_pass
    # The workload has its disk for itself two thirds of the time.
    next=$((SECONDS + 60 + 2 * (SECONDS - began)))
    while [ ! -e "$state/final" ] && [ $SECONDS -lt $next ]; do sleep 0.2; done
done

# An NFS client may have cached sizes and times from before another node's last writes.
find "$old" -exec stat --cached=never --format='%s %Y' {} + >/dev/null || fail "the final pass failed"
update >"$state/stats" || fail "the final pass failed"
remove_extra_links
differences >"$state/differences" || fail "the comparison failed"
if [ -s "$state/differences" ]; then
    # A write through a memory map may leave the time of a file unchanged.
    copy --checksum --no-whole-file --stats >>"$state/stats" || fail "the final pass failed"
    differences >"$state/differences" || fail "the comparison failed"
    [ ! -s "$state/differences" ] || fail "the copy differs: $(head -n 5 "$state/differences")"
fi
sync -f "$new"
awk '/^Literal data:/ { copied += $3 } /^Total file size:/ { total = $4 } END { printf "%.0f %.0f", copied, total }' "$state/stats" >"$result"
