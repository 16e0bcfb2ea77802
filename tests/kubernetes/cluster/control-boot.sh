#!/bin/sh
# Powers a control node on: a set of namespaces, whose /var outlives it. Runs in the namespaces of cluster.sh.
# SIGKILL to the process in DIRECTORY/node-NUMBER.pid stops it. Without DIRECTORY/node-NUMBER it is a new machine.
# Usage: control-boot.sh TOOLS DIRECTORY NUMBER [LABEL]
set -eu
tools=$1
directory=$2
number=$3
here=$(cd "$(dirname "$0")" && pwd)

cd "$directory"
exec </dev/null >>"node-$number.log" 2>&1
if [ ! -e "node-$number" ]; then
    # Layers never change, so nodes share their files. Each needs its own databases.
    cp -a --link var "node-$number"
    (cd var && find . -maxdepth 4 -name '*.db' -exec cp --remove-destination {} "../node-$number/{}" ';')
    truncate --reference=disk-4.img "node-$number/lib/disks/one"
fi
mkdir -p "root-$number"
rm -rf "node-$number/lib/cni"
# The kernel removes that of the last boot only after a while.
ip link del "node$number" 2>/dev/null || true
LABEL=${4:-} setsid unshare --net --mount --uts --ipc --pid --fork --kill-child --propagation private \
    sh "$here/node.sh" "$tools" "$directory" "$number" control &
machine=$!
echo $machine >"node-$number.pid"
# It has a network of its own a moment after it began.
while [ "$(readlink "/proc/$machine/ns/net")" = "$(readlink /proc/self/ns/net)" ]; do sleep 0.1; done
ip link add "node$number" type veth peer name eth0 address "02:00:00:4d:00:1$number" netns "$machine"
ip link set "node$number" master br0 up
