#!/bin/sh
# Turns built binaries into the files of a release (docs/development/releasing.md). Needs root.
# Usage: [REGISTRY=HOST/PATH] packaging/release.sh OUTPUT_DIRECTORY ARCHITECTURE=BINARY_DIRECTORY...
set -eu
umask 022
output=$(realpath -m "${1:?usage: release.sh OUTPUT_DIRECTORY ARCHITECTURE=BINARY_DIRECTORY...}")
shift
cd "$(dirname "$0")/.."
. packaging/common.sh

[ $# -gt 0 ] || fail "name the binaries, as in amd64=target/release"
for field in version appVersion; do
    grep -qx "$field: $version" charts/ashlar/Chart.yaml || fail "$field in Chart.yaml is not $version, as in Cargo.toml"
done
[ ! -e "$output" ] || ls "$output"/ashlar-node-*.oci.tar >/dev/null 2>&1 ||
    fail "$output is no earlier release; move it away"
need_release_tools
CI=true .ci/install-tools.sh install dpkg-dev
.ci/install-conda.sh "$target/syft" syft=1.44.0

# The result appears whole or not at all.
work=$target/release-work
files=$work/files
rm -rf "$work"
mkdir -p "$files" "$work/plugin" "$work/crates"
trap 'rm -rf "$work"' EXIT
buildah() { command buildah --root "$work/storage" --runroot "$work/run" --storage-driver vfs "$@"; }
# sbom SOURCE NAME
sbom() {
    SYFT_CHECK_FOR_APP_UPDATE=false SYFT_FILE_METADATA_SELECTION=none "$target/syft/bin/syft" scan "$1" --quiet \
        --source-name "$2" --source-version "$version" --output "spdx-json=$files/$2-$version.spdx.json"
}

packaging/notices.py >"$files/THIRD-PARTY-NOTICES.txt"
packaging/notices.py --lock >"$work/crates/Cargo.lock"
sbom "dir:$work/crates" ashlar-crates
cp LICENSE "$files/THIRD-PARTY-NOTICES.txt" "$work/plugin"

for image in ashlar ashlar-node; do buildah manifest create $image >/dev/null; done
for argument; do
    architecture=${argument%%=*}
    binaries=${argument#*=}
    echo "== $architecture"
    eval "$(packaging/cross.sh "$architecture")"
    [ "$("$binaries/ashlar" --version)" = "ashlar $version" ] || fail "$binaries has no binaries of version $version"
    if grep -q ASHLAR_DISK_FAULTS "$binaries/storage-daemon"; then fail "$binaries was built with test features"; fi

    packaging/deb.sh "$binaries" "$files" >/dev/null
    "$STRIP" --strip-unneeded -o "$work/plugin/kubectl-ashlar" "$binaries/kubectl-ashlar"
    tar -C "$work/plugin" --owner=0 --group=0 -czf "$files/kubectl-ashlar-$version-linux-$architecture.tar.gz" \
        kubectl-ashlar LICENSE THIRD-PARTY-NOTICES.txt
    CI=true .ci/images.sh "$binaries" "$work/$architecture"
    for image in ashlar ashlar-node; do
        buildah manifest add $image "oci-archive:$work/$architecture/$image.tar" >/dev/null
        sbom "oci-archive:$work/$architecture/$image.tar" "$image-image-$architecture"
    done
done
for image in ashlar ashlar-node; do
    buildah manifest push --quiet --all --format oci $image "oci-archive:$files/$image-$version.oci.tar"
done

daemons=$(digest "oci-archive:$files/ashlar-$version.oci.tar")
node=$(digest "oci-archive:$files/ashlar-node-$version.oci.tar")
packaging/chart.py charts/ashlar "$files" --daemons "$daemons" --node "$node" ${REGISTRY:+--registry "$REGISTRY"}
write_checksums "$files"
rm -rf "$output"
mkdir -p "${output%/*}"
mv "$files" "$output"
(cd "$output" && pwd && du -h -- *)
