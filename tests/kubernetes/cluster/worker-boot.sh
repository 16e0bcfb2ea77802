#!/bin/sh
# Powers a worker on: user-mode Linux, whose disks outlive it. Runs in the namespaces of cluster.sh.
# SIGKILL to the process in DIRECTORY/node-NUMBER.pid is a power cut.
# Usage: worker-boot.sh TOOLS DIRECTORY NUMBER
set -eu
tools=$1
directory=$2
number=$3
here=$(cd "$(dirname "$0")" && pwd)

cd "$directory"
exec </dev/null >>"node-$number.log" 2>&1
echo $$ >"node-$number.pid"
# The guest's memory is a file there.
TMPDIR=$(mktemp -d -p /run)
export TMPDIR
preload=
if grep -q ' amx_tile' /proc/cpuinfo; then
    preload=$TMPDIR/xstate.so
    cc -shared -fPIC -O2 -o "$preload" "$here/../../uml/xstate.c"
fi
# Every system call of the guest switches between two host processes, which is cheapest on one CPU.
exec taskset -c $((number % $(nproc))) unshare --pid --fork --kill-child=KILL env "LD_PRELOAD=$preload" \
    linux.uml mem=3G root=/dev/root rootfstype=hostfs rootflags=/ ro umid=node "uml_dir=$TMPDIR" \
    con=null ssl=null con0=fd:0,fd:1 loglevel=5 "ubd0=var-$number.img" "ubd1=disk-$number.img" \
    "vec0:transport=tap,ifname=tap$number,depth=128,gro=1" \
    "init=$here/worker-init.sh" "TOOLS=$tools" "DIRECTORY=$directory" "NUMBER=$number"
