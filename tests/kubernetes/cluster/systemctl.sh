#!/bin/sh
# A node's /usr/bin/systemctl. Upstream's disruptive cases stop and start kubelet with it.
# Usage: systemctl start|stop|show kubelet
set -eu
[ "${2:-}" = kubelet ] || { echo "kubelet is the only service" >&2; exit 2; }

# Signals the process group of /etc/kubelet.sh.
signal() { [ -e /run/kubelet.pid ] && kill -s "$1" -- "-$(cat /run/kubelet.pid)" 2>/dev/null; }
is_active() { signal 0; }

case $1 in
start)
    is_active && exit
    setsid sh /etc/kubelet.sh </dev/null >>/var/log/kubelet.log 2>&1 &
    echo $! >/run/kubelet.pid
    ;;
stop)
    if is_active; then signal TERM; fi
    while is_active; do sleep 0.2; done
    rm -f /run/kubelet.pid
    ;;
show) if is_active; then echo active; else echo inactive; fi ;;
*) echo "unknown operation: $1" >&2; exit 2 ;;
esac
