#!/usr/bin/env bash
# Prints the Debian packages that the tests need but are not installed. `make test` reports them,
# and `.ci/run` installs them.
set -euo pipefail
PATH=$PATH:/usr/sbin:/sbin

# PROGRAM:PACKAGE
REQUIREMENTS=(
    chromium:chromium
    curl:curl
    exiftool:libimage-exiftool-perl
    faketime:faketime
    fsfreeze:util-linux
    ip:iproute2
    mkfs.ext4:e2fsprogs
    mount:mount
    nft:nftables
    nsenter:util-linux
    strace:strace
    useradd:passwd
)

missing=()
for requirement in "${REQUIREMENTS[@]}"; do
    command -v "${requirement%:*}" >/dev/null || missing+=("${requirement#*:}")
done
# libheif1 pulls in the HEIC and AVIF codecs as dependencies.
[[ $(ldconfig -p) == *libheif.so.1* ]] || missing+=(libheif1)
echo "${missing[*]}"
