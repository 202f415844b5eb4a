#!/usr/bin/env bash
# Verifies the committed weights, and copies ResNet-50 from the user's cache into this directory. Run
# by `make models`.
#
# It is no error if ResNet-50 is unavailable, because LeNet works without it. Prints nothing if
# everything is up to date.
set -euo pipefail
cd "$(dirname "$0")"
. ../bin/scripts/common.sh

sha256sum --quiet --strict --check SHA256SUMS >/dev/null 2>&1 ||
    fail "models/lenet.safetensors is missing, or differs from models/SHA256SUMS" \
        "To restore it: git checkout -- models/lenet.safetensors"

{ fetch_into . resnet50 && fetch_into . imagenet-manifest; } ||
    say "resnet50: continuing without it. Run \`make models\` to retry"
