#!/usr/bin/env bash
# Usage: bundle.sh BIN ROOT
#
# Writes the files of the wheel that are not Python into ROOT. Run by wheel_hook.py, through make.
# libtorch, OpenVINO and the pretrained weights are left out: nodes fetch them on first use.
set -euo pipefail
cd "$(dirname "$0")/../.."
. bin/scripts/common.sh
. bin/scripts/stage.sh

root=$2
stage_programs "$1" "$root"
if [ -n "${WHEEL_GLIBC:-}" ]; then
    check_symbols GLIBC "$WHEEL_GLIBC" "$root"/{bin,lib}/*
    check_symbols GLIBCXX "${WHEEL_GLIBCXX:?}" "$root"/{bin,lib}/*
fi
mkdir -p "$root/models"
cp models/{lenet,resnet50}.{toml,md} models/lenet.safetensors "$root/models"
if manifest=$(fetch imagenet-manifest); then
    cp "$manifest/imagenet.toml" "$root/models"
elif [ -n "${WHEEL_GLIBC:-}" ]; then
    fail "a wheel for other machines needs the labels of ImageNet (see above)"
else
    say "warning: this wheel lacks the model imagenet, and the labels of ImageNet"
fi
