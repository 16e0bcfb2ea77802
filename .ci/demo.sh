#!/bin/sh
# `make demo`: checks the machine, builds five binaries and runs the demo.
set -eu
cd "$(dirname "$0")/.."
. .ci/build-env.sh

.ci/check-machine.sh 2 "${CARGO_TARGET_DIR:-target}/ashlar-demo" 2
target=$(realpath "${CARGO_TARGET_DIR:-target}")
has_fio() { fio --enghelp=nbd 2>/dev/null | grep -q uri; }
has_fio || .ci/install-tools.sh install fio
if ! has_fio; then
    echo "This machine is not ready: install fio with its nbd engine (on RHEL and Fedora, fio-engine-nbd)." >&2
    exit 1
fi

# The whole workspace selects the features of `make test`, which then reuses every crate.
test_cargo build --workspace --locked --bin metadata-raft --bin storage-daemon --bin nbd-client \
    --bin ashlar --bin ashlar-bench
"$target/debug/ashlar-bench" demo --directory "$target/ashlar-demo"
cat <<END

To keep a cluster running, and open its dashboard:

    export PATH="$target/debug:\$PATH"
    ashlar dev up
    ashlar dashboard            # prints the URL
    ashlar dev down --purge     # deletes the cluster

docs/development/dev-cluster.md continues with a volume.
END
