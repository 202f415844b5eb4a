#!/usr/bin/env bash
# Installs the native libraries (the CPU builds of libtorch and ONNX Runtime, and libjpeg-turbo)
# into the user's cache, and writes their paths to .cargo/config.toml. Run by `make libtorch`.
#
# The libraries come from Python wheels, which are pinned by digest. Installed files are verified
# again whenever one of them changes. Each library is extracted into a temporary directory and then
# renamed, so an interrupted run leaves no partial installation. Completed downloads are reused.
set -euo pipefail
cd "$(dirname "$0")/../.."
. bin/scripts/common.sh
. bin/scripts/wheels.sh

VERSION=2.13.0
# Each wheel is described by its SHA-256 digest, a pip requirement, and pip's platform tags.
LIBTORCH_WHEELS=(
    "60fcdcb2f3876e21146cb4524ef06397d727ca9ad5f020818547e25075fe3cb7 \
        torch==$VERSION manylinux_2_28_x86_64"
    "7f82250d7782aa23b6cfe765ecc7db554bd3c2870c43f3d1821f1d18aebf0548 \
        nvidia-cuda-runtime==13.0.96 manylinux2014_x86_64 manylinux_2_25_x86_64"
    "4eb01c08e859bf924d222250d2e8f8b8ff6d3db4721288cf35d14252a4d933c8 \
        nvidia-cuda-cupti==13.0.85 manylinux_2_25_x86_64 manylinux2014_x86_64"
)
# The digest of libtorch's SHA256SUMS, which lists every installed header and library.
CHECKSUMS_DIGEST=90f7feb4c49f79904f6fbd1647bb77b92cb8093ce7f49fb5145578a4ac48449a

PREFIX=$CACHE/libtorch-$VERSION-${CHECKSUMS_DIGEST:0:12}
CARGO_CONFIG=.cargo/config.toml
CONFIG_HEADER="# Written by \`make libtorch\`; not in git."
# The lines of the `[env]` table in $CARGO_CONFIG.
cargo_env=()

# Succeeds if all files of libtorch match their digests. Hashing takes seconds, so it is skipped
# if no name, size or modification time has changed since the last successful check.
is_libtorch_intact() {
    local state
    [ -f "$PREFIX/SHA256SUMS" ] || return 1
    state=$(find "$PREFIX" -type f -printf '%P %s %T@\n' | LC_ALL=C sort | digest_of /dev/stdin)
    [ "$state" != "$(cat "$PREFIX.verified" 2>/dev/null)" ] || return 0
    [ "$(digest_of "$PREFIX/SHA256SUMS")" = "$CHECKSUMS_DIGEST" ] &&
        (cd "$PREFIX" && sha256sum --quiet --strict --check SHA256SUMS >/dev/null 2>&1) &&
        echo "$state" >"$PREFIX.verified"
}

# extract_libtorch DIRECTORY WHEEL...
extract_libtorch() {
    say "libtorch: extracting"
    "$PYTHON" bin/scripts/extract_libtorch.py "$@"
    # torch-sys links against `libtorch.so`, which depends on CUDA in these wheels. A linker script
    # takes its place.
    echo "INPUT ( libtorch_cpu.so libc10.so )" >"$1/lib/libtorch.so"
    echo "$VERSION" >"$1/build-version"
    (cd "$1" && find build-version include lib -type f -print0 | LC_ALL=C sort -z |
        xargs -0 sha256sum) >"$1/SHA256SUMS.new"
    mv "$1/SHA256SUMS.new" "$1/SHA256SUMS"
    check_digest "$CHECKSUMS_DIGEST" "$1/SHA256SUMS"
}

install_libtorch() {
    local wheel
    local files=()
    need_pip
    need_space "$CACHE" 2000
    say "libtorch: downloading three Python wheels, 540 MB in total"
    for wheel in "${LIBTORCH_WHEELS[@]}"; do
        # shellcheck disable=SC2086  # split into fields
        fetch_wheel $wheel
        files+=("$CACHE/wheels/${wheel%% *}.whl")
    done
    make_work_dir "$CACHE/libtorch"
    extract_libtorch "$WORK" "${files[@]}"
    rm -rf "$PREFIX"
    mv -T "$WORK" "$PREFIX"
    rm -f "${files[@]}"
    say "libtorch: installed version $VERSION in $PREFIX"
}

# install_library PREFIX FILE DIGEST WHEEL_DIGEST REQUIREMENT PLATFORM...
install_library() {
    local prefix=$1
    local file=$2
    local digest=$3
    local wheel=$CACHE/wheels/$4.whl
    local package=${5%%=*}
    need_pip
    fetch_wheel "${@:4}"
    make_work_dir "$prefix"
    "$PYTHON" bin/scripts/extract_library.py "$wheel" "$WORK" "$file" "$digest" "$package"
    check_digest "$digest" "$WORK/lib/$file"
    rm -rf "$prefix"
    mv -T "$WORK" "$prefix"
    rm -f "$wheel"
    say "$file: installed in $prefix"
}

# check_override VARIABLE PATH: checks that the installation that VARIABLE points to contains PATH.
check_override() {
    [ -e "${!1}/$2" ] ||
        fail "$1=${!1} does not contain $2" "Set $1 to a directory that does, or unset it."
    say "$1: using ${!1}"
}

# check_platform LIBRARY VARIABLE
check_platform() {
    [ "$(uname -sm)" = "Linux x86_64" ] ||
        fail "$1 can be downloaded only for Linux x86_64, but this is $(uname -sm)" \
            "Install it yourself, and set $2 to its directory."
}

# provide_library VARIABLE FILE DIGEST WHEEL_DIGEST REQUIREMENT PLATFORM...
# Installs a single-file library, unless it is already installed or VARIABLE overrides it.
provide_library() {
    local variable=$1
    local file=$2
    local digest=$3
    local prefix=$CACHE/${5/==/-}
    if [ -n "${!variable:-}" ]; then
        check_override "$variable" "lib/$file"
        return
    fi
    check_platform "$file" "$variable"
    if [ "$(digest_of "$prefix/lib/$file" 2>/dev/null)" != "$digest" ]; then
        install_library "$prefix" "${@:2}"
    fi
    cargo_env+=("$variable = \"$prefix\"")
}

provide_libtorch() {
    if [ -n "${LIBTORCH:-}" ]; then
        check_override LIBTORCH include/torch
        check_override LIBTORCH lib/libtorch_cpu.so
        return
    fi
    check_platform libtorch LIBTORCH
    if ! is_libtorch_intact; then
        [ ! -e "$PREFIX" ] || say "libtorch: $PREFIX is corrupt, reinstalling"
        install_libtorch
    fi
    cargo_env+=("LIBTORCH = \"$PREFIX\"")
}

# write_cargo_config LINE...: writes the `[env]` table. A user's own file is only checked.
write_cargo_config() {
    mkdir -p .cargo
    if [ -f $CARGO_CONFIG ] && ! grep -qF "$CONFIG_HEADER" $CARGO_CONFIG; then
        for line; do
            grep -qF "${line%% *}" $CARGO_CONFIG ||
                fail "$CARGO_CONFIG was not written by this script and does not set ${line%% *}" \
                    "Add this line to its [env] table: $line"
        done
        return
    fi
    # Replace the file atomically, because Cargo may be reading it.
    make_work_dir .cargo/config
    printf '%s\n' "$CONFIG_HEADER" "[env]" "$@" >"$WORK/config.toml"
    cmp -s "$WORK/config.toml" $CARGO_CONFIG || move_files "$WORK" .cargo config.toml
}

take_lock "$CACHE/libtorch.lock"
provide_library ONNXRUNTIME libonnxruntime.so \
    6c1585d1bbf45b0712ea4a21b705c5fcb4ba04ff2e30f1fbf81a49faf658638f \
    5a34fc4dfeb5a7b4a74c95dcba1e773d722abda720b474edf1b0c419dc6d163d \
    onnxruntime==1.32.0 manylinux_2_28_x86_64
provide_library LIBJPEG libjpeg.so.62 \
    cc04bc42fd6296e81d24d13955fb95bd829624f6c74105eaf4a7fcf2ce42e048 \
    a625df9a2a5597fa5e5266e01aefc82604bb85d291e3547981e863560d75da6c \
    pillow==13.0.0 manylinux_2_28_x86_64
provide_libtorch
[ ${#cargo_env[@]} -eq 0 ] || write_cargo_config "${cargo_env[@]}"
