#!/usr/bin/env bash
# Prints a directory that has `minio`, for tests and benchmarks. Installs it into the user's cache
# unless it is in PATH.
set -euo pipefail
cd "$(dirname "$0")/../.."
. bin/scripts/common.sh

if command -v minio >/dev/null; then
    dirname "$(command -v minio)"
    exit
fi
prefix=$(cached minio)
(conda_install "$prefix" minio-server) || say "MinIO cannot be installed, so the parts that need it are skipped"
echo "$prefix/bin"
