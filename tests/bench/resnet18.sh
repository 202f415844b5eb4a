#!/usr/bin/env bash
# Exports ResNet-18 from the Hugging Face hub to target/resnet18, for the benchmarks that need an
# ONNX classifier. They are skipped if the hub is unreachable.
set -euo pipefail
cd "$(dirname "$0")/../.."
. bin/scripts/common.sh

[ ! -d target/resnet18 ] || exit 0
checkpoint=$(fetch resnet18) || exit 0
mkdir -p target
make_work_dir target/resnet18
cp "$checkpoint"/* "$WORK"
"$PYTHON" -B tests/bench/resnet18.py "$WORK"
rm "$WORK/model.safetensors"
mv "$WORK" target/resnet18
