# shellcheck shell=bash
# Helpers sourced by `start` and `install`.

# The root of the unpacked archive.
here=$(cd "$(dirname "$0")" && pwd)
RERUN_JOIN_COMMAND="Run the complete command that the first machine printed."

# fail PROBLEM REMEDY...: prints the problem and one line per remedy, then exits with status 1.
fail() {
    echo "error: $1" >&2
    shift
    for line; do
        echo "       $line" >&2
    done
    exit 1
}

# handle_help ARGUMENT...: on --help or -h, prints the script's header comment and exits.
handle_help() {
    case " $* " in
        *" --help "* | *" -h "*)
            sed -n '2,/^[^#]/s/^# \{0,1\}//p' "$0"
            exit
            ;;
    esac
}

# check_options OPTION...: exits unless `node` accepts the options.
check_options() {
    "$here/bin/node" "$@" --version >/dev/null || exit
}

# check_address HOST:PORT
check_address() {
    [[ $1 =~ .:[0-9]+$ ]] ||
        fail "$1 is not an introducer address of the form HOST:PORT" "$RERUN_JOIN_COMMAND"
}

check_platform() {
    local problem
    # Only the runners of models load ONNX Runtime, so `node` starts without its dependencies.
    { problem=$("$here/bin/node" --version 2>&1 >/dev/null) &&
        ! problem=$(ldd "$here/lib/libonnxruntime.so" 2>&1 | grep 'not found'); } ||
        fail "the executables do not run on this machine:" "$problem" \
            "They require the processor in the archive's name, libstdc++, and glibc 2.34 or newer," \
            "for example Debian 12, Ubuntu 22.04 or RHEL 9."
}

# Prints this machine's IP address: the source address of the default route, or else the first
# global address that is not on a container or VM bridge.
local_address() {
    local address=
    local target
    # These addresses are reserved for documentation, so only a default route matches them.
    for target in 192.0.2.1 2001:db8::1; do
        [ -n "$address" ] ||
            address=$(ip route get $target 2>/dev/null | sed -n 's/.* src \([^ ]*\).*/\1/p') ||
            true
    done
    if [ -z "$address" ]; then
        address=$(ip -o address show scope global up 2>/dev/null | awk '
            $2 !~ /^(docker|br-|veth|virbr|cni|podman)/ { sub("/.*", "", $4); print $4; exit }
        ') || true
    fi
    # `ip` may not be installed.
    [ -n "$address" ] || address=$(hostname -I | cut -d' ' -f1)
    case $address in
        "")
            fail "this machine has no network address" \
                "Connect it to the same network as the other machines, and try again."
            ;;
        *:*) echo "[$address]" ;;
        *) echo "$address" ;;
    esac
}

# is_local HOST: succeeds if HOST is an IP address of this machine.
is_local() {
    local host=${1#[}
    [[ $(ip -o address show) = *" ${host%]}/"* ]]
}

# read_key KEY_FILE DATA_DIR RESET_COMMAND
# Reads the base64 cluster key from standard input into `new_key`, which stays empty if the input
# is a terminal or empty. Arguments and the environment would expose the key in `ps` and sudo's log.
# A node that has joined a cluster refuses a different key, and suggests RESET_COMMAND.
read_key() {
    local key_file=$1
    local data_dir=$2
    local reset_command=$3
    local bytes
    new_key=
    [ -t 0 ] || read -r new_key || true
    if [ -z "$new_key" ]; then
        [ -s "$key_file" ] || fail "the cluster key is missing" "$RERUN_JOIN_COMMAND"
    elif ! bytes=$(base64 -d <<<"$new_key" 2>/dev/null | wc -c) || [ $((bytes % 32)) != 0 ]; then
        fail "the cluster key is incomplete" "$RERUN_JOIN_COMMAND"
    elif [ -s "$key_file" ] && [ "$new_key" != "$(base64 -w0 "$key_file")" ] &&
        grep -q '"cluster": *"' "$data_dir/identity.json" 2>/dev/null; then
        fail "this machine belongs to another cluster, whose key is in $key_file" \
            "To leave that cluster permanently, delete its key and this node's data," \
            "then try again:" "  $reset_command"
    fi
}

# save_key FILE: writes the key from `read_key`. Without one, it generates a key unless FILE exists.
save_key() {
    local temporary
    [ -n "${new_key-}" ] || [ ! -s "$1" ] || return 0
    # Several machines may share the directory. mktemp gives a unique name and mode 0600.
    temporary=$(mktemp "$1.XXXXXXXXXX")
    if [ -n "${new_key-}" ]; then
        base64 -d <<<"$new_key" >"$temporary"
        mv "$temporary" "$1"
    else
        head -c 32 /dev/urandom >"$temporary"
        # Unlike `mv`, `ln` does not replace a key that another machine created concurrently.
        ln "$temporary" "$1" 2>/dev/null || [ -s "$1" ] || mv "$temporary" "$1"
        rm -f "$temporary"
    fi
}

# print_next_steps JOIN_COMMAND INTRODUCER KEY_FILE DLC_COMMAND NODE_OPTION...
print_next_steps() {
    local join_command=$1
    local introducer=$2
    local key_file=$3
    local dlc_command=$4
    local archive
    # With --advertise, other machines reach a local introducer at the advertised host.
    if is_local "${introducer%:*}" && [[ " ${*:5} " =~ \ --advertise[=\ ]([^\ ]+):[0-9]+\  ]]; then
        introducer=${BASH_REMATCH[1]}:${introducer##*:}
    fi
    archive=$(cat "$here/archive")
    # `start` runs the unpacked programs, and the new machine may share them with this machine.
    local keep=
    [ "$join_command" != dlc/start ] || keep=" --keep-newer-files --warning=none"
    echo "
To classify a directory of images:
  $dlc_command infer imagenet DIRECTORY --out rows.csv
To add a machine, copy $archive to it, and run this in the same directory:
  tar xzf $archive$keep && echo $(base64 -w0 "$key_file") | $join_command $introducer
"
}
