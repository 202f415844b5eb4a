#!/usr/bin/env bash
# Prints the Debian packages that the tests need and this machine lacks.
# `make test` names them, and `.ci/run` installs them.
set -euo pipefail
PATH=$PATH:/usr/sbin:/sbin

missing=()
# Each entry is PROGRAM:PACKAGE.
for entry in chromium:chromium curl:curl exiftool:libimage-exiftool-perl fsfreeze:util-linux ip:iproute2 \
    mkfs.ext4:e2fsprogs mount:mount nft:nftables useradd:passwd; do
    command -v "${entry%:*}" >/dev/null || missing+=("${entry#*:}")
done
# This package brings its decoders along.
[[ $(ldconfig -p) == *libheif.so.1* ]] || missing+=(libheif1)
echo "${missing[*]}"
