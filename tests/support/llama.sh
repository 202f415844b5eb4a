#!/usr/bin/env bash
# Prints the path of llama.cpp's server, and installs it from conda-forge if necessary (0.9 GB).
set -euo pipefail
cd "$(dirname "$0")/../.."
. bin/scripts/common.sh

prefix=$(cached llama)
conda_install "$prefix" 'llama.cpp=*=cpu*'
echo "$prefix/bin/llama-server"
