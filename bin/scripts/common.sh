# shellcheck shell=bash
# Helpers sourced by the scripts that `make` runs.

PYTHON=${PYTHON:-python3}
CLONE=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
# The cache is refused if other users can write it, so the umask must not allow that.
umask go-w

say() {
    echo "$*" >&2
}

# fail PROBLEM REMEDY...: prints the problem and one line per remedy, then exits with status 1.
fail() {
    echo "error: $1" >&2
    shift
    for line; do
        echo "       $line" >&2
    done
    exit 1
}

# cached NAME: prints the path of NAME in the cache. Fails if another user can write the cache or
# NAME, so assign the result to a variable, and stop if that fails.
cached() {
    local base=${XDG_CACHE_HOME:-${HOME:+$HOME/.cache}}
    local remedy="Set XDG_CACHE_HOME to the absolute path of a writable directory."
    [[ $base == /* ]] ||
        fail "cannot locate the cache directory: HOME is unset, or the path is relative" "$remedy"
    if ! mkdir -p "$base/dlc" 2>/dev/null || [ ! -w "$base/dlc" ]; then
        fail "cannot write to $base/dlc" "$remedy"
    fi
    run_module dlc.fetch.ownership "$base/dlc" "$1" || exit 1
    echo "$base/dlc/$1"
}

WORK_DIRS=()

# make_work_dir PREFIX: creates the directory PREFIX-new.XXXXXX, and sets WORK to its absolute path.
# It is removed when the script exits. Other directories with this prefix may belong to runs on
# other machines, so they are considered stale and removed only after a day.
make_work_dir() {
    find "$(dirname "$1")" -maxdepth 1 -type d -name "$(basename "$1")-new.??????" -mtime +0 \
        -exec rm -rf {} + 2>/dev/null || true
    WORK=$(mktemp -d "$(realpath "$(dirname "$1")")/$(basename "$1")-new.XXXXXX") ||
        fail "cannot create a temporary directory next to $1" \
            "Check the permissions and the free disk space."
    chmod 755 "$WORK"
    WORK_DIRS+=("$WORK")
    trap 'rm -rf "${WORK_DIRS[@]}"' EXIT
}

need_python() {
    "$PYTHON" -c 'import sys; sys.exit(sys.version_info < (3, 8))' 2>/dev/null ||
        fail "Python 3.8 or newer is required" "Install it, or set PYTHON=/path/to/python3."
}

# run_module MODULE ARGUMENT...: runs a module of the Python package in this clone.
run_module() {
    need_python
    PYTHONPATH=$CLONE/src/clients/python${PYTHONPATH:+:$PYTHONPATH} "$PYTHON" -B -m "$@"
}

# fetch COMPONENT...: installs pinned files in the user's cache, and prints their directories.
fetch() {
    run_module dlc.fetch "$@"
}

# has_openvino: succeeds if OpenVINO's plugin exists for the processor that the build is for.
has_openvino() {
    [ "${DLC_ARCH:-$(uname -m)}" = x86_64 ]
}

# fetch_into DIRECTORY COMPONENT: copies its files there. Returns 1 if it cannot be downloaded.
fetch_into() {
    local fetched file
    fetched=$(fetch "$2") || return 1
    mkdir -p "$1"
    for file in "$fetched"/*; do
        if ! cmp -s "$file" "$1/${file##*/}"; then
            # With a rename, a running node never reads a partial file.
            make_work_dir "$1/copy"
            cp "$file" "$WORK" && mv -f "$WORK"/* "$1" || exit 1
        fi
    done
}

# install_requirements VENV FILE: a line `# no-deps: PACKAGE` installs it without its dependencies.
install_requirements() {
    "$1/bin/python" -m pip install --quiet --requirement "$2" &&
        sed -n 's/^# no-deps: //p' "$2" | xargs -r "$1/bin/python" -m pip install --quiet --no-deps
}

# python_environment NAME REQUIREMENTS: prints the directory of a virtual environment that has them.
python_environment() {
    local directory
    directory=$(cached "$1") || exit 1
    # Several tests may ask at once.
    take_lock "$directory.lock"
    if ! cmp -s "$2" "$directory/installed" || [ ! -x "$directory/bin/python" ]; then
        { "$PYTHON" -m venv --clear "$directory" &&
            install_requirements "$directory" "$2"; } >&2 ||
            fail "the packages in $2 could not be installed (the reason is above)" \
                "They need Python 3.10 to 3.13 for \`make test\`, and Python 3.11 for the other suites."
        cp "$2" "$directory/installed"
    fi
    echo "$directory"
}

# wheel_environment NAME REQUIREMENTS: installs the wheel for this machine into the new environment
# target/NAME, which borrows those packages from the cache.
wheel_environment() {
    local packages site venv=$CLONE/target/$1
    packages=$(python_environment "$1-tests" "$2") || exit 1
    "$packages/bin/python" -m venv --clear --without-pip "$venv"
    for site in "$venv"/lib/python*/site-packages; do
        echo "$packages"/lib/python*/site-packages >"$site/tests.pth"
    done
    install_wheel "$venv"
}

# install_wheel VENV: the environment must have hatchling, and the dependencies of the wheel.
install_wheel() {
    "$1/bin/python" -m pip install --quiet --disable-pip-version-check --force-reinstall --no-deps \
        --no-build-isolation "$CLONE"
}

# need_java: puts a Java for Spark on the PATH.
need_java() {
    if ! java -version 2>&1 | grep -Eq 'version "(17|21)'; then
        local prefix
        prefix=$(cached java) || exit 1
        conda_install "$prefix" openjdk=17
        export JAVA_HOME=$prefix/lib/jvm
        PATH=$JAVA_HOME/bin:$PATH
    fi
}

# conda_install PREFIX PACKAGE...: installs programs from conda-forge in PREFIX/bin, once.
conda_install() {
    local prefix=$1
    shift
    [ "$(cat "$prefix/packages" 2>/dev/null)" != "$*" ] || return 0
    command -v micromamba >/dev/null ||
        fail "micromamba is missing, so these cannot be installed: $*" "Install micromamba."
    rm -rf "$prefix"
    micromamba create --yes --quiet --prefix "$prefix" --channel conda-forge "$@" >&2 &&
        echo "$*" >"$prefix/packages"
}

# take_lock FILE: blocks until it has an exclusive lock, which is held until the process exits.
take_lock() {
    command -v flock >/dev/null || fail "flock is not installed" "Install the package util-linux."
    exec 9>"$1"
    if ! flock -w 2 9; then
        say "waiting for another process to release $1"
        flock 9
    fi
}
