#!/usr/bin/env bash
# Installs the wheel beside the exporter's packages, and tests the programs in bin/examples and the
# commands of the how-to pages. Run by `make examples`. The arguments go to pytest.
set -euo pipefail
cd "$(dirname "$0")/../.."

venv=$PWD/target/examples
site='import site; print(site.getsitepackages()[0])'
tests/models/python.sh -m venv "$venv"
tests/models/python.sh -c "$site" >"$("$venv/bin/python" -c "$site")/exporter.pth"
install=("$venv/bin/python" -m pip install --quiet --disable-pip-version-check)
"${install[@]}" --requirement tests/examples/requirements.txt
"${install[@]}" --force-reinstall --no-deps --no-build-isolation .
export PYTHONPATH=$PWD/tests/python
PATH=$venv/bin:$(tests/support/minio.sh):$PATH exec python -B -m pytest tests/examples "$@"
