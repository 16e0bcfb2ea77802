#!/bin/bash
# Functions that run container nodes, as kind has them, inside a test node. Needs METADATA.
# A node has its own mount and PID namespaces, a /dev without block devices, and a read-only /sys.
set -eo pipefail
export ASHLAR_INSECURE=true ASHLAR_METADATA=$METADATA PATH=/share:$PATH

csi() { ashlar-csi-call "$@"; }

await() {
    local end=$((SECONDS + 150))
    until eval "$1" >/dev/null 2>&1; do
        ((SECONDS < end)) || { echo "timed out waiting for: $1"; return 1; }
        sleep 0.3
    done
}

start_client() {
    setsid nbd-client node --node "$NODE" --share-ip "$(</run/address)" >>/share/nbd.log 2>&1 </dev/null &
    await 'nbd-client list'
}

kill_client() {
    local pid
    pid=$(pgrep -x nbd-client)
    kill -KILL "$pid"
    await "! test -e /proc/$pid/fd/0"
}

# PID 1 of a node. Usage: init ADDRESS
init() {
    mount -t tmpfs dev /mnt
    cp -a /dev/{null,zero,random,urandom} /mnt
    mount --move /mnt /dev
    # Stale nodes, whose numbers are not those of their names.
    for name in nbd0 nbd1 ublkb0 ublkb1 ublkc0 dm-0 dm-1 loop0; do mknod "/dev/$name" b 240 0; done
    for directory in /run /csi /var/lib/{ashlar,kubelet}; do mount --mkdir -t tmpfs state "$directory"; done
    mount -o remount,bind,ro /sys
    echo "$1" >/run/address
    nbd-client check --report /run/report
    start_client
    csi-driver --mode all --node "$NODE" >>/share/csi.log 2>&1 &
    await 'csi info'
    touch "/tmp/$NODE.ready"
    wait
}

# Usage: boot NUMBER shared|own     whether the node has its own network namespace
boot() {
    local address=10.77.0.11 enter=()
    if [ "$2" = own ]; then
        address=10.77.0.2$1
        enter=(nsenter "--net=/run/netns/$1")
        [ -e /sys/class/net/br0 ] || { ip link add br0 up type bridge && ip link set vec0 master br0; }
        ip netns add "$1"
        ip link add "veth$1" up master br0 type veth peer eth0 netns "$1"
        printf '%s\n' "link set lo up" "link set eth0 up" "addr add $address/24 dev eth0" | ip -n "$1" -batch -
    fi
    NODE=node-$1 setsid "${enter[@]}" unshare --pid --fork --mount-proc \
        bash -c ". ${BASH_SOURCE[0]}; init $address" >>/share/nbd.log 2>&1 </dev/null &
    await "test -e /tmp/node-$1.ready"
    pgrep -P $! >"/tmp/node-$1.pid"
}

# Runs the standard input in a node. Usage: on NUMBER
on() {
    NODE=node-$1 nsenter --target "$(<"/tmp/node-$1.pid")" --mount --pid --net bash -c ". ${BASH_SOURCE[0]}; $(cat)"
}
