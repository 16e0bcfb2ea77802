#!/bin/sh
# Installs the Go programs that the tests use, each at a pinned version, into one directory.
# Usage: .ci/install-go-tools.sh [NAME...]      installs (all, or those named); quick when they are there
#        .ci/install-go-tools.sh control-plane  only etcd and the Kubernetes control plane (.ci/install-control-plane.sh)
#        .ci/install-go-tools.sh kubernetes     a Kubernetes with its CSI sidecars, which "all" leaves out: a quarter of an hour of processor time
#        .ci/install-go-tools.sh vault          only HashiCorp Vault
#        .ci/install-go-tools.sh --directory    prints the directory
# Another directory: ASHLAR_GO_TOOLS. A tool is added with one line in the table.
set -eu
cd "$(dirname "$0")/.."

directory=${ASHLAR_GO_TOOLS:-${CARGO_TARGET_DIR:-target}/go-tools}
mkdir -p "$directory"
directory=$(cd "$directory" && pwd)
if [ "${1:-}" = --directory ]; then
    echo "$directory"
    exit
fi

# One at a time: others wait here, and find what they want.
exec 9>"$directory/.lock"
flock 9

# name         package                                  version
tools='
kubeconform    github.com/yannh/kubeconform/cmd/kubeconform  v0.8.0
versitygw      github.com/versity/versitygw/cmd/versitygw  v1.12.0
csi-sanity     github.com/kubernetes-csi/csi-test/v5/cmd/csi-sanity  v5.7.0
'
# Programs of this repository: name, directory of its module.
own='
csi-client     tests/go/csi-client
'
wanted=" ${*:-all} "
is_wanted() {
    [ -n "$1" ] || return 1
    case $wanted in
    " all " | *" $1 "*) ;;
    *) return 1 ;;
    esac
}

failures=$directory/.failed
: >"$failures"

# Prebuilt, so they need no go command.
if is_wanted control-plane; then
    .ci/install-control-plane.sh "$directory" || echo control-plane >>"$failures"
fi
if is_wanted helm; then
    { .ci/install-conda.sh "$directory/helm-package" kubernetes-helm=3.19.0 &&
        ln -sf helm-package/bin/helm "$directory/helm"; } || echo helm >>"$failures"
fi
if is_wanted vault; then
    .ci/install-conda.sh "$directory/hashicorp" vault=1.21.4 || echo vault >>"$failures"
fi

if ! command -v go >/dev/null; then
    echo "SKIPPED the Go tools: there is no go command; install Go 1.27 or newer" >&2
    [ "${CI:-}" != true ]
    exit
fi

# Without debug information, which takes time to link and is read by nobody here.
GOFLAGS="-buildvcs=false -ldflags=-s"
# The compiler collects its garbage less often.
GOGC=400
export GOFLAGS GOGC
# What every `make test` builds runs for seconds, and is not optimised.
quick="-gcflags=all=-N -l -dwarf=false"

failed() {
    echo "SKIPPED $1: $2 could not be had; what needs it is not tested" >&2
    echo "$1" >>"$failures"
}

echo "$tools" | while read -r name package version; do
    is_wanted "$name" || continue
    # The stamp says which version lies there, so that a new pin is installed.
    stamp=$directory/.$name
    if [ -x "$directory/$name" ] && [ "$(cat "$stamp" 2>/dev/null)" = "$package@$version" ]; then
        continue
    fi
    echo "installing $name $version"
    if GOBIN=$directory go install "$quick" "$package@$version"; then
        echo "$package@$version" >"$stamp"
    else
        failed "$name" "$package@$version"
    fi
done

echo "$own" | while read -r name module; do
    is_wanted "$name" || continue
    # The go command's own cache makes this quick when nothing changed.
    (cd "$module" && go build "$quick" -o "$directory/$name" .) || failed "$name" "its dependencies"
done

# Programs of Kubernetes, built together: what they share is compiled once.
kubernetes() {
    module=tests/go/kubernetes
    made=$directory/kubernetes/bin
    stamp=$(cat $module/go.* $module/*/*.go tests/go/csi-probes/go.* .ci/install-go-tools.sh | cksum)
    if [ "$(cat "$made/.stamp" 2>/dev/null)" = "$stamp" ]; then
        return
    fi
    echo "building Kubernetes"
    mkdir -p "$made"
    # Helm and kubelet look at it.
    version=$(sed -n 's|^\tk8s.io/kubernetes \(v[0-9.]*\).*|\1|p' $module/go.mod)
    about=k8s.io/component-base/version
    flags="-s -w -X $about.gitVersion=$version -X $about.gitMajor=1 -X $about.gitMinor=$(echo "$version" | cut -d . -f 2)"
    # Static, so that their images need nothing else.
    static_go() { CGO_ENABLED=0 GOBIN=$made GOFLAGS="-buildvcs=false -gcflags=all=-dwarf=false" go "$@"; }
    (cd $module && static_go build -ldflags "$flags" -o "$made/" tool) || return
    (cd tests/go/csi-probes && static_go build -ldflags "-s -w" -o "$made/" tool) || return
    # Its directory is called so.
    mv "$made/server" "$made/etcd"
    (cd $module && static_go test -c -vet=off -ldflags "$flags" -o "$made/conformance.test" ./conformance) || return
    echo "$stamp" >"$made/.stamp"
}
case $wanted in
*" kubernetes "*)
    kubernetes || failed kubernetes "a module of it"
    (cd tests/go/csi-addons && go build "$quick" -o "$directory/kubernetes/bin/" tool) || failed csi-addons "a module of it"
    # Each has a directory of its own, because two of the programs are called manager.
    for module in cloudnative-pg flux; do
        (cd tests/go/$module && CGO_ENABLED=0 go build "$quick" -o "$directory/kubernetes/$module/" tool) ||
            failed $module "a module of it"
    done
    ;;
esac

[ ! -s "$failures" ] || [ "${CI:-}" != true ]
