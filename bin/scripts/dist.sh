#!/usr/bin/env bash
# Usage: dist.sh BIN
#
# Builds the release archive, which contains everything needed to run a node on another machine.
# BIN is the directory of the executables. Run by `make dist`.
set -euo pipefail
cd "$(dirname "$0")/../.."
. bin/scripts/common.sh

BIN=$1
# The oldest glibc that the archive must run on.
GLIBC=2.34

# cargo_env NAME: prints a variable that libtorch.sh has configured for Cargo.
cargo_env() {
    sed -n "s/^$1 = \"\(.*\)\"/\1/p" .cargo/config.toml
}

# check_glibc FILE...: fails if one of the binaries needs a symbol version newer than $GLIBC.
check_glibc() {
    local required
    required=$(objdump -T "$@" | grep -o 'GLIBC_[0-9.]*' | sort -uV | tail -n 1)
    [ "$(printf '%s\n' "GLIBC_$GLIBC" "$required" | sort -V | tail -n 1)" = "GLIBC_$GLIBC" ] ||
        fail "the executables require $required, so they would not run with glibc $GLIBC" \
            "Build on an older system, for example Debian 12 or Ubuntu 22.04."
}

version=$("${CARGO:-cargo}" pkgid --package dlc | sed 's/.*[#@]//')
archive=dlc-$version-linux-x86_64.tar.gz
libtorch=${LIBTORCH:-$(cargo_env LIBTORCH)}
onnxruntime=${ONNXRUNTIME:-$(cargo_env ONNXRUNTIME)}
libjpeg=${LIBJPEG:-$(cargo_env LIBJPEG)}
mkdir -p target/dist
work=$(mktemp -d target/dist/new.XXXXXX)
trap 'rm -rf "$work"' EXIT
root=$work/dlc

say "packing $archive"
mkdir -p "$root"/{bin/deploy,completions,docs,lib,models,licences}
cp -r bin/deploy/{install,start,uninstall,common.sh,services} LICENSE "$root"
# The guides' images move to `docs`, because `data` is reserved: `start` has the node create it as
# its private data directory, and `install` replaces it with a link.
cp data/docs/*.{png,svg} "$root/docs"
cp bin/deploy/archive.md "$root/README.md"
for guide in bin/README.md bin/deploy/README.md; do
    sed 's|data/docs/|docs/|g' "$guide" >"$root/$guide"
done
echo "$archive" >"$root/archive"
cp "$BIN"/{introducer,node,torch-runner,dlc} "$root/bin"
"$BIN/dlc" completions bash >"$root/completions/dlc.bash"
"$BIN/dlc" completions fish >"$root/completions/dlc.fish"
"$BIN/dlc" completions zsh >"$root/completions/_dlc"
cp bin/deploy/{Containerfile,*.yaml} "$root/bin/deploy"
cp "$libtorch"/lib/*.so.* "$libtorch"/lib/lib{torch_cpu,c10}.so "$root/lib"
cp "$onnxruntime/lib/libonnxruntime.so" "$libjpeg/lib/libjpeg.so.62" "$root/lib"
(shopt -s nullglob && cp models/*.{toml,safetensors,onnx,tokens,md,txt} "$root/models")

programs=("$root"/bin/{introducer,node,torch-runner,dlc})
strip --strip-unneeded "${programs[@]}" "$root"/lib/*
for program in "${programs[@]}"; do
    "$PYTHON" bin/scripts/trim_rpath.py "$program" "$libtorch/lib:$onnxruntime/lib:$libjpeg/lib"
done
check_glibc "${programs[@]}" "$root"/lib/*

"$PYTHON" bin/scripts/copy_licences.py "$root/licences"
for library in "$libtorch" "$onnxruntime" "$libjpeg"; do
    cp -r "$library/licenses/." "$root/licences" 2>/dev/null ||
        say "warning: $library contains no licences, so do not publish this archive." \
            "To download them, delete that directory and try again."
done

# A fixed order, owner and modification time make the archive reproducible.
mtime=$(git log -1 --format=%ct 2>/dev/null || date +%s)
tar --create --sort=name --owner=0 --group=0 --numeric-owner --mtime="@$mtime" \
    --directory "$work" dlc | gzip --no-name >"$work/$archive"
mv "$work/$archive" "target/dist/$archive"
say "target/dist/$archive: $(du -m "target/dist/$archive" | cut -f1) MB"
