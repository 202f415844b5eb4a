#!/usr/bin/env bash
# Builds the container image from the archive of `make dist`. Run by `make image`.
#
# Optional variables: IMAGE (its name), BASE (the image to build on), ENGINE (podman or docker).
set -euo pipefail
cd "$(dirname "$0")/../.."
. bin/scripts/common.sh

image=${IMAGE:-localhost/dlc:latest}
engine=${ENGINE:-$(command -v podman docker | head -n 1 || true)}
[ -n "$engine" ] || fail "neither podman nor docker is installed" "Install one of them."
version=$("${CARGO:-cargo}" pkgid --package dlc | sed 's/.*[#@]//')

make_work_dir target/dist/image
tar --extract --file "target/dist/dlc-$version-linux-$(uname -m).tar.gz" --directory "$WORK"
"$engine" build --tag "$image" ${BASE:+--build-arg "BASE=$BASE"} \
    --file bin/deploy/Containerfile "$WORK/dlc"
say "built the image $image"
