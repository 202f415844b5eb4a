#!/usr/bin/env bash
# Installs the wheel beside Ray, Daft and Spark, but without torch, and tests `dlc.Predictor` in
# each. Run by `make test SUITE=engines`. The arguments go to pytest.
set -euo pipefail
cd "$(dirname "$0")/../.."
. bin/scripts/common.sh

need_java
wheel_environment engine tests/engines/requirements.txt
# The workers import the tests' modules too.
export PYTHONPATH=$PWD/tests/engines:$PWD/tests/python PYTHONDONTWRITEBYTECODE=1
PATH=$PWD/target/engine/bin:$PATH exec python -m pytest tests/engines "$@"
