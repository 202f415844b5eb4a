# shellcheck shell=bash
# Downloads pinned Python wheels into the user's cache. Source it after common.sh.

CACHE=$(cache_dir)

need_pip() {
    need_python
    "$PYTHON" -m pip --version >/dev/null 2>&1 ||
        fail "pip is not installed" \
            "Install the package python3-pip, or run: $PYTHON -m ensurepip --user"
    mkdir -p "$CACHE/wheels"
}

# fetch_wheel DIGEST REQUIREMENT PLATFORM...: downloads the wheel to $CACHE/wheels/DIGEST.whl.
fetch_wheel() {
    local digest=$1
    local requirement=$2
    local wheel=$CACHE/wheels/$digest.whl
    local platforms=()
    shift 2
    for platform; do
        platforms+=(--platform "$platform")
    done
    if [ -f "$wheel" ] && [ "$(digest_of "$wheel")" = "$digest" ]; then
        say "$requirement: already downloaded"
        return
    fi
    say "$requirement: downloading"
    make_work_dir "$CACHE/wheel"
    # /tmp may be too small for pip's temporary files. Older versions of pip cannot resume a
    # download: they ignore PIP_RESUME_RETRIES, but would reject the equivalent option.
    TMPDIR=$WORK PIP_RESUME_RETRIES=${PIP_RESUME_RETRIES:-5} "$PYTHON" -m pip download \
        --no-deps --no-cache-dir --only-binary=:all: \
        --python-version 3.11 --implementation cp --abi cp311 --abi none \
        "${platforms[@]}" --dest "$WORK/wheel" "$requirement" >&2 ||
        fail "pip could not download $requirement (see above)" \
            "If this machine is offline or uses a proxy or mirror, configure pip and try again" \
            "(PIP_INDEX_URL, PIP_PROXY, or PIP_FIND_LINKS for a directory of wheels)." \
            "Or set LIBTORCH, ONNXRUNTIME, LIBJPEG or DLC_GPU_LIBRARIES to your own installations."
    check_digest "$digest" "$WORK"/wheel/*.whl
    mv "$WORK"/wheel/*.whl "$wheel"
    rm -rf "$WORK"
}
