#!/bin/sh
# Pushes the images and the chart of a release, and points its chart and manifest to that registry.
# Usage: packaging/publish.sh RELEASE_DIRECTORY REGISTRY      after `skopeo login` and `helm registry login`
set -eu
release=$(realpath -m "${1:?usage: publish.sh RELEASE_DIRECTORY REGISTRY}")
registry=${2:-}
cd "$(dirname "$0")/.."
. packaging/common.sh

echo "$registry" | grep -Eqx '(localhost|[a-z0-9-]+(\.[a-z0-9-]+)+)(:[0-9]+)?(/[a-z0-9._-]+)*' ||
    fail "REGISTRY must be a host and an optional path, such as registry.example.org/storage"
chart=$release/ashlar-$version.tgz
[ -e "$chart" ] || fail "$release has no release $version; run make release first"
(cd "$release" && sha256sum --quiet --check SHA256SUMS) || fail "$release has changed; run make release again"
need_release_tools

# A version never changes its meaning. Publishing the same images again completes an interrupted run.
for image in ashlar ashlar-node; do
    if error=$(skopeo inspect --raw "docker://$registry/$image:$version" 2>&1 >/dev/null); then
        [ "$(digest "docker://$registry/$image:$version")" = "$(digest "oci-archive:$release/$image-$version.oci.tar")" ] ||
            fail "$registry/$image:$version exists with other contents; raise the version"
    elif ! echo "$error" | grep -Eqi 'manifest unknown|name unknown|not found'; then
        fail "cannot tell whether $registry/$image:$version exists: $error"
    fi
done
for image in ashlar ashlar-node; do
    skopeo copy --quiet --all --preserve-digests "oci-archive:$release/$image-$version.oci.tar" "docker://$registry/$image:$version"
done
packaging/chart.py "$chart" "$release" --registry "$registry"
write_checksums "$release"
# Last, so that no chart names a missing image.
helm push "$chart" "oci://$registry/charts"
echo "Install it with: helm install ashlar oci://$registry/charts/ashlar --version $version"
