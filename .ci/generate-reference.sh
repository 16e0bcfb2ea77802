#!/bin/sh
# Runs generate_reference.py with a Python that has PyYAML.
set -eu
cd "$(dirname "$0")/.."
.ci/install-dev-tools.sh browser
exec "${CARGO_TARGET_DIR:-target}/dev-tools/browser/bin/python3" .ci/generate_reference.py "$@"
