#!/bin/sh
# Installs the linters, at pinned versions, into target/dev-tools/bin.
set -eu
cd "$(dirname "$0")/.."
tools=$(realpath -m "${CARGO_TARGET_DIR:-target}/dev-tools")
checkers="actionlint=1.7.12 cargo-deny=0.19.0"
linters="ruff==0.16.9 mypy==2.3.0 types-PyYAML==6.0.12.20260815"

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
