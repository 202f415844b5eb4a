#!/usr/bin/env bash
# Builds the wheel for glibc 2.28 in target/dist. Run by `make wheel`.
#
# The C compiler and the C library come from conda-forge, so the host's do not matter. The programs
# are compiled again, in a target directory of their own.
set -euo pipefail
cd "$(dirname "$0")/../.."
. bin/scripts/common.sh

export WHEEL_GLIBC=2.28 WHEEL_GLIBCXX=3.4.24
toolchain=$(cache_dir)/wheel-toolchain
conda_install "$toolchain" gxx_linux-64=13 "sysroot_linux-64=$WHEEL_GLIBC"
prefix=$toolchain/bin/x86_64-conda-linux-gnu
export CC=$prefix-gcc CXX=$prefix-g++ AR=$prefix-ar
export CXXFLAGS="-include $PWD/bin/scripts/old_libstdcxx.h"
export CARGO_TARGET_X86_64_UNKNOWN_LINUX_GNU_LINKER=$CC
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$PWD/target}/glibc-$WHEEL_GLIBC
export CARGO_PROFILE_RELEASE_DEBUG=false
# The programs must not record where the sources of their crates were.
export RUSTFLAGS="--remap-path-prefix=$HOME=~"

mkdir -p target/dist
"$PYTHON" -m pip wheel --verbose --no-deps --wheel-dir target/dist .
wheel=$(ls target/dist/dlc_cluster-*-manylinux_*.whl)
say "$wheel: $(du -m "$wheel" | cut -f1) MB"
