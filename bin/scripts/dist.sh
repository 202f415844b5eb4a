#!/usr/bin/env bash
# Usage: dist.sh BIN
#
# Builds the release archive, which contains everything needed to run a node on another machine.
# BIN is the directory of the executables. Run by `make dist`.
set -euo pipefail
cd "$(dirname "$0")/../.."
. bin/scripts/common.sh
. bin/scripts/stage.sh

BIN=$1
# The oldest glibc that the archive must run on.
GLIBC=2.34

version=$("${CARGO:-cargo}" pkgid --package dlc | sed 's/.*[#@]//')
archive=dlc-$version-linux-$(uname -m).tar.gz
libtorch=$(fetch libtorch)
mkdir -p target/dist
work=$(mktemp -d target/dist/new.XXXXXX)
trap 'rm -rf "$work"' EXIT
root=$work/dlc

say "packing $archive"
stage_programs "$BIN" "$root"
mkdir -p "$root"/{bin/deploy,completions,docs,models}
cp -r bin/deploy/{install,start,uninstall,common.sh,services} LICENSE "$root"
# The guides' images move to `docs`, because `data` is reserved: `start` has the node create it as
# its private data directory, and `install` replaces it with a link.
cp data/docs/*.png "$root/docs"
cp bin/deploy/archive.md "$root/README.md"
cp -r bin/{README.md,docs,examples} "$root/bin"
sed -i 's|data/docs/|docs/|g' "$root"/bin/docs/*/*.md
echo "$archive" >"$root/archive"
"$BIN/dlc" completions bash >"$root/completions/dlc.bash"
"$BIN/dlc" completions fish >"$root/completions/dlc.fish"
"$BIN/dlc" completions zsh >"$root/completions/_dlc"
cp bin/deploy/{Containerfile,*.yaml} "$root/bin/deploy"
# Only Arm has the last kind.
(shopt -s nullglob && cp "$libtorch"/lib/{*.so.*,libtorch_cpu.so,libc10.so,libarm_compute*.so} "$root/lib")
strip --strip-unneeded "$root"/lib/*
# OpenVINO's large libraries are stripped already.
if has_openvino; then
    openvino=$(fetch openvino)
    cp "$openvino"/lib/* "$root/lib"
    stage_licences "$openvino" "$root"
fi
check_symbols GLIBC $GLIBC "$root"/bin/{introducer,node,torch-runner,dlc} "$root"/lib/*
stage_licences "$libtorch" "$root"
(shopt -s nullglob && cp models/*.{toml,safetensors,md} "$root/models")

# A fixed order, owner and modification time make the archive reproducible. Weights hardly compress, so
# a higher level would take twice as long for a twentieth less.
mtime=$(git log -1 --format=%ct 2>/dev/null || date +%s)
tar --create --sort=name --owner=0 --group=0 --numeric-owner --mtime="@$mtime" \
    --directory "$work" dlc | gzip --no-name --fast >"$work/$archive"
# The guides and the tests find the archive by a glob, which must not match an older version.
rm -f target/dist/dlc-*-linux-*.tar.gz
mv "$work/$archive" "target/dist/$archive"
say "target/dist/$archive: $(du -m "target/dist/$archive" | cut -f1) MB"
