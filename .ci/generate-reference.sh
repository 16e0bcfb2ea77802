#!/bin/sh
# Runs generate_reference.py with a Python that has PyYAML.
set -eu
cd "$(dirname "$0")/.."
python=$(.ci/install-dev-tools.sh python)
exec "$python/python3" .ci/generate_reference.py "$@"
