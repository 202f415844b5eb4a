#!/usr/bin/env bash
# Installs the wheel for this machine into a new environment, and runs the benchmark in it.
# `make bench SUITE=features` runs this script.
set -euo pipefail
cd "$(dirname "$0")/../../.."
. bin/scripts/common.sh

wheel_environment python tests/python/requirements.txt
PYTHONPATH=$PWD/tests/bench/peers exec target/python/bin/python -B -u tests/bench/features/main.py "$@"
