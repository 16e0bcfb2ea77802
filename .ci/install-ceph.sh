#!/bin/sh
# Unpacks Debian's Ceph for `make bench`. Quick when it is present.
# Only libraries are installed on the system, so no service, user or configuration is added.
# Usage: .ci/install-ceph.sh DIRECTORY
set -eu
destination=${1:?usage: install-ceph.sh DIRECTORY}
tools=$(dirname "$0")/install-tools.sh

# Ceph's own libraries must keep the version of its programs when the system is upgraded.
"$tools" extract "$destination" ceph-base ceph-common ceph-mon ceph-osd librados2 librbd1 \
    python3-ceph-argparse python3-rados
# The extraction has reported why it was skipped.
[ -d "$destination" ] || exit 0
# The names of libraries differ between Debian releases.
libraries=$(apt-cache depends --important ceph-mon ceph-osd | awk '$2 ~ /^lib/ { print $2 }' | sort -u)
# shellcheck disable=SC2086 # a list of packages
"$tools" install $libraries librbd1 libkeyutils1 libncurses6 python3-prettytable
