#!/usr/bin/env bash
# Creates a cached virtual environment with ONNX Runtime and OpenVINO, the baselines of
# `make bench-models` and `make bench-jobs`. Prints the path of its Python interpreter, or nothing
# if the installation fails.
set -euo pipefail
cd "$(dirname "$0")/../.."
. bin/scripts/common.sh

if environment=$(python_environment runtimes tests/bench/runtimes.txt); then
    echo "$environment/bin/python"
else
    say "runtimes: the Python baselines are skipped"
fi
