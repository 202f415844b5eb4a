#!/usr/bin/env bash
# Usage: wheel.sh [x86_64|aarch64]
#
# Builds the wheel for glibc 2.28 in target/dist. Run by `make wheel`. Another processor than this
# machine's needs its standard library: `rustup target add ARCH-unknown-linux-gnu`.
#
# The C compiler and the C library come from conda-forge, so the host's do not matter. The programs
# are compiled again, in a target directory of their own.
set -euo pipefail
cd "$(dirname "$0")/../.."
. bin/scripts/common.sh

export WHEEL_GLIBC=2.28 WHEEL_GLIBCXX=3.4.24
export DLC_ARCH=${1:-$(uname -m)}
export CARGO_BUILD_TARGET=$DLC_ARCH-unknown-linux-gnu
case $DLC_ARCH in
x86_64) packages=(gxx_linux-64=13 "sysroot_linux-64=$WHEEL_GLIBC") ;;
aarch64) packages=(gxx_linux-aarch64=14 "sysroot_linux-aarch64=$WHEEL_GLIBC") ;;
*) fail "there is no wheel for $DLC_ARCH" "Use ARCH=x86_64 or ARCH=aarch64." ;;
esac
toolchain=$(cached "wheel-toolchain-$DLC_ARCH")
conda_install "$toolchain" "${packages[@]}"
prefix=$toolchain/bin/$DLC_ARCH-conda-linux-gnu
target=${CARGO_BUILD_TARGET//-/_}
export "CC_$target=$prefix-gcc" "CXX_$target=$prefix-g++" "AR_$target=$prefix-ar"
export "CXXFLAGS_$target=-include $PWD/bin/scripts/old_libstdcxx.h"
export "CARGO_TARGET_${target^^}_LINKER=$prefix-gcc" STRIP=$prefix-strip OBJDUMP=$prefix-objdump
# Cargo's configuration keeps the libraries for this machine.
LIBTORCH=$(fetch libtorch)
ONNXRUNTIME=$(fetch onnxruntime)
LIBJPEG=$(fetch libjpeg)
export LIBTORCH ONNXRUNTIME LIBJPEG
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$PWD/target}/glibc-$WHEEL_GLIBC
export CARGO_PROFILE_RELEASE_DEBUG=false
# The programs must not record where the sources of their crates were.
export RUSTFLAGS="--remap-path-prefix=$HOME=~"

mkdir -p target/dist
"$PYTHON" -m pip wheel --verbose --no-deps --wheel-dir target/dist .
wheel=$(ls target/dist/dlc_cluster-*-manylinux_*_"$DLC_ARCH".whl)
say "$wheel: $(du -m "$wheel" | cut -f1) MB"
