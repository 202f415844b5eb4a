#!/usr/bin/env bash
# Usage: fetch.sh [resnet50] [siglip]
#
# Verifies the committed weights, and copies the given pretrained models (default: both) from the
# user's cache into this directory. Run by `make models`.
#
# An unavailable model is not an error, because the other models work without it. Prints nothing if
# everything is up to date.
set -euo pipefail
cd "$(dirname "$0")"
. ../bin/scripts/common.sh

# provide COMPONENT: copies its files.
provide() {
    local directory file
    if ! directory=$(fetch "$1"); then
        say "$1: continuing without it. Run \`make models\` to retry"
        return
    fi
    for file in "$directory"/*; do
        install_file "$file"
    done
}

# install_file FILE: copies and then renames, so that a running node never reads a partial file.
install_file() {
    cmp -s "$1" "${1##*/}" && return
    make_work_dir model
    cp "$1" "$WORK"
    move_files "$WORK" . "${1##*/}"
}

# The manifest follows default-labels.safetensors, which changes more often than the weights.
write_siglip_manifest() {
    [ -e siglip.onnx ] || return 0
    make_work_dir siglip-manifest
    "$PYTHON" -B export/siglip_manifest.py default-labels.safetensors >"$WORK/siglip.toml"
    install_file "$WORK/siglip.toml"
}

sha256sum --quiet --strict --check SHA256SUMS >/dev/null 2>&1 ||
    fail "models/lenet.safetensors is missing, or differs from models/SHA256SUMS" \
        "To restore it: git checkout -- models/lenet.safetensors"

[ $# -gt 0 ] || set -- resnet50 siglip
for model; do
    case $model in
    resnet50)
        provide resnet50
        [ ! -e imagenet.safetensors ] || provide imagenet-manifest
        ;;
    siglip)
        provide siglip
        write_siglip_manifest
        ;;
    *) fail "unknown model '$model'" "usage: models/fetch.sh [resnet50] [siglip]" ;;
    esac
done
