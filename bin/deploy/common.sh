# Functions that `start` and `install` share. Both source this file.

here=$(cd "$(dirname "$0")" && pwd)

# fail PROBLEM REMEDY...: prints both and exits.
fail() {
    echo "error: $1" >&2
    shift
    for line; do echo "       $line" >&2; done
    exit 1
}

# Prints the comment at the top of the script if the user asks for help.
check_help() {
    case " $* " in
        *" --help "* | *" -h "*)
            sed -n '2,/^[^#]/s/^# \{0,1\}//p' "$0"
            exit
            ;;
    esac
}

# check_options OPTION...: whether `node` takes them.
check_options() {
    "$here/bin/node" "$@" --version >/dev/null || exit
}

# check_address HOST:PORT
check_address() {
    [[ $1 =~ .:[0-9]+$ ]] || fail "$1 is no address of an introducer" "Run the whole line that the first machine has printed."
}

check_machine() {
    local problem
    problem=$("$here/bin/node" --version 2>&1 >/dev/null) || fail "the programs do not run on this machine:" "$problem" \
        "They need Linux on x86-64 with libstdc++ and glibc 2.34 or newer, as in Debian 12, Ubuntu 22.04 or RHEL 9."
}

# The address from which this machine talks to others: that on the way to everywhere, or else the first one that does not
# belong to a network of containers inside this machine. 192.0.2.1 and 2001:db8::1 belong to no machine.
own_address() {
    local address='' target
    for target in 192.0.2.1 2001:db8::1; do
        # Fails without a way there.
        [ -n "$address" ] || address=$(ip route get $target 2>/dev/null | sed -n 's/.* src \([^ ]*\).*/\1/p') || true
    done
    [ -n "$address" ] || address=$(ip -o address show scope global up 2>/dev/null |
        awk '$2 !~ /^(docker|br-|veth|virbr|cni|podman)/ { sub("/.*", "", $4); print $4; exit }') || true
    # A machine without the command `ip`.
    [ -n "$address" ] || address=$(hostname -I | cut -d' ' -f1)
    case $address in
        "") fail "this machine has no network" "Connect it to the network of the other machines, and run this again." ;;
        *:*) echo "[$address]" ;;
        *) echo "$address" ;;
    esac
}

# is_own HOST: whether HOST is an address of this machine.
is_own() {
    local host=${1#[}
    [[ $(ip -o address show) = *" ${host%]}/"* ]]
}

# take_key FILE DATA FORGET: reads the cluster key from standard input into `new_key`, unless that is a terminal or empty. It
# comes neither as an argument nor in the environment, because `ps` and the log of sudo show those. A node that has joined a
# cluster, with its files in DATA, keeps the key in FILE. FORGET is the command that makes this machine leave that cluster.
take_key() {
    local bytes
    new_key=
    [ -t 0 ] || read -r new_key || true
    if [ -z "$new_key" ]; then
        [ -s "$1" ] || fail "the key of the cluster is missing" "Run the whole line that the first machine has printed."
    elif ! bytes=$(base64 -d <<<"$new_key" 2>/dev/null | wc -c) || [ $((bytes % 32)) != 0 ]; then
        fail "the key is incomplete: copy the whole line"
    elif [ -s "$1" ] && [ "$new_key" != "$(base64 -w0 "$1")" ] && grep -q '"cluster": *"' "$2/identity.json" 2>/dev/null; then
        fail "this machine belongs to another cluster, whose key is in $1" \
            "To leave that one for good, delete the key and the files of this node, and run the line again:" "  $3"
    fi
}

# save_key FILE: writes the key that `take_key` has read. Otherwise the one in FILE stays, or there is a new one.
save_key() {
    local part
    [ -n "${new_key-}" ] || [ ! -s "$1" ] || return 0
    # Machines may share the directory. mktemp gives a unique name and mode 0600.
    part=$(mktemp "$1.XXXXXXXXXX")
    if [ -n "${new_key-}" ]; then
        base64 -d <<<"$new_key" >"$part"
        mv "$part" "$1"
    else
        head -c 32 /dev/urandom >"$part"
        # `ln` does not replace a key that another machine has created meanwhile.
        ln "$part" "$1" 2>/dev/null || [ -s "$1" ] || mv "$part" "$1"
        rm -f "$part"
    fi
}

# say_next START INTRODUCER KEY CLASSIFY OPTION...: says how to classify, and how to add a machine. OPTION are those of `node`.
say_next() {
    local archive introducer=$2
    # Other machines may reach this one at another address.
    if is_own "${2%:*}" && [[ " ${*:5} " =~ \ --advertise[=\ ]([^\ ]+):[0-9]+\  ]]; then
        introducer=${BASH_REMATCH[1]}:${2##*:}
    fi
    archive=$(cat "$here/archive")
    echo "
To classify a folder of photographs:
  $4 FOLDER
To add a machine, copy $archive there, and run this beside it:
  tar xzf $archive && echo $(base64 -w0 "$3") | $1 $introducer
"
}
