#!/usr/bin/env bash
# Usage: environment.sh data|models|transformers4|keras|img2dataset
# Prints the directory of a Python environment with reference libraries, and installs it if necessary.
set -euo pipefail
cd "$(dirname "$0")/../.."
. bin/scripts/common.sh

# borrowing_environment NAME REQUIREMENTS: it borrows the exporter's packages, which have 2 GB.
borrowing_environment() {
    local exporter site stamp venv
    venv=$(cached "$1") || exit 1
    take_lock "$venv.lock"
    exporter=$(tests/models/python.sh -c 'import sys; print(sys.executable)')
    stamp=$(echo "$exporter" && cat "$2")
    if [ "$(cat "$venv/installed" 2>/dev/null)" != "$stamp" ]; then
        "$exporter" -m venv --clear "$venv"
        site='import sysconfig; print(sysconfig.get_path("purelib"))'
        "$exporter" -c "$site" >"$("$venv/bin/python" -c "$site")/exporter.pth"
        install_requirements "$venv" "$2" >&2
        echo "$stamp" >"$venv/installed"
    fi
    echo "$venv"
}

case $1 in
data) python_environment python-tests tests/python/requirements.txt ;;
models) borrowing_environment model-tests tests/models/requirements.txt ;;
transformers4) borrowing_environment transformers4 tests/models/transformers4-requirements.txt ;;
keras) python_environment keras tests/models/keras-requirements.txt ;;
img2dataset) python_environment img2dataset tests/reference/img2dataset-requirements.txt ;;
*) fail "there is no environment $1" "Choose data, models, transformers4, keras or img2dataset." ;;
esac
