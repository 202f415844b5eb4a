#!/usr/bin/env bash
# Runs main.py with the libraries that it compares with, in an environment that borrows the
# exporter's packages. Run by `make test SUITE=models`.
set -euo pipefail
cd "$(dirname "$0")/../.."

DLC_PYTHON=$(tests/models/python.sh -c 'import sys; print(sys.executable)')
export DLC_PYTHON
venv=$(tests/support/environment.sh models)
export PYTHONPATH=$PWD/src/clients/python:$PWD/src/inference/import/python:$PWD/tests/python:$PWD/tests/python/preprocessing:$PWD/tests/reference
exec "$venv/bin/python" -B tests/models/main.py "$@"
