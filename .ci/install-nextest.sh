#!/bin/sh
# Installs the test runner into target/dev-tools/bin: conda-forge's build if it runs here, or else from source.
set -eu
cd "$(dirname "$0")/.."
tools=$(realpath -m "${CARGO_TARGET_DIR:-target}/dev-tools")
version=0.9.132
package=cargo-nextest-$version-hb17b654_0
sha256=a77214b86490ccf69d3f3fe90cdd25fb537d9b55a717b9ba86cc1b7ade0e45a1

is_installed() { "$tools/bin/cargo-nextest" --version 2>/dev/null | grep -qF " $version"; }
download() {
    [ "$(uname -m)" = x86_64 ] &&
        curl --fail --silent --show-error --location --connect-timeout 20 --max-time 600 --output "$archive" \
            "https://conda.anaconda.org/conda-forge/linux-64/$package.conda" &&
        echo "$sha256  $archive" | sha256sum --check --quiet &&
        unzip -p "$archive" "pkg-$package.tar.zst" | tar --zstd -xf - -C "$tools" bin/cargo-nextest
}

! is_installed || exit 0
echo "installing cargo-nextest $version"
mkdir -p "$tools"
archive=$(mktemp)
trap 'rm -f "$archive"' EXIT
{ download && is_installed; } ||
    CARGO_PROFILE_DEV_DEBUG=0 cargo install --locked --debug --force --root "$tools" "cargo-nextest@$version"
