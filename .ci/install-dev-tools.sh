#!/bin/sh
# Installs the linters, at pinned versions, into target/dev-tools.
# Usage: .ci/install-dev-tools.sh [python | browser]
#   python: only the tests' Python, with PyYAML. Prints the directory of its programs.
#   browser: the same, with Playwright.
set -eu
cd "$(dirname "$0")/.."
tools=$(realpath -m "${CARGO_TARGET_DIR:-target}/dev-tools")
checkers="actionlint=1.7.12 cargo-deny=0.19.0"
linters="ruff==0.17.9 mypy==2.5.0 types-PyYAML==6.0.12.20261230"

python=$(cat .python-version)
found=$(python3 --version 2>/dev/null | cut -d ' ' -f 2)
printf '%s\n' "$python" "${found:-0}" | sort --check=quiet --version-sort ||
    { echo "Python $python or newer is needed, but ${found:-none} is installed" >&2 && exit 1; }

if [ $# -gt 0 ]; then
    tests=$tools/tests
    libraries=PyYAML==6.0.5
    [ "$1" != browser ] || libraries="$libraries playwright==1.66.1"
    [ -e "$tests/.$python" ] || { python3 -m venv --clear "$tests" && touch "$tests/.$python"; }
    for library in $libraries; do
        [ ! -e "$tests/.$library" ] || continue
        "$tests/bin/pip" install --quiet --disable-pip-version-check --no-compile "$library" >&2
        touch "$tests/.$library"
    done
    echo "$tests/bin"
    exit
fi

# TypeScript and Biome, for the dashboard.
if ! cmp -s .config/dashboard/package-lock.json "$tools/node/.stamp"; then
    mkdir -p "$tools/node"
    cp .config/dashboard/package.json .config/dashboard/package-lock.json "$tools/node"
    (cd "$tools/node" && npm ci --engine-strict --loglevel=error --ignore-scripts --no-audit --no-fund)
    cp .config/dashboard/package-lock.json "$tools/node/.stamp"
fi

[ "$(cat "$tools/.stamp" 2>/dev/null)" != "$checkers $linters" ] || exit 0
.ci/install-tools.sh lint
mkdir -p "$tools/bin"

# Without micromamba, lint.sh reports these as skipped.
# shellcheck disable=SC2086 # a list of packages
if .ci/install-conda.sh "$tools/checkers" $checkers; then
    ln -sf ../checkers/bin/actionlint ../checkers/bin/cargo-deny "$tools/bin"
else
    checkers=
fi
python3 -m venv --clear "$tools/python"
# shellcheck disable=SC2086 # a list of packages
"$tools/python/bin/pip" install --quiet --disable-pip-version-check $linters
ln -sf ../python/bin/ruff ../python/bin/mypy "$tools/bin"
echo "$checkers $linters" >"$tools/.stamp"
