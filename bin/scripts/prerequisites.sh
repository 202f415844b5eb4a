#!/usr/bin/env bash
# Lists everything that the build needs and this machine lacks, each with its remedy. `make` runs this
# before it downloads or compiles anything. Prints nothing if all is well.
#
# The script must get as far as `check_system` in the Bash 3.2 of macOS.
set -uo pipefail
cd "$(dirname "$0")/../.." || exit
. bin/scripts/common.sh

# The tests need this version. The wheel's build backend sets the wheel's own minimum instead.
PYTHON_MIN=${PYTHON_MIN:-3.10}
# What `make demo` and `make test` write at their peak, in gigabytes.
BUILD_GB=3
CACHE_GB=3

problems=()

# is_at_least MINIMUM VERSION
is_at_least() {
    printf '%s\n' "$1" "$2" | sort --version-sort --check=quiet
}

check_system() {
    local system
    system=$(uname -s)
    # On another system, no remedy of the further checks would help.
    [ "$system" = Linux ] ||
        fail "dlc needs Linux, but this machine runs ${system/Darwin/macOS}" \
            "Build and run dlc in a virtual machine or a container with Linux."
    case $(uname -m) in
    x86_64 | aarch64) ;;
    *) problems+=("The processor is $(uname -m): use a machine with x86_64 or aarch64.") ;;
    esac
    local glibc
    glibc=$(getconf GNU_LIBC_VERSION 2>/dev/null)
    is_at_least 2.28 "${glibc#glibc }" ||
        problems+=("The native libraries need glibc 2.28: use Debian 10, Ubuntu 20.04, RHEL 8 or newer.")
    command -v flock >/dev/null || problems+=("flock is missing: install the package util-linux.")
}

check_rust() {
    local minimum version
    minimum=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
    # Otherwise rustup would download a missing toolchain.
    version=$(RUSTUP_AUTO_INSTALL=0 "${RUSTC:-rustc}" --version 2>/dev/null | cut -d ' ' -f 2)
    if [ -z "$version" ] || ! command -v "${CARGO:-cargo}" >/dev/null; then
        problems+=("Rust (rustc and cargo) is missing: install $minimum or newer from https://rustup.rs.")
    elif ! is_at_least "$minimum" "$version"; then
        problems+=("Rust $version is older than $minimum: run \`rustup update\`, or see https://rustup.rs.")
    fi
}

check_compiler() {
    # shellcheck disable=SC2086  # CXX may have several words, as in `ccache g++`
    echo '#include <optional>' | ${CXX:-c++} -std=c++17 -x c++ -fsyntax-only - 2>/dev/null ||
        problems+=("There is no C++ compiler for C++17: run \`apt-get install g++\`, or set CXX.")
}

check_python() {
    local version remedy="install Python $PYTHON_MIN or newer, or set PYTHON=/path/to/python3."
    if ! version=$("$PYTHON" -c 'import sys; print("%d.%d" % sys.version_info[:2])' 2>/dev/null); then
        problems+=("Python is missing: $remedy")
    elif ! is_at_least "$PYTHON_MIN" "$version"; then
        problems+=("Python $version is too old: $remedy")
    else
        "$PYTHON" -c 'import pip' 2>/dev/null ||
            problems+=("Python has no pip: run \`apt-get install python3-pip\`.")
        "$PYTHON" -c 'import ensurepip, venv' 2>/dev/null ||
            problems+=("Python has no venv: run \`apt-get install python3-venv\`.")
    fi
}

# existing_ancestor PATH: prints PATH if it exists, or else the nearest directory above it that does.
existing_ancestor() {
    local path=$1
    until [ -e "$path" ]; do
        path=$(dirname "$path")
    done
    echo "$path"
}

# check_space DIRECTORY GIGABYTES VARIABLES
check_space() {
    local free
    free=$(df -Pk "$1" | awk 'NR == 2 { print int($4 * 1024 / 1e9) }')
    [ "$free" -ge "$2" ] ||
        problems+=("The disk of $1 has $free GB free, but needs $2 GB: free some space, or set $3.")
}

check_disk() {
    local build=${CARGO_TARGET_DIR:-$PWD/target} cache=${XDG_CACHE_HOME:-${HOME:-}/.cache}/dlc
    # A later run reuses the space that the first run has taken.
    [ ! -e "$build/release/deps" ] || BUILD_GB=0
    ! compgen -G "$cache/onnxruntime-*/lib" >/dev/null || CACHE_GB=0
    build=$(existing_ancestor "$build")
    cache=$(existing_ancestor "$cache")
    if [ "$(stat -L -c %d "$build")" = "$(stat -L -c %d "$cache")" ]; then
        check_space "$build" $((BUILD_GB + CACHE_GB)) "CARGO_TARGET_DIR and XDG_CACHE_HOME"
    else
        check_space "$build" $BUILD_GB CARGO_TARGET_DIR
        check_space "$cache" $CACHE_GB XDG_CACHE_HOME
    fi
}

check_system
check_rust
check_compiler
check_python
check_disk
[ ${#problems[@]} -eq 0 ] || fail "this machine lacks what dlc needs to be built" "${problems[@]}"
