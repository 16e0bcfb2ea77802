#!/bin/sh
# Installs the Kubernetes control plane that the controller tests run against: etcd,
# kube-apiserver, kube-controller-manager and kube-scheduler, as pinned conda-forge builds.
# Usage: .ci/install-control-plane.sh DIRECTORY    installs into DIRECTORY/control-plane/bin
# .ci/install-go-tools.sh calls it with its own directory. Quick when the binaries are there.
set -eu

prefix=${1:?usage: install-control-plane.sh DIRECTORY}/control-plane
kubernetes="kubernetes-server=1.34.3"
etcd="etcd=3.4.16"

skip() {
    echo "SKIPPED the Kubernetes control plane: $1; pod failover and the RWX controller are not tested" >&2
    [ "${CI:-}" != true ]
    exit
}

if [ "$(cat "$prefix/.stamp" 2>/dev/null)" = "$kubernetes $etcd" ]; then
    exit
fi
command -v micromamba >/dev/null || skip "install micromamba, the conda package manager"

echo "installing $kubernetes $etcd"
rm -rf "$prefix"
if ! micromamba create --yes --quiet --prefix "$prefix" --override-channels --channel conda-forge \
    "$kubernetes" "$etcd"; then
    rm -rf "$prefix"
    skip "micromamba could not install it from conda-forge"
fi
echo "$kubernetes $etcd" >"$prefix/.stamp"
