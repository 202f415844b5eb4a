#!/usr/bin/env bash
# Fetches the native libraries (libjpeg-turbo, and the CPU builds of ONNX Runtime, OpenVINO and
# libtorch) into the user's cache, and links them into .deps, where .cargo/config.toml expects them.
# Run by `make deps`.
set -euo pipefail
cd "$(dirname "$0")/../.."
. bin/scripts/common.sh

mkdir -p .deps
libraries=(libjpeg onnxruntime libtorch)
if has_openvino; then
    libraries+=(openvino)
fi
for library in "${libraries[@]}"; do
    directory=$(fetch "$library")
    variable=${library^^}
    # If the variable names the user's own installation, Cargo sees it in the environment.
    if [ -z "${!variable:-}" ] && [ ! ".deps/$library" -ef "$directory" ]; then
        ln --symbolic --force --no-target-directory "$directory" ".deps/$library"
    fi
done
