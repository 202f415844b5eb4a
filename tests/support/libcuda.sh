#!/usr/bin/env bash
# Installs NVIDIA's driver library in the user's cache, and prints its path. It needs no GPU.
set -euo pipefail
cd "$(dirname "$0")/../.."
. bin/scripts/common.sh

prefix=$(cached cuda-driver)
conda_install "$prefix" cuda-compat-impl
find "$prefix" -name libcuda.so.1 -print -quit
