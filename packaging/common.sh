# shellcheck shell=sh
# What the release scripts share. They source it in the root of the repository.
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
version=$(sed -n 's/^version = "\(.*\)"$/\1/p' Cargo.toml)
export version

fail() {
    echo "${0##*/}: $1" >&2
    exit 1
}

# Installs helm, skopeo and PyYAML, and puts them on the PATH.
need_release_tools() {
    CI=true .ci/install-tools.sh install skopeo python3-yaml
    CI=true .ci/install-go-tools.sh helm
    PATH=$(.ci/install-go-tools.sh --directory):$PATH
    python3 -c 'import yaml' 2>/dev/null || PATH=/usr/bin:$PATH
}

# digest IMAGE: the digest of an image or index, given as skopeo names it.
digest() {
    skopeo inspect --raw "$1" >"$target/manifest.json"
    skopeo manifest-digest "$target/manifest.json"
}

# write_checksums DIRECTORY
write_checksums() (
    cd "$1" || exit
    rm -f SHA256SUMS
    sums=$(sha256sum -- *)
    echo "$sums" >SHA256SUMS
)
