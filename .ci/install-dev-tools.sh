#!/bin/sh
# Installs the linters, at pinned versions, into target/dev-tools.
# Usage: .ci/install-dev-tools.sh [browser]    browser: only Playwright, for the dashboard's tests
set -eu
cd "$(dirname "$0")/.."
tools=$(realpath -m "${CARGO_TARGET_DIR:-target}/dev-tools")
checkers="actionlint=1.7.12 cargo-deny=0.19.0"
linters="ruff==0.16.9 mypy==2.3.0 types-PyYAML==6.0.12.20260815"
playwright="playwright==1.66.1"

if [ "${1:-}" = browser ]; then
    [ "$(cat "$tools/browser/.stamp" 2>/dev/null)" != "$playwright" ] || exit 0
    python3 -m venv "$tools/browser"
    "$tools/browser/bin/pip" install --quiet --disable-pip-version-check --no-compile "$playwright"
    echo "$playwright" >"$tools/browser/.stamp"
    exit
fi

# TypeScript and Biome, for the dashboard.
if ! cmp -s .config/dashboard/package-lock.json "$tools/node/.stamp"; then
    command -v npm >/dev/null || .ci/install-tools.sh install npm
    mkdir -p "$tools/node"
    cp .config/dashboard/package.json .config/dashboard/package-lock.json "$tools/node"
    (cd "$tools/node" && npm ci --loglevel=error --ignore-scripts --no-audit --no-fund)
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
python3 -m venv "$tools/python"
# shellcheck disable=SC2086 # a list of packages
"$tools/python/bin/pip" install --quiet --disable-pip-version-check $linters
ln -sf ../python/bin/ruff ../python/bin/mypy "$tools/bin"
echo "$checkers $linters" >"$tools/.stamp"
