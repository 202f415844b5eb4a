#!/usr/bin/env bash
# Installs the wheel for this machine into a new environment, and runs pytest in it. Run by
# `make python-test` and `make test`. The arguments go to pytest.
set -euo pipefail
cd "$(dirname "$0")/../.."
. bin/scripts/common.sh

# The new environment borrows the cached packages of the tests.
packages=$(python_environment python-tests tests/python/requirements.txt)
venv=$PWD/target/python
"$packages/bin/python" -m venv --clear --without-pip "$venv"
for site in "$venv"/lib/python*/site-packages; do
    echo "$packages"/lib/python*/site-packages >"$site/tests.pth"
done
"$venv/bin/python" -m pip install --quiet --disable-pip-version-check --no-deps --no-build-isolation .
PATH=$venv/bin:$PATH exec "$venv/bin/python" -B -m pytest "$@"
