#!/usr/bin/env bash
# Usage: fetch.sh [resnet50] [siglip]
#
# Verifies the committed weights, and fetches the given pretrained models (default: both) from the
# Hugging Face hub into this directory. Run by `make models`.
#
# The results are cached per user, and shared between clones. An unavailable model is not an error,
# because the other models work without it. Prints nothing if everything is up to date.
set -euo pipefail
cd "$(dirname "$0")"
. ../bin/scripts/common.sh
. ./hub.sh

# build_NAME DIRECTORY: writes the files of the model NAME into the empty DIRECTORY.

build_resnet50() {
    hub_download microsoft/resnet-50 config.json \
        a1be0f56d516d0b55f9844ce0fbfe5fb359195cba6c6c102d41ae6c202c84d5e "$1" &&
        hub_download timm/resnet50.a1_in1k model.safetensors \
            773525d5821de224f8f30c33377b7a795d7863e08522698200d3217d3f2a41bb "$1" &&
        mv "$1/model.safetensors" "$1/imagenet.safetensors" &&
        "$PYTHON" export/imagenet.py "$1/config.json" >"$1/imagenet.toml"
}

build_siglip() {
    local repository=google/siglip-base-patch16-224
    hub_download $repository tokenizer.json \
        c6e405cb7c670d56636a9402c81023a55bc6c3c53d89cf02b92f5c5005bfe920 "$1" &&
        hub_download $repository model.safetensors \
            2c63cb7d1f2e95ba501893cbb8faeb4ea9a3af295498d35097126228659c2af8 "$1" &&
        say "siglip: converting the weights to ONNX, which takes a few minutes" &&
        "$PYTHON" -B export/siglip.py "$1" "$1"
}

# has_files DIRECTORY SHA256 FILE...: succeeds if the concatenated files have this digest.
has_files() {
    [ "$(cd "$1" 2>/dev/null && cat "${@:3}" 2>/dev/null | digest_of /dev/stdin)" = "$2" ]
}

# provide NAME MEGABYTES SHA256 FILE...: copies a model from the cache, and builds it if necessary.
provide() {
    local name=$1
    local megabytes=$2
    local digest=$3
    local files=("${@:4}")
    if has_files . "$digest" "${files[@]}"; then
        return
    fi
    if ! has_files "$CACHE/$name" "$digest" "${files[@]}"; then
        say "$name: downloading the weights ($megabytes MB)"
        make_work_dir "$CACHE/$name"
        if ! "build_$name" "$WORK"; then
            say "$name: unavailable without the Hugging Face hub. Run \`make models\` to retry"
            return
        fi
        has_files "$WORK" "$digest" "${files[@]}" ||
            fail "the files built for $name do not match the digest in models/fetch.sh" \
                "If you changed how they are built, update that digest."
        move_files "$WORK" "$CACHE/$name" "${files[@]}"
    fi
    # Copy and then rename, so that a running node never reads a partial file.
    make_work_dir "$name"
    (cd "$CACHE/$name" && cp "${files[@]}" "$WORK")
    move_files "$WORK" . "${files[@]}"
    say "$name: ready in models/"
}

# The manifest follows default-labels.safetensors, which changes more often than the weights.
write_siglip_manifest() {
    [ -e siglip.onnx ] || return 0
    make_work_dir siglip-manifest
    "$PYTHON" -B export/siglip_manifest.py default-labels.safetensors >"$WORK/siglip.toml"
    cmp -s "$WORK/siglip.toml" siglip.toml || move_files "$WORK" . siglip.toml
}

sha256sum --quiet --strict --check SHA256SUMS >/dev/null 2>&1 ||
    fail "models/lenet.safetensors is missing, or differs from models/SHA256SUMS" \
        "To restore it: git checkout -- models/lenet.safetensors"

need_python
lock_hub_cache
[ $# -gt 0 ] || set -- resnet50 siglip
for model; do
    case $model in
    resnet50)
        provide resnet50 102 9d942dc5baa39ef738d12edb41d7f9c7f05cd3549b689c856526de528d502457 \
            imagenet.safetensors imagenet.toml
        ;;
    siglip)
        provide siglip 815 55b4741f6ae5b3b58d7ca8cd15c1256ae67f8c47ffbdc272567307cfad5e3d36 \
            siglip.onnx siglip-text.onnx siglip-text.tokens
        write_siglip_manifest
        ;;
    *) fail "unknown model '$model'" "usage: models/fetch.sh [resnet50] [siglip]" ;;
    esac
done
