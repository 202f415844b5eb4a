#!/usr/bin/env bash
# Runs main.py with the libraries that it compares with, in an environment that borrows the
# exporter's packages. Run by `make model-test`.
set -euo pipefail
cd "$(dirname "$0")/../.."
. bin/scripts/common.sh

DLC_PYTHON=$(tests/models/python.sh -c 'import sys; print(sys.executable)')
export DLC_PYTHON
venv=$(cache_dir)/model-tests
stamp=$(echo "$DLC_PYTHON" && cat tests/models/requirements.txt)
if [ "$(cat "$venv/installed" 2>/dev/null)" != "$stamp" ]; then
    "$DLC_PYTHON" -m venv --clear "$venv"
    site='import sysconfig; print(sysconfig.get_path("purelib"))'
    "$DLC_PYTHON" -c "$site" >"$("$venv/bin/python" -c "$site")/exporter.pth"
    install_requirements "$venv" tests/models/requirements.txt
    echo "$stamp" >"$venv/installed"
fi
export PYTHONPATH=$PWD/src/python:$PWD/tests/python/preprocessing
exec "$venv/bin/python" -B tests/models/main.py "$@"
