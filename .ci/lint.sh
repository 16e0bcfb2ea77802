#!/bin/sh
# `make check`: formatting, lints and type checks of the Rust, shell, Python and JavaScript code, the workflows
# and the dependencies.
set -eu
cd "$(dirname "$0")/.."
[ "${CI:-}" != true ] || export CARGO_INCREMENTAL=0
target=${CARGO_TARGET_DIR:-target}
.ci/install-dev-tools.sh
PATH=$(realpath "$target/dev-tools/bin"):$(realpath "$target/dev-tools/node/node_modules/.bin"):$PATH

cargo fmt --all --check
# node-init.sh predates the check.
find .ci cli packaging tests -name '*.sh' ! -name node-init.sh -exec shellcheck --external-sources {} +
shellcheck .ci/run packaging/debian/* tests/kubernetes/application/killing-kubectl/kubectl
ruff check --no-cache --config .config/ruff.toml .ci packaging tests
# The same files, except tests, which need no annotations.
ruff check --show-files --config .config/ruff.toml .ci packaging | grep -v '/chart_[^/]*$' |
    xargs mypy --strict --cache-dir "$target/dev-tools/mypy-cache"
tsc --project .config/dashboard
biome ci --error-on-warnings --config-path .config/dashboard metadata-raft/src/dashboard/web/*.[jt]s
if command -v actionlint >/dev/null && command -v cargo-deny >/dev/null; then
    actionlint .github/workflows/*.yml
    cargo-deny --locked --log-level error check bans licenses sources
else
    echo "SKIPPED actionlint and cargo-deny: install them, or micromamba" | tee -a "${ASHLAR_SKIPPED_LOG:-/dev/null}" >&2
    [ "${CI:-}" != true ]
fi
cargo clippy --workspace --keep-going --all-targets --features ashlar-cli/daemons --locked -- -D warnings
