#!/bin/sh
# `make check`: formatting, lints and type checks of the Rust, shell and Python code.
set -eu
cd "$(dirname "$0")/.."
target=${CARGO_TARGET_DIR:-target}
.ci/install-dev-tools.sh
PATH=$(realpath "$target/dev-tools/bin"):$PATH

cargo fmt --all --check
# node-init.sh predates the check.
find .ci packaging tests -name '*.sh' ! -name node-init.sh -exec shellcheck {} +
shellcheck .ci/run packaging/debian/*
ruff check --no-cache --config .config/ruff.toml .ci tests
# The same files, except tests, which need no annotations.
ruff check --show-files --config .config/ruff.toml .ci | grep -v '/chart_[^/]*$' |
    xargs mypy --strict --cache-dir "$target/dev-tools/mypy-cache"
cargo clippy --workspace --keep-going --all-targets --features ashlar-cli/daemons --locked -- -D warnings
