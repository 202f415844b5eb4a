#!/usr/bin/env bash
# Verifies the committed weights, and copies ResNet-50 from the user's cache into this directory. Run
# by `make models`.
#
# It is no error if ResNet-50 is unavailable, because LeNet works without it. Prints nothing if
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

sha256sum --quiet --strict --check SHA256SUMS >/dev/null 2>&1 ||
    fail "models/lenet.safetensors is missing, or differs from models/SHA256SUMS" \
        "To restore it: git checkout -- models/lenet.safetensors"

provide resnet50
[ ! -e imagenet.safetensors ] || provide imagenet-manifest
