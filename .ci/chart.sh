#!/bin/sh
# The chart: lint, rendering, schemas of Kubernetes, what the values' schema must refuse, flags and paths against the
# programs, metrics against their reference, alerts by Prometheus' own tool, the pods with the real programs.
# Usage: .ci/chart.sh [DIRECTORY_OF_PROGRAMS [rendering|refusals|settings|pods]]
set -eu
cd "$(dirname "$0")/.."
programs=${1:-${CARGO_TARGET_DIR:-target}/debug}
chart=charts/ashlar
# Without a cluster, Helm would assume the version that it was built for.
version=1.36.3
schemas=${CARGO_TARGET_DIR:-target}/chart/schemas
passed=0

skip() {
    echo "SKIPPED $1" >&2
    [ "${CI:-}" != true ]
    exit
}
fail() {
    echo "FAILED: $1" >&2
    exit 1
}
ok() {
    passed=$((passed + 1))
    echo "ok: $1"
}
render() {
    name=$1
    shift
    helm template ashlar $chart --namespace ashlar-system --kube-version $version "$@" >"$out/$name.yaml" 2>"$out/$name.err"
}

.ci/install-go-tools.sh helm kubeconform
debian=${CARGO_TARGET_DIR:-target}/debian
PATH=$(.ci/install-go-tools.sh --directory):$PATH:$debian/usr/bin
command -v helm >/dev/null || skip "the chart: there is no helm"
python=$(.ci/install-dev-tools.sh python) || skip "the chart: there is no Python with PyYAML"
PATH=$python:$PATH

# The rendered objects, against Kubernetes, Prometheus and the programs.
rendering() {
    command -v promtool >/dev/null || .ci/install-tools.sh extract "$debian" prometheus
    command -v kubeconform >/dev/null || skip "the chart: there is no kubeconform"
    command -v promtool >/dev/null || skip "the chart: there is no promtool"

    # --- it renders ---
    for values in "" "--values $chart/ci/full-values.yaml"; do
        # shellcheck disable=SC2086 # one argument or two
        helm lint --strict --kube-version $version $chart $values >"$out/lint" || fail "lint: $(cat "$out/lint")"
    done
    ok "helm lint, with default and with full values"
    render default || fail "$(cat "$out/default.err")"
    render full --is-upgrade --values $chart/ci/full-values.yaml || fail "$(cat "$out/full.err")"
    render full-ipv6 --values $chart/ci/full-values.yaml --set ipFamily=IPv6 || fail "$(cat "$out/full-ipv6.err")"
    helm template ashlar $chart --namespace ashlar-system --kube-version 1.31.0 >"$out/oldest.yaml"
    if helm template ashlar $chart --kube-version 1.30.0 >/dev/null 2>&1; then fail "accepted: Kubernetes 1.30"; fi
    # The two commands of docs/install/kubernetes.md.
    render quick --set 'metadata.persistence.type=hostPath,metadata.persistence.hostPath.nodes={a,b,c}' \
        --set 'storage.disks={/dev/disk/by-id/nvme-SAMSUNG_MZQL2*}' || fail "$(cat "$out/quick.err")"
    # One node: only classes whose values say so want more replicas than the pool gives, which could not be placed.
    render one-node --set metadata.members=1,metadata.initialMembers=1,pool.replicas=1 \
        --set 'metadata.persistence.type=hostPath,metadata.persistence.hostPath.nodes={a}' || fail "$(cat "$out/one-node.err")"
    if grep '^  replicas: "[2-5]"$' "$out/one-node.yaml"; then fail "a class wants more replicas than there are nodes"; fi
    grep -q '^  replicas: "5"$' "$out/full.yaml" || fail "a class does not want the replicas that its values name"
    # Where certificates come from.
    render cert-manager --set certificates.source=certManager,backups.enabled=true || fail "$(cat "$out/cert-manager.err")"
    render own-certificates --set certificates.source=existing,backups.enabled=true,certificates.hostDirectory=/etc/ashlar/tls \
        --set 'certificates.existingSecrets.metadata=a,certificates.existingSecrets.node=b,certificates.existingSecrets.client=c' \
        --set 'certificates.existingSecrets.controller=d,certificates.existingSecrets.admin=e' || fail "$(cat "$out/own-certificates.err")"
    render job --set certificates.source=job,networkPolicies.enabled=true --set 'networkPolicies.nodeCIDRs={10.0.0.0/8}' || fail "$(cat "$out/job.err")"
    sed -n '/^# two-nodes.yaml/,/^```/p' docs/install/two-nodes.md | sed '$d' >"$out/two-nodes.values"
    render two-nodes --values "$out/two-nodes.values" || fail "$(cat "$out/two-nodes.err")"
    render insecure --set certificates.enabled=false,metrics.enabled=false || fail "$(cat "$out/insecure.err")"
    for platform in "$chart"/platforms/*.yaml; do
        render "platform-$(basename "$platform" .yaml)" --values "$platform" || fail "$platform"
    done
    ok "helm template, with default, full, IPv6 and the documents' values, and all sources of certificates"
    rm -rf "$out/reused"
    cp -r $chart "$out/reused"
    for values in "$chart"/ci/released-values*.yaml; do
        cp "$values" "$out/reused/values.yaml"
        helm template ashlar "$out/reused" --namespace ashlar-system --kube-version $version --is-upgrade \
            --set 'backups.enabled=true,certificates.enabled=false,csi.shares.enabled=true,networkPolicies.enabled=true,networkPolicies.nodeCIDRs={10.0.0.0/8}' \
            --set 'mirroring.enabled=true,mirroring.peer=peer:7430,mirroring.linkSecretName=link,csiAddons.enabled=true' \
            >"$out/reused-$(basename "$values")" || fail "helm upgrade --reuse-values, with $values"
    done
    ok "helm template, with the defaults of each release"
    helm show values $chart | python3 -c 'import sys, yaml; yaml.safe_load(sys.stdin)'
    helm template ashlar $chart --namespace ashlar-system --kube-version $version --show-only templates/NOTES.txt >/dev/null 2>&1 || true

    # --- Kubernetes would take it ---
    if .ci/kubernetes-schemas.sh "$schemas"; then
        conform() {
            # The description of SnapshotMetadataService is in no module of the proxy.
            kubeconform -skip SnapshotMetadataService -strict -summary -schema-location "$schemas/{{ .ResourceKind }}{{ .KindSuffix }}.json" "$@"
        }
        conform "$out/default.yaml" "$out/full.yaml" "$out/full-ipv6.yaml" "$out/quick.yaml" "$out/oldest.yaml" \
            "$out/own-certificates.yaml" "$out/job.yaml" "$out/insecure.yaml" "$out"/reused-*.yaml "$out"/platform-*.yaml $chart/examples/*.yaml || fail "kubeconform"
        ok "kubeconform -strict, custom resources included"
        sed 's/maxSurge/maxSurges/' "$out/default.yaml" >"$out/wrong.yaml"
        if conform "$out/wrong.yaml" >/dev/null; then fail "kubeconform accepts a misspelt field"; fi
        sed 's/^  groups:$/  group:/' "$out/full.yaml" >"$out/wrong.yaml"
        if conform "$out/wrong.yaml" >/dev/null; then fail "kubeconform accepts a misspelt field of a PrometheusRule"; fi
        ok "kubeconform refuses a misspelt field"
    else
        skip "kubeconform: the API descriptions of Kubernetes could not be fetched"
    fi

    # --- safety of upgrades, in what is rendered ---
    python3 .ci/chart_rules.py "$out/default.yaml" "$out/full.yaml" "$out/cert-manager.yaml" "$out/own-certificates.yaml" "$out/job.yaml" "$out/insecure.yaml" || fail "rules of the chart"
    ok "least privilege, hand-over and persistence are as they must be"

    # --- metrics ---
    python3 .ci/chart_metrics.py docs/reference/metrics.md "$out/full.yaml" "$out" || fail "metrics of rules and dashboards"
    promtool check rules "$out/rules.yaml" "$out/dashboards.yaml" >"$out/promtool" 2>&1 || fail "rules and dashboards: $(cat "$out/promtool")"
    cp $chart/ci/rules-tests.yaml "$out/"
    promtool test rules "$out/rules-tests.yaml" >"$out/promtool" 2>&1 || fail "alerts and objectives: $(cat "$out/promtool")"
    sed -n 's/^ *- alert: //p' $chart/rules.yaml >"$out/alerts"
    while read -r alert; do
        grep -q "alertname=\"$alert\"" $chart/ci/rules-tests.yaml || fail "$alert has no test in ci/rules-tests.yaml"
    done <"$out/alerts"
    ok "metrics of rules and dashboards; $(wc -l <"$out/alerts") alerts fire when they must, and not before"
    mkdir -p "$out/wrong"
    sed 's/ashlar_metadata_is_leader/ashlar_metadata_is_leading/' "$out/full.yaml" >"$out/wrong.yaml"
    if python3 .ci/chart_metrics.py docs/reference/metrics.md "$out/wrong.yaml" "$out/wrong" >/dev/null; then fail "not noticed: a misspelt metric"; fi
    sed 's/sum by (state)/sum by state/' "$out/dashboards.yaml" >"$out/wrong/dashboards.yaml"
    if promtool check rules "$out/wrong/dashboards.yaml" >/dev/null 2>&1; then fail "not noticed: a query of a dashboard that is none"; fi
    ok "a misspelt metric and a malformed query are noticed"

    # --- programs ---
    python3 .ci/chart_flags.py "$programs" "$out/default.yaml" "$out/full.yaml" "$out/quick.yaml" "$out/own-certificates.yaml" "$out/job.yaml" "$out/insecure.yaml" -- \
        docs/*.md docs/development/*.md docs/install/*.md docs/operations/*.md docs/recovery/*.md docs/reference/*.md \
        docs/runbooks/*.md docs/volumes/*.md README.md ARCHITECTURE.md CHANGELOG.md CONTRIBUTING.md ||
        fail "flags and paths"
    for wrong in 's/--capacity-ownerref-level/--capacity-owner-level/' 's/--data-listen=/--data-listens=/' 's/, --volumes]/, --volume]/' 's/--endpoint=unix:\/\/\/csi/--endpoint=unix:\/\/\/cis/'; do
        sed "$wrong" "$out/default.yaml" >"$out/wrong.yaml"
        if python3 .ci/chart_flags.py "$programs" "$out/wrong.yaml" >/dev/null; then fail "not noticed: $wrong"; fi
    done
    ok "every flag and path is known to the programs"
}

# Values that must be refused, and why.
refusals() {
    refused() {
        wanted=$1
        shift
        if render refused "$@"; then fail "accepted: $*"; fi
        grep -q -- "$wanted" "$out/refused.err" || fail "$* is refused, but with: $(cat "$out/refused.err")"
    }
    additional="additional propert"
    # Every object of the values refuses a key that it does not know.
    python3 .ci/chart_objects.py $chart/values.yaml >"$out/objects"
    while read -r path; do
        refused "$additional" --set "${path}typo=1"
    done <"$out/objects"
    refused "$additional" --set storageClasses[0].name=x,storageClasses[0].parameters.replica=3
    refused "$additional" --set storage.groups[0].name=x,storage.groups[0].nodeSelector.a=b,storage.groups[0].disk=/dev/sdb
    refused "nodeSelector" --set storage.groups[0].name=x,'storage.groups[0].disks={/dev/sdb}'
    refused "disks" --set 'storage.disks={sdb}'
    refused "members" --set metadata.members=2
    refused "members" --set metadata.members=three
    refused "fstype" --set 'storageClasses[0].name=x,storageClasses[0].parameters.csi\.storage\.k8s\.io/fstype=btrfs'
    refused "replicas" --set storageClasses[0].name=x,storageClasses[0].parameters.replicas=6
    refused "writeBandwidth" --set storageClasses[0].name=x,storageClasses[0].parameters.writeBandwidth=100MBit
    refused "shareSecret" --set storageClasses[0].name=x,storageClasses[0].parameters.shareSecret=Keys
    refused "secretName" --set storageClasses[0].name=x,storageClasses[0].parameters.pool=a,storageClasses[0].encryption.discard=true
    refused "disks" --set 'storage.groups[0].name=x,storage.groups[0].nodeSelector.a=b,storage.groups[0].disks={sdb}'
    refused "updateStrategy" --set storage.updateStrategy=Recreate
    refused "stored" --set storage.sizing.stored=30
    refused "ioThreads" --set nbdClient.ioThreads=many
    refused "digest" --set image.node.digest=latest
    refused "cannot be stored on" --set metadata.persistence.storageClassName=ashlar
    refused "no entry named" --set defaultStorageClass=other
    refused "ioBackend" --set ioBackend=aio
    refused "kubeletDir" --set csi.kubeletDir=var/lib/kubelet
    refused "network" --set storage.network=10.0.0.1
    refused "keepFreePercent" --set storage.hostDisk.keepFreePercent=5
    refused "snapshotSpaceLimit" --set storageClasses[0].name=x,storageClasses[0].parameters.snapshotSpaceLimit=much
    refused "port" --set metadata.port=70000
    # What the templates refuse.
    refused "initialMembers" --set metadata.members=1
    refused "must name 3 nodes" --set metadata.persistence.type=hostPath
    refused "a node twice" --set 'metadata.persistence.type=hostPath,metadata.persistence.hostPath.nodes={a,a,b}'
    refused "nodeCIDRs is needed" --set networkPolicies.enabled=true
    refused "existingSecrets.admin is needed" --set certificates.source=existing
    refused "storage.dataTls needs certificates.enabled" --set storage.dataTls=true,certificates.enabled=false
    refused "encryption.vault.address is needed" --set encryption.vault.audience=vault
    refused "encryption.vault.caCert is needed" --set encryption.vault.audience=vault,encryption.vault.address=https://vault:8200
    refused "needs Kubernetes 1.36" --set csi.preventPodSchedulingIfMissing=true --kube-version 1.35.0
    refused "excludes certificates.hostDirectory" --set certificates.perNode.enabled=true,certificates.hostDirectory=/etc/tls
    refused "caSecretName is needed" --set certificates.perNode.enabled=true,certificates.source=certManager,certificates.certManager.issuerRef.name=x
    refused "dnsPorts" --set 'networkPolicies.dnsPorts={0}'
    refused "needs metrics.enabled" --set metrics.enabled=false,metrics.serviceMonitor.enabled=true
    refused "prometheusRule.enabled needs metrics.enabled" --set metrics.enabled=false,metrics.prometheusRule.enabled=true
    refused "needs snapshots.enabled" --set snapshotMetadata.enabled=true
    refused "groups.enabled needs snapshots.enabled" --set snapshots.groups.enabled=true
    refused "mirroring needs peer" --set mirroring.enabled=true
    refused "peer" --set mirroring.peer=https://example.com
    refused "needs backups.enabled" --set backups.repository=s3://bucket
    refused "repositoryKey needs" --set backups.repositoryKey=key
    refused "needs backups.repository" --set 'storageClasses[0].name=x,storageClasses[0].parameters.backupSchedule=@daily'
    refused "tlsSecretName" --set snapshotMetadata.enabled=true,snapshots.enabled=true
    refused "only one class" --values $chart/ci/full-values.yaml --set storageClasses[1].default=true,storageClasses[1].name=x,storageClasses[1].parameters.pool=a --set storageClasses[0].default=true,storageClasses[0].name=y,storageClasses[0].parameters.pool=a
    ok "misspelt keys ($(wc -l <"$out/objects") objects) and wrong values are refused, with the reason"
}

# The effect of values, upgrades and a release.
settings() {
    render default || fail "$(cat "$out/default.err")"
    python3 .ci/chart_upgrades.py $chart $version "$out/default.yaml" || fail "upgrades"
    ok "an upgrade that would break what runs is refused, by what is in the cluster"

    python3 .ci/chart_settings.py $chart $version || fail "settings"
    ok "hooks, accounts, network policies, scheduling, threads and memory follow the values"

    python3 .ci/chart_release.py $chart $version || fail "the released chart"
    ok "a released chart pins its images, and its manifest has no keys"
}

# The pods and the fio Job, with the real programs.
pods() {
    command -v fio >/dev/null || skip "the fio Job and the chart's pods: there is no fio"
    python3 .ci/chart_fio.py $chart/examples/fio.yaml "$out" || fail "the fio Job"
    ok "the fio Job measures a file, and fails if fio does"

    # --- the pods run ---
    unshare --net --pid --mount-proc --fork ip link add br0 type bridge 2>/dev/null || skip "the chart's pods: no namespaces"
    render pods --is-upgrade --set backups.enabled=true,storage.dataTls=true --set 'metadata.persistence.type=hostPath,metadata.persistence.hostPath.nodes={node-1,node-2,node-3}' \
        --set 'storage.disks={/dev/disk/by-id/nvme-MODEL_*},storage.exclude={/dev/nvme2n1}' || fail "$(cat "$out/pods.err")"
    python3 .ci/chart_pods.py "$programs" "$out/pods.yaml" || fail "the pods"
    ok "the rendered pods run with the real programs"
}

for part in ${2:-rendering refusals settings pods}; do
    out=${CARGO_TARGET_DIR:-target}/chart/$part
    mkdir -p "$out"
    $part
done
echo "chart: $passed passed"
