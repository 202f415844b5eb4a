# Functions that the scripts behind `make` share. Bash scripts source this file.

PYTHON=${PYTHON:-python3}

say() { echo "$*" >&2; }

# fail PROBLEM REMEDY...: prints both and exits.
fail() {
    echo "error: $1" >&2
    shift
    for line; do echo "       $line" >&2; done
    exit 1
}

# Prints the directory for downloads, and creates it.
cache_dir() {
    local base=${XDG_CACHE_HOME:-${HOME:+$HOME/.cache}}
    local remedy="Set XDG_CACHE_HOME to the absolute path of a writable directory."
    [[ $base == /* ]] || fail "there is no directory for downloads: HOME is not set, or a path is relative" "$remedy"
    mkdir -p "$base/dlc" 2>/dev/null && [ -w "$base/dlc" ] || fail "cannot write to $base/dlc" "$remedy"
    echo "$base/dlc"
}

# make_work_dir PREFIX: creates the directory PREFIX-new.XXXXXX, and sets WORK to its absolute path.
# It is removed when the script exits. Other directories with this prefix may belong to runs on
# other machines, so they are removed only after a day: by then their run must have been killed.
WORK_DIRS=()
make_work_dir() {
    find "$(dirname "$1")" -maxdepth 1 -type d -name "$(basename "$1")-new.??????" -mtime +0 \
        -exec rm -rf {} + 2>/dev/null || true
    WORK=$(mktemp -d "$(realpath "$(dirname "$1")")/$(basename "$1")-new.XXXXXX") ||
        fail "cannot create a directory beside $1" "Check the permissions and the free space there."
    chmod 755 "$WORK"
    WORK_DIRS+=("$WORK")
    trap 'rm -rf "${WORK_DIRS[@]}"' EXIT
}

# move_files FROM TO FILE...: replaces each file atomically, and leaves other files in TO alone.
# Both directories must be on one file system.
move_files() {
    local from=$1 to=$2 file
    shift 2
    mkdir -p "$to"
    for file; do mv -f "$from/$file" "$to/$file"; done
}

digest_of() { sha256sum <"$1" | cut -d' ' -f1; }

# check_digest EXPECTED FILE
check_digest() {
    local found
    found=$(digest_of "$2")
    [ "$found" = "$1" ] || fail "$2 is damaged or another version (SHA-256 $found, expected $1)" \
        "Run this again. If that does not help, the server offers another file under this name."
}

need_python() {
    "$PYTHON" -c 'import sys; sys.exit(sys.version_info < (3, 8))' 2>/dev/null ||
        fail "Python 3.8 or newer is missing" "Install it, or set PYTHON=/path/to/python3."
}

# need_space FOLDER MEGABYTES
need_space() {
    local free
    free=$(df -Pm "$1" | awk 'NR == 2 { print $4 }')
    [ "$free" -ge "$2" ] || fail "$1 has $free MB free, but $2 MB are needed" \
        "Free some space, or set XDG_CACHE_HOME to a folder on a larger disk."
}

# take_lock FILE: waits until no other run holds the lock. The lock ends with this process.
take_lock() {
    command -v flock >/dev/null || fail "flock is missing" "Install the package util-linux."
    exec 9>"$1"
    flock -w 2 9 || { say "waiting for another run that holds $1"; flock 9; }
}
