#!/bin/sh
# Prepares the cluster of tests/kubernetes: Kubernetes, the CSI sidecars and the conformance suite, built from their Go
# modules; Debian's containerd and runc, extracted but not installed; all images; a release for this
# machine's architecture; and the previous release's chart and images.
# Usage: .ci/kubernetes.sh [DIRECTORY]      DIRECTORY has Ashlar's binaries. Prints the output directory.
# `make kubernetes-setup` builds what it needs, and runs it.
set -eu
cd "$(dirname "$0")/.."
mkdir -p "${CARGO_TARGET_DIR:-target}"
target=$(cd "${CARGO_TARGET_DIR:-target}" && pwd)
programs=${1:-$target/release}
chart=charts/ashlar

fail() {
    echo "FAILED: $1" >&2
    exit 1
}
{
    CI=true .ci/install-tools.sh kubernetes
    CI=true .ci/install-go-tools.sh helm versitygw kubernetes
    tools=$(.ci/install-go-tools.sh --directory)/kubernetes

    # Without them there is no cluster.
    CI=true .ci/install-tools.sh extract "$tools/debian" containerd runc docker-registry

    # --- images, each in an archive that containerd reads ---
    packaging/release.sh "$tools/dist" "$(dpkg --print-architecture)=$programs"
    mkdir -p "$tools/images"
    rm -f "$tools/images"/*
    buildah() {
        command buildah --root "$target/images/storage" --runroot "$target/images/run" --storage-driver vfs "$@"
    }
    save() {
        buildah push --quiet "$1" "docker-archive:$tools/images/$3.tar:$2"
    }
    PATH=$(.ci/install-dev-tools.sh python):$PATH
    value() {
        python3 -c 'import sys, yaml
value = yaml.safe_load(open(sys.argv[1]))
for key in sys.argv[2:]: value = value[key]
print(value)' $chart/values.yaml "$@"
    }
    version=$(sed -n 's/^appVersion: //p' $chart/Chart.yaml)
    for image in ashlar ashlar-node; do
        save "localhost/$image" "$(value image registry)/$image:$version" $image
    done
    # The previous release's images are these, with its binaries.
    . .ci/releases.sh
    previous=$tools/previous
    MORE_BINARIES="csi-driver ashlar-operator" .ci/build-old-release.sh "$previous/bin" debug
    rm -rf "$previous/charts"
    git archive $previous_release $chart | tar -x -C "$previous"
    sed -n 's/^appVersion: //p' "$previous/$chart/Chart.yaml" >"$previous/version"
    for image in ashlar ashlar-node; do
        container=$(buildah from --pull-never "localhost/$image")
        for program in "$(buildah mount "$container")"/usr/local/bin/*; do
            old=$previous/bin/${program##*/}
            [ ! -e "$old" ] || strip -o "$program" "$old"
        done
        buildah commit --quiet --rm "$container" localhost/previous >/dev/null
        save localhost/previous "$(value image registry)/$image:$(cat "$previous/version")" "previous-$image"
        buildah rmi localhost/previous >/dev/null
    done
    # Those of others are one program each, and a pod's first container has none.
    save localhost/ashlar-base:bookworm localhost/base:1 base
    snapshotter=$(value csi sidecars snapshotter image)
    release=${snapshotter#*:}
    addons=$(value csiAddons image)
    go version -m "$tools/bin/sidecar" | grep -q "kubernetes-csi-addons[[:space:]]${addons#*:}[[:space:]]" ||
        fail "the chart names $addons, and tests/go/csi-addons/go.mod another version"
    set -- localhost/pause:1,docker.io/library/debian:bookworm-slim= "$addons=$tools/bin/sidecar" \
        "quay.io/csiaddons/k8s-controller:${addons#*:}=$tools/bin/manager"
    for sidecar in provisioner attacher resizer snapshotter registrar livenessprobe snapshot-controller; do
        case $sidecar in
        snapshot-controller) image=snapshot-controller:$release ;;
        *) image=$(value csi sidecars $sidecar image) ;;
        esac
        name=${image%:*}
        # Those two are on the module proxy without the numbers of their releases.
        case $sidecar in
        registrar | livenessprobe | snapshot-controller) ;;
        *) go version -m "$tools/bin/$name" | grep -q "external-$sidecar/v[0-9]*[[:space:]]${image#*:}[[:space:]]" ||
            fail "the chart names $image, and tests/go/kubernetes/go.mod another version" ;;
        esac
        set -- "$@" "$(value csi sidecars registry)/$image=$tools/bin/$name"
    done
    # The workloads' image also replaces the images of the conformance suite, which need a registry.
    toolbox=$tools/toolbox
    rm -rf "$toolbox"
    mkdir -p "$toolbox/usr/local/bin" "$toolbox/usr/bin"
    cp /bin/busybox "$target/debug/ashlar-writer" "$toolbox/usr/local/bin"
    # The suite uses options of these three that Debian's busybox lacks.
    busybox --list | grep -vxE 'busybox|dd|base64|nsenter' | xargs -I {} ln -s busybox "$toolbox/usr/local/bin/{}"
    ln -s ../local/bin/busybox "$toolbox/usr/bin/sh"
    upstream=registry.k8s.io/e2e-test-images
    set -- "$@" "localhost/toolbox:1,$upstream/busybox:1.37.0-1,$upstream/glibc-dns-testing:2.0.0,$upstream/nginx:1.15-4=$toolbox" \
        "$upstream/agnhost:2.63.0,registry.k8s.io/pause:3.10.2=$tools/bin/agnhost"
    # The database of the tutorial and of CloudNativePG, which runs it as user 26.
    postgres=$tools/postgres
    rm -rf "$postgres"
    mkdir -p "$postgres/usr/local/bin" "$postgres/etc"
    for program in /usr/lib/postgresql/15/bin/*; do
        ln -s "$program" "$postgres/usr/local/bin"
        # The host may prefer the libraries of another compiler.
        LD_LIBRARY_PATH=/usr/lib/$(uname -m)-linux-gnu ldd "$program" | sed -n 's|.*=> \(/usr\)\{0,1\}\(/[^ ]*\) .*|/usr\2|p'
    done | sort -u | xargs cp -L --parents -t "$postgres"
    tar -C / --exclude=bitcode --exclude=man -cf - usr/lib/postgresql/15 usr/share/postgresql/15 usr/share/zoneinfo/Etc |
        tar -C "$postgres" -xf -
    printf '%s::/:/bin/sh\n' root:x:0:0 postgres:x:26:26 nobody:x:65534:65534 >"$postgres/etc/passwd"
    cp tests/kubernetes/cluster/postgres.sh "$postgres/entrypoint"
    set -- "$@" "docker.io/library/postgres:15=$postgres"
    # Its operator looks for the instance manager of each architecture there.
    operator=$tools/cloudnative-pg-image
    rm -rf "$operator"
    mkdir -p "$operator/operator"
    cp "$tools/cloudnative-pg/manager" "$operator/operator/manager_$(dpkg --print-architecture)"
    ln -s "operator/manager_$(dpkg --print-architecture)" "$operator/manager"
    cnpg=$(cd tests/go/cloudnative-pg && go list -m -f '{{.Version}}' github.com/cloudnative-pg/cloudnative-pg)
    set -- "$@" "ghcr.io/cloudnative-pg/cloudnative-pg:${cnpg#v}=$operator"
    python3 .ci/kubernetes_images.py "$tools/images/base.tar" "$tools/images/others.tar" "$@"
    rm "$tools/images/base.tar"

    # --- what is in a cluster before Ashlar comes: snapshots, and the kinds of the Prometheus operator ---
    module() {
        GOFLAGS=-mod=mod go mod download -json "$1" | sed -n 's/^\t"Dir": "\(.*\)",\{0,1\}$/\1/p'
    }
    snapshots=github.com/kubernetes-csi/external-snapshotter
    prometheus=$(module "$(sed -n 's/^prometheus=//p' .ci/kubernetes-schemas.sh)")/example/prometheus-operator-crd
    controller=$(module $snapshots/v8@"$release")/deploy/kubernetes/snapshot-controller
    {
        cat "$(module $snapshots/client/v8@"$release")"/config/crd/*.storage.k8s.io_*.yaml
        echo ---
        cat "$controller/rbac-snapshot-controller.yaml"
        echo ---
        sed -e "s/snapshot-controller:v.*/snapshot-controller:$release/" -e 's/replicas: 2/replicas: 1/' \
            -e 's|^\( *\)serviceAccountName:.*|&\n\1nodeSelector: { test.ashlar.io/kind: control }|' \
            -e 's|^\( *\)serviceAccountName:.*|&\n\1tolerations: [{ key: test.ashlar.io/kind, operator: Exists }]|' \
            -e 's/^\( *\)- "--leader-election=true"/&\n\1- "--feature-gates=CSIVolumeGroupSnapshot=true"/' "$controller/setup-snapshot-controller.yaml"
        for kind in servicemonitors prometheusrules; do
            echo ---
            cat "$prometheus/monitoring.coreos.com_$kind.yaml"
        done
    } >"$tools/objects.yaml"
    # Upstream's image sets the user, and has another name for the program.
    controller=$(module github.com/csi-addons/kubernetes-csi-addons@"${addons#*:}")/deploy/controller
    {
        sed -e 's|^\( *\)serviceAccountName:.*|&\n\1nodeName: node-3|' -e 's/runAsNonRoot: true/runAsUser: 65532/' \
            -e 's|- /csi-addons-manager|- /manager|' "$controller/setup-controller.yaml"
        echo ---
        cat "$controller/crds.yaml"
        echo ---
        cat "$controller/rbac.yaml"
    } >"$tools/csi-addons.yaml"
    # An unoptimized operator is too slow for its limits.
    sed -e 's/imagePullPolicy: Always/imagePullPolicy: IfNotPresent/' -e 's/ cpu: 100m$/ cpu: 300m/' \
        "$(module github.com/cloudnative-pg/cloudnative-pg@"$cnpg")/releases/cnpg-${cnpg#v}.yaml" >"$tools/cloudnative-pg.yaml"
    for controller in helm source; do
        cat "$(cd tests/go/flux && go list -m -f '{{.Dir}}' github.com/fluxcd/$controller-controller)"/config/crd/bases/*.yaml
    done >"$tools/flux.yaml"
} >&2
echo "$tools"
