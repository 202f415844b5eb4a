#!/usr/bin/env bash
# Installs the wheel for this machine into a new environment, and runs pytest in it. Run by
# `make test SUITE=python` and `make test`. The arguments go to pytest.
set -euo pipefail
cd "$(dirname "$0")/../.."
. bin/scripts/common.sh

wheel_environment python tests/python/requirements.txt
PATH=$PWD/target/python/bin:$PATH exec python -B -m pytest "$@"
