#!/usr/bin/env bash
# Packs what another machine needs to run a node into one archive. `make dist`
# runs this script after the build.
set -euo pipefail
cd "$(dirname "$0")/../.."
. bin/scripts/common.sh

BIN=$1 # The folder of the executables.
# The programs must not need a newer C library than this.
GLIBC=2.34

version=$("${CARGO:-cargo}" pkgid --package dlc | sed 's/.*[#@]//')
archive=dlc-$version-linux-x86_64.tar.gz
configured() { sed -n "s/^$1 = \"\(.*\)\"/\1/p" .cargo/config.toml; }
libtorch=${LIBTORCH:-$(configured LIBTORCH)}
onnxruntime=${ONNXRUNTIME:-$(configured ONNXRUNTIME)}
libjpeg=${LIBJPEG:-$(configured LIBJPEG)}
mkdir -p target/dist
work=$(mktemp -d target/dist/new.XXXXXX)
trap 'rm -rf "$work"' EXIT
root=$work/dlc

# cut_run_path FILE: the program looks for its libraries in `../lib` only, and no longer where they are on this machine.
cut_run_path() {
    "$PYTHON" - "$1" "$libtorch/lib:$onnxruntime/lib:$libjpeg/lib" <<'PYTHON'
import sys

file, folder = sys.argv[1:]
own = b"$ORIGIN/../lib"
old = own + b":" + folder.encode() + b"\0"
with open(file, "rb") as program:
    content = program.read()
if content.count(old) != 1:
    sys.exit("error: " + file + " was built with other libraries: run `make build` again")
with open(file, "wb") as program:
    program.write(content.replace(old, own.ljust(len(old), b"\0")))
PYTHON
}

# Licences of all crates and libraries that the archive has.
copy_licences() {
    "$PYTHON" - "$1" <<'PYTHON'
import glob, json, os, shutil, subprocess, sys

command = [os.environ.get("CARGO", "cargo"), "metadata", "--locked", "--format-version", "1",
           "--filter-platform", "x86_64-unknown-linux-gnu"]
for package in json.loads(subprocess.check_output(command))["packages"]:
    if package["source"] is None:
        continue
    folder = os.path.dirname(package["manifest_path"])
    target = os.path.join(sys.argv[1], package["name"] + "-" + package["version"])
    for file in glob.glob(os.path.join(folder, "*")):
        name = os.path.basename(file).upper()
        if os.path.isfile(file) and name.startswith(("LICENSE", "LICENCE", "COPYING", "NOTICE", "UNLICENSE")):
            os.makedirs(target, exist_ok=True)
            shutil.copy(file, target)
PYTHON
}

say "packing $archive"
mkdir -p "$root"/{bin,lib,models,licences}
cp -r bin/deploy/{install,start,uninstall,common.sh,services} README.md LICENSE "$root"
# The guides, with their images.
cp --parents bin/README.md bin/deploy/README.md data/docs/*.png "$root"
echo "$archive" >"$root/archive"
cp "$BIN"/{introducer,node,dlc} "$root/bin"
cp "$libtorch"/lib/*.so.* "$libtorch"/lib/lib{torch_cpu,c10}.so "$root/lib"
cp "$onnxruntime/lib/libonnxruntime.so" "$libjpeg/lib/libjpeg.so.62" "$root/lib"
(shopt -s nullglob && cp models/*.{toml,safetensors,onnx,tokens,md} "$root/models")
programs=("$root"/bin/{introducer,node,dlc})
strip --strip-unneeded "${programs[@]}" "$root"/lib/*
for program in "${programs[@]}"; do cut_run_path "$program"; done
newest=$(objdump -T "${programs[@]}" "$root"/lib/* | grep -o 'GLIBC_[0-9.]*' | sort -uV | tail -n 1)
[ "$(printf '%s\n' "GLIBC_$GLIBC" "$newest" | sort -V | tail -n 1)" = "GLIBC_$GLIBC" ] ||
    fail "the programs need $newest, so they would not run on machines with glibc $GLIBC" \
        "Run this on an older system, for example Debian 12 or Ubuntu 22.04."
copy_licences "$root/licences"
for library in "$libtorch" "$onnxruntime" "$libjpeg"; do
    cp -r "$library/licenses/." "$root/licences" 2>/dev/null ||
        say "warning: $library has no licences: do not publish this archive. To get them, delete that folder and run this again."
done

# The same content gives the same archive.
tar --create --sort=name --owner=0 --group=0 --numeric-owner --mtime="@$(git log -1 --format=%ct 2>/dev/null || date +%s)" \
    --directory "$work" dlc | gzip --no-name >"$work/$archive"
mv "$work/$archive" "target/dist/$archive"
say "target/dist/$archive: $(du -m "target/dist/$archive" | cut -f1) MB"
