#!/usr/bin/env bash
# Usage: train-resnet50.sh BIN
#
# Trains the flowers head of ResNet-50 with `dlc train` on a temporary single-node cluster, and
# writes it to models/resnet50.toml. BIN is the directory of the executables. resnet50.md describes
# the train/test split. Run by `make train-resnet50`.
set -euo pipefail
BIN=$(realpath "$1")
cd "$(dirname "$0")"
. ../bin/scripts/common.sh

[ -f imagenet.safetensors ] || fail "models/imagenet.safetensors is missing" \
    "Try again with access to the Hugging Face hub."

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

for file in "$PWD"/../data/flowers/*/*.jpg; do
    name=${file##*/}
    class=${file%/*}
    class=${class##*/}
    case ${name%%_*} in
        *[05]) split="test" ;;
        *) split=train ;;
    esac
    mkdir -p "$work/flowers/$split/$class"
    cp "$file" "$work/flowers/$split/$class/"
done

# The probe must not replace one of the user's.
XDG_DATA_HOME=$work/data DLC_MODELS=$PWD "$BIN/dlc" --node private train flowers "$work/flowers" \
    --model imagenet --keep-crop

{
    echo "# ResNet-50 with a linear head for five kinds of flowers. See resnet50.md."
    echo "# Written by \`make train-resnet50\`."
    sed -e 's/^name = "flowers"$/name = "resnet50"/' -e '/^\[training\]$/,/^time_ms/d' \
        "$work/data/dlc/models/flowers.toml"
} >"$work/resnet50.toml"
mv "$work/resnet50.toml" .
say "wrote the head to models/resnet50.toml"
