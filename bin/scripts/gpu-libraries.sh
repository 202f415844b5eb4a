#!/usr/bin/env bash
# Installs the libraries with which ONNX models run on GPUs. Run by `make gpu-libraries`.
#
# Usage: gpu-libraries.sh [cuda] [webgpu]
#
# Each provider gets one directory in $DLC_GPU_LIBRARIES, or else in the user's cache, where nodes
# look for it. The libraries come from Python wheels, which are pinned by digest.
set -euo pipefail
cd "$(dirname "$0")/../.."
. bin/scripts/common.sh
. bin/scripts/wheels.sh

# Each wheel is described by its SHA-256 digest, a pip requirement, and pip's platform tag.
CUDA_WHEELS=(
    "04d62a0c3df806ece84aa0021b5a5fa7f0ec4a677e96703fb6d7b64c49f12580 \
        onnxruntime-gpu==1.32.0 manylinux_2_28_x86_64"
    "f174229685d908a1c98313d1ac6c9acb7e5072d6c8c3830c237deb8ea3789ad8 \
        nvidia-cublas==13.11.0.59 manylinux1_x86_64"
    "6aa9dc4ff34175ec50027965859672e10adeab03aecf8b1cf67ca37b2764b313 \
        nvidia-cuda-nvrtc==13.5.79 manylinux2010_x86_64"
    "9b23c3a1cfd00e47ab730c5f74c5ae75521feb803bf4e65b7870e8b6bbff5f13 \
        nvidia-cuda-runtime==13.5.76 manylinux2014_x86_64"
    "281e8733cf5fa4b43c062d39b4286a053567ac21f786de87a7c1794bd5e92c82 \
        nvidia-cudnn-cu13==9.29.0.40 manylinux_2_27_x86_64"
    "f56d38bf5c3bd3cb31328384f4070700fd145cce6e62efc3e39f587855cae4bc \
        nvidia-cufft==12.5.0.65 manylinux2014_x86_64"
    "7a1dc0a6779b2a2f16822b420f36b2c6b1e67efb9f498af913cd21a8acfda16b \
        nvidia-curand==10.4.5.76 manylinux_2_27_x86_64"
    "a5921ccc7a3b110952e60bfac6b4886d296f526d51c07beeef7e51113651dcf0 \
        nvidia-nvjitlink==13.5.79 manylinux2010_x86_64"
)
WEBGPU_WHEELS=(
    "5d8c961eda91a88961cad1fb7621f389f006b18497d6ea9ecf96f729f066cbfb \
        onnxruntime-ep-webgpu==0.4.0 manylinux_2_28_x86_64"
)

ROOT=${DLC_GPU_LIBRARIES:-$CACHE/gpu}

# install_provider NAME MEGABYTES WHEEL...
install_provider() {
    local prefix=$ROOT/$1
    local megabytes=$2
    local wheel
    local files=()
    shift 2
    [ "$(cat "$prefix/wheels" 2>/dev/null)" != "$*" ] || return 0
    need_pip
    need_space "$ROOT" "$megabytes"
    for wheel; do
        # shellcheck disable=SC2086  # split into fields
        fetch_wheel $wheel
        files+=("$CACHE/wheels/${wheel%% *}.whl")
    done
    make_work_dir "$prefix"
    "$PYTHON" bin/scripts/extract_gpu_libraries.py "$WORK" "${files[@]}"
    echo "$*" >"$WORK/wheels"
    rm -rf "$prefix"
    mv -T "$WORK" "$prefix"
    rm -f "${files[@]}"
    say "installed in $prefix"
}

[ "$(uname -sm)" = "Linux x86_64" ] ||
    fail "the GPU libraries can be downloaded only for Linux x86_64, but this is $(uname -sm)"
[ $# -gt 0 ] || set -- webgpu cuda
mkdir -p "$ROOT"
take_lock "$CACHE/gpu.lock"
for provider; do
    case $provider in
    cuda) install_provider cuda 4500 "${CUDA_WHEELS[@]}" ;;
    webgpu) install_provider webgpu 50 "${WEBGPU_WHEELS[@]}" ;;
    *) fail "there is no provider $provider" "Use PROVIDERS=cuda or PROVIDERS=webgpu." ;;
    esac
done
