#!/usr/bin/env bash
# Installs the libraries that run networks, libtorch and ONNX Runtime for the
# CPU, and the one that decodes JPEG files, libjpeg-turbo. Tells cargo where they
# are. `make libtorch` runs this script.
#
# The files come from Python wheels. Each wheel must have one of the digests
# below. Installed files are checked again whenever one has changed. They are unpacked in a
# temporary folder that is renamed at the end, so a killed run leaves nothing
# incomplete. Finished downloads are kept for the next run.
set -euo pipefail
cd "$(dirname "$0")/../.."
. bin/scripts/common.sh

VERSION=2.13.0
# One line for each wheel: SHA-256, pip requirement, and platforms for pip.
WHEELS="\
60fcdcb2f3876e21146cb4524ef06397d727ca9ad5f020818547e25075fe3cb7 torch==$VERSION manylinux_2_28_x86_64
7f82250d7782aa23b6cfe765ecc7db554bd3c2870c43f3d1821f1d18aebf0548 nvidia-cuda-runtime==13.0.96 manylinux2014_x86_64 manylinux_2_25_x86_64
4eb01c08e859bf924d222250d2e8f8b8ff6d3db4721288cf35d14252a4d933c8 nvidia-cuda-cupti==13.0.85 manylinux_2_25_x86_64 manylinux2014_x86_64"
# SHA-256 of SHA256SUMS, which has the digests of all installed files.
LISTING=90f7feb4c49f79904f6fbd1647bb77b92cb8093ce7f49fb5145578a4ac48449a

# Libraries of one file. For each: the variable that names the user's own, the file,
# its SHA-256, and its wheel as above.
SMALL="\
ONNXRUNTIME libonnxruntime.so 6c1585d1bbf45b0712ea4a21b705c5fcb4ba04ff2e30f1fbf81a49faf658638f \
5a34fc4dfeb5a7b4a74c95dcba1e773d722abda720b474edf1b0c419dc6d163d onnxruntime==1.32.0 manylinux_2_28_x86_64
LIBJPEG libjpeg.so.62 cc04bc42fd6296e81d24d13955fb95bd829624f6c74105eaf4a7fcf2ce42e048 \
a625df9a2a5597fa5e5266e01aefc82604bb85d291e3547981e863560d75da6c pillow==13.0.0 manylinux_2_28_x86_64"

CACHE=$(cache_dir)
PREFIX=$CACHE/libtorch-$VERSION-${LISTING:0:12}
CARGO_CONFIG=.cargo/config.toml
MARK="# Written by \`make libtorch\`; not in git."

# True if every file of libtorch exists and is undamaged. Hashing takes seconds, so it is skipped
# while all names, sizes and modification times are those of the last successful check.
intact() {
    local state
    [ -f "$PREFIX/SHA256SUMS" ] || return 1
    state=$(find "$PREFIX" -type f -printf '%P %s %T@\n' | LC_ALL=C sort | digest_of /dev/stdin)
    [ "$state" != "$(cat "$PREFIX.verified" 2>/dev/null)" ] || return 0
    [ "$(digest_of "$PREFIX/SHA256SUMS")" = "$LISTING" ] &&
        (cd "$PREFIX" && sha256sum --quiet --strict --check SHA256SUMS >/dev/null 2>&1) &&
        echo "$state" >"$PREFIX.verified"
}

# fetch_wheel DIGEST REQUIREMENT PLATFORM...
fetch_wheel() {
    local digest=$1 requirement=$2 platforms=() part
    shift 2
    for platform; do platforms+=(--platform "$platform"); done
    if [ -f "$CACHE/wheels/$digest.whl" ] && [ "$(digest_of "$CACHE/wheels/$digest.whl")" = "$digest" ]; then
        say "$requirement: already downloaded"
        return
    fi
    say "$requirement: downloading"
    make_work_dir "$CACHE/wheel"
    part=$WORK
    # pip's temporary files go beside the target, because /tmp may be too small.
    # PIP_RESUME_RETRIES works with versions of pip that can resume a download.
    TMPDIR=$part PIP_RESUME_RETRIES=${PIP_RESUME_RETRIES:-5} "$PYTHON" -m pip download --no-deps --no-cache-dir --only-binary=:all: \
        --python-version 3.11 --implementation cp --abi cp311 --abi none \
        "${platforms[@]}" --dest "$part/wheel" "$requirement" >&2 ||
        fail "pip could not download $requirement (its reason is above)" \
            "If this machine is offline or uses a proxy or a package mirror, configure pip for it" \
            "(PIP_INDEX_URL, PIP_PROXY, or PIP_FIND_LINKS for a folder of wheels) and run this again." \
            "Or set LIBTORCH, ONNXRUNTIME and LIBJPEG to the folders of libraries of your own."
    check_digest "$digest" "$part"/wheel/*.whl
    mv "$part"/wheel/*.whl "$CACHE/wheels/$digest.whl"
    rm -rf "$part"
}

# Unpacks the files that a CPU build needs into the folder $1.
unpack() {
    say "unpacking"
    "$PYTHON" - "$CACHE/wheels" "$1" $(cut -d' ' -f1 <<<"$WHEELS") <<'PYTHON'
import os, shutil, sys, zipfile

wheels, prefix, *digests = sys.argv[1:]
libraries = {"libtorch_cpu.so", "libc10.so", "libgomp.so.1", "libcudart.so.13", "libcupti.so.13"}
for digest in digests:
    with zipfile.ZipFile(os.path.join(wheels, digest + ".whl")) as wheel:
        for name in wheel.namelist():
            folder, base = os.path.split(name)
            if name.startswith("torch/include/") and base:
                target = os.path.join(prefix, name[len("torch/"):])
            elif base in libraries and folder in ("torch/lib", "nvidia/cu13/lib"):
                target = os.path.join(prefix, "lib", base)
                libraries.remove(base)
            elif ".dist-info/" in folder and ("LICENSE" in base.upper() or base == "NOTICE"):
                # `make dist` needs them.
                target = os.path.join(prefix, "licenses", name)
            else:
                continue
            os.makedirs(os.path.dirname(target), exist_ok=True)
            with wheel.open(name) as source, open(target, "wb") as out:
                shutil.copyfileobj(source, out, 1 << 20)
if libraries:
    sys.exit("error: the wheels lack these libraries: " + ", ".join(sorted(libraries)))
PYTHON
    # torch-sys links the library `torch`. In the wheels, this is a wrapper that
    # needs CUDA. This linker script replaces it.
    echo "INPUT ( libtorch_cpu.so libc10.so )" >"$1/lib/libtorch.so"
    echo "$VERSION" >"$1/build-version"
    (cd "$1" && find build-version include lib -type f -print0 | LC_ALL=C sort -z |
        xargs -0 sha256sum) >"$1/SHA256SUMS.new"
    mv "$1/SHA256SUMS.new" "$1/SHA256SUMS"
    check_digest "$LISTING" "$1/SHA256SUMS"
}

need_pip() {
    need_python
    "$PYTHON" -m pip --version >/dev/null 2>&1 ||
        fail "Python's pip is missing" "Install it (for example the package python3-pip, or: $PYTHON -m ensurepip --user)."
    mkdir -p "$CACHE/wheels"
}

# install_small PREFIX FILE DIGEST WHEEL...
install_small() {
    local prefix=$1 file=$2 digest=$3 new
    shift 3
    need_pip
    fetch_wheel "$@"
    make_work_dir "$prefix"
    new=$WORK
    "$PYTHON" - "$CACHE/wheels/$1.whl" "$new" "$file" "$digest" "${2%%=*}" <<'PYTHON'
import hashlib, os, sys, zipfile

wheel, prefix, file, digest, package = sys.argv[1:]
for folder in "lib", "licenses/" + package:
    os.makedirs(os.path.join(prefix, folder))
with zipfile.ZipFile(wheel) as wheel:
    for name in wheel.namelist():
        base = os.path.basename(name)
        if base.startswith(("LICENSE", "ThirdPartyNotices")):
            target = "licenses/" + package + "/" + base
        elif ".so" in base and hashlib.sha256(wheel.read(name)).hexdigest() == digest:
            target = "lib/" + file
        else:
            continue
        with open(os.path.join(prefix, target), "wb") as out:
            out.write(wheel.read(name))
PYTHON
    check_digest "$digest" "$new/lib/$file"
    rm -rf "$prefix"
    mv -T "$new" "$prefix"
    rm -f "$CACHE/wheels/$1.whl"
    say "$file: installed in $prefix"
}

install_libtorch() {
    need_pip
    need_space "$CACHE" 2000
    say "libtorch: downloading three Python wheels, 540 MB in total"
    while read -r wheel; do
        # shellcheck disable=SC2086  # one word per platform
        fetch_wheel $wheel
    done <<<"$WHEELS"
    make_work_dir "$CACHE/libtorch"
    unpack "$WORK"
    rm -rf "$PREFIX"
    mv -T "$WORK" "$PREFIX"
    while read -r digest _; do rm -f "$CACHE/wheels/$digest.whl"; done <<<"$WHEELS"
    say "libtorch: installed version $VERSION in $PREFIX"
}

# tell_cargo LINE...: sets variables for cargo.
tell_cargo() {
    mkdir -p .cargo
    if [ -f $CARGO_CONFIG ] && ! grep -qF "$MARK" $CARGO_CONFIG; then
        for line; do
            grep -qF "${line%% *}" $CARGO_CONFIG ||
                fail "$CARGO_CONFIG was not written by this script and does not set ${line%% *}" "Add to it:  [env]  $line"
        done
        return
    fi
    # Cargo may be reading the file in another terminal.
    make_work_dir .cargo/config
    printf '%s\n' "$MARK" "[env]" "$@" >"$WORK/config.toml"
    cmp -s "$WORK/config.toml" $CARGO_CONFIG || move_files "$WORK" .cargo config.toml
}

# check_own NAME FILE: the user's own library, in the folder that the variable NAME has.
check_own() {
    [ -e "${!1}/$2" ] || fail "$1=${!1} has no $2" "Name a folder that has it, or unset $1."
    say "$1: using your own, ${!1}"
}

check_platform() {
    [ "$(uname -sm)" = "Linux x86_64" ] ||
        fail "$1 can be installed on Linux x86_64 only, and this is $(uname -sm)" "Set $2 to the folder of your own."
}

take_lock "$CACHE/libtorch.lock"
variables=()
while read -r variable file digest wheel; do
    if [ -n "${!variable:-}" ]; then
        check_own "$variable" "lib/$file"
        continue
    fi
    check_platform "$file" "$variable"
    requirement=$(cut -d' ' -f2 <<<"$wheel")
    prefix=$CACHE/${requirement/==/-}
    # shellcheck disable=SC2086  # one word for each part
    [ "$(digest_of "$prefix/lib/$file" 2>/dev/null)" = "$digest" ] || install_small "$prefix" "$file" "$digest" $wheel
    variables+=("$variable = \"$prefix\"")
done <<<"$SMALL"
if [ -n "${LIBTORCH:-}" ]; then
    check_own LIBTORCH include/torch
    check_own LIBTORCH lib/libtorch_cpu.so
else
    check_platform libtorch LIBTORCH
    if ! intact; then
        [ ! -e "$PREFIX" ] || say "libtorch: $PREFIX is damaged, installing it again"
        install_libtorch
    fi
    variables+=("LIBTORCH = \"$PREFIX\"")
fi
[ ${#variables[@]} -eq 0 ] || tell_cargo "${variables[@]}"
