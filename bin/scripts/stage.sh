# shellcheck shell=bash
# What the release archive and the wheel share. Source it after common.sh, in the root of the clone.

# stage_programs BIN ROOT GLIBC: copies the executables in BIN, ONNX Runtime, libjpeg and their
# licences into ROOT. Fails if they need a newer C library than GLIBC, unless that is empty.
stage_programs() {
    local root=$2
    local libtorch onnxruntime libjpeg program
    local programs=("$root"/bin/{introducer,node,torch-runner,dlc})
    libtorch=$(fetch libtorch)
    onnxruntime=$(fetch onnxruntime)
    libjpeg=$(fetch libjpeg)
    mkdir -p "$root"/{bin,lib,licences}
    cp "$1"/{introducer,node,torch-runner,dlc} "$root/bin"
    cp "$onnxruntime/lib/libonnxruntime.so" "$libjpeg/lib/libjpeg.so.62" "$root/lib"
    strip --strip-unneeded "${programs[@]}" "$root"/lib/*
    for program in "${programs[@]}"; do
        "$PYTHON" bin/scripts/trim_rpath.py "$program" "$libtorch/lib:$onnxruntime/lib:$libjpeg/lib"
    done
    [ -z "$3" ] || check_glibc "$3" "${programs[@]}" "$root"/lib/*
    "$PYTHON" bin/scripts/copy_licences.py "$root/licences"
    stage_licences "$onnxruntime" "$root"
    stage_licences "$libjpeg" "$root"
}

# stage_licences LIBRARY ROOT
stage_licences() {
    cp -r "$1/licenses/." "$2/licences" 2>/dev/null ||
        say "warning: $1 contains no licences, so do not publish the result." \
            "To download them, delete that directory and try again."
}

# check_glibc VERSION FILE...: fails if one of the binaries needs a newer symbol version.
check_glibc() {
    local required
    required=$(objdump -T "${@:2}" | grep -o 'GLIBC_[0-9.]*' | sort -uV | tail -n 1)
    [ "$(printf '%s\n' "GLIBC_$1" "$required" | sort -V | tail -n 1)" = "GLIBC_$1" ] ||
        fail "the executables require $required, so they would not run with glibc $1" \
            "Build on an older system, for example Debian 12 or Ubuntu 22.04."
}
