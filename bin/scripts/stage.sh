# shellcheck shell=bash
# What the release archive and the wheel share. Source it after common.sh, in the root of the clone.

# stage_programs BIN ROOT: copies the executables in BIN, ONNX Runtime, libjpeg and their
# licences into ROOT.
stage_programs() {
    local root=$2
    local onnxruntime libjpeg program
    local programs=("$root"/bin/{introducer,node,torch-runner,dlc})
    onnxruntime=$(fetch onnxruntime)
    libjpeg=$(fetch libjpeg)
    mkdir -p "$root"/{bin,lib,licences}
    cp "$1"/{introducer,node,torch-runner,dlc} "$root/bin"
    cp "$onnxruntime/lib/libonnxruntime.so" "$libjpeg/lib/libjpeg.so.62" "$root/lib"
    "${STRIP:-strip}" --strip-unneeded "${programs[@]}" "$root"/lib/*
    for program in "${programs[@]}"; do
        "$PYTHON" bin/scripts/trim_rpath.py "$program"
    done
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

# check_symbols LIBRARY VERSION FILE...: fails if a binary needs a newer version of GLIBC or GLIBCXX.
check_symbols() {
    local required
    required=$("${OBJDUMP:-objdump}" -T "${@:3}" | grep -o "$1_[0-9.]*" | sort -uV | tail -n 1)
    [ "$(printf '%s\n' "$1_$2" "$required" | sort -V | tail -n 1)" = "$1_$2" ] ||
        fail "the executables require $required, so they would not run with $1 $2" \
            "Build on an older system, for example Debian 12 or Ubuntu 22.04."
}
