#!/usr/bin/env bash
# Exports ResNet-18 from the Hugging Face hub to target/resnet18, for the benchmarks that need an
# ONNX classifier. They are skipped if the hub is unreachable.
set -euo pipefail
cd "$(dirname "$0")/../.."
. bin/scripts/common.sh
. models/hub.sh

need_python
lock_hub_cache
[ ! -d target/resnet18 ] || exit 0
mkdir -p target
make_work_dir target/resnet18
if hub_download timm/resnet18.a1_in1k config.json \
    a15887d36094642dbffa237f2c7b66101d7f8ab704c45981b9fafb107cd99d28 "$WORK" &&
    hub_download timm/resnet18.a1_in1k model.safetensors \
        80c49dee3da4822c009c5a7fe591e9223c5a2cfcf95a4067ca4dfb5a7b89c612 "$WORK"; then
    "$PYTHON" -B tests/bench/resnet18.py "$WORK"
    rm "$WORK/model.safetensors"
    mv "$WORK" target/resnet18
fi
