#!/bin/bash
# Usage: installer.sh DIRECTORY SCRIPT_DIR
#
# Tests sequences of `install` and `uninstall`. Must run as root in private network, PID and mount
# namespaces. DIRECTORY contains the unpacked release archive, and SCRIPT_DIR this script.
set -eu
cd "$1"
mount --make-rprivate /
mount -t proc proc /proc
# Bind mounts protect the host's files.
cp -a /etc etc
for directory in etc opt run usr/local var; do
    mkdir -p "$directory"
    mount --bind "$directory" "/$directory"
done
mkdir -p /run/systemd/system /run/netns /usr/local/bin /var/lib
install "$2/systemctl.sh" /usr/local/bin/systemctl
export PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
export HOME=$PWD/home
unset XDG_CONFIG_HOME

ip link set lo up
ip netns add first
ip link add eth0 type veth peer name eth0 netns first
ip addr add 10.1.1.2/24 dev eth0
ip link set eth0 up
ip -n first addr add 10.1.1.1/24 dev eth0
ip -n first link set eth0 up
ip -n first link set lo up
HOME=$PWD ip netns exec first dlc/start >output </dev/null &
until key=$(grep -o '[^ ]* | dlc/start' output); do
    sleep 0.1
done
key=${key% | *}

# scenario DESCRIPTION: marks the output, which the test shows on failure.
scenario() {
    echo "$*"
}

is_member() {
    dlc list_self
}

expect_failure() {
    if "$@"; then
        exit 1
    fi
}

install_with_key() {
    dlc/install 10.1.1.1:6000 <<<"$1"
}

random_key() {
    head -c 32 /dev/urandom | base64
}

scenario "a truncated key"
expect_failure install_with_key "${key::40}"
scenario "the key of another cluster"
# Shorten `sleep`, so that the installer times out quickly.
mkdir fast-sleep
printf '#!/bin/sh\nexec /bin/sleep 0.01\n' >fast-sleep/sleep
chmod +x fast-sleep/sleep
PATH=$PWD/fast-sleep:$PATH expect_failure install_with_key "$(random_key)"
scenario "uninstall after a failed installation, then install with the correct key"
dlc/uninstall
install_with_key "$key"
is_member

scenario "root has the key of an earlier cluster"
head -c 32 /dev/urandom | install -D --mode=600 /dev/stdin ~/.config/dlc/cluster.key
dlc/install
rm ~/.config/dlc/cluster.key

scenario "the service has a low CPU weight"
slice=$(sed -n 's/^Slice=//p' /etc/systemd/system/dlc-node.service)
grep -x CPUWeight=5 "/etc/systemd/system/$slice"

scenario "a member refuses a different key"
expect_failure install_with_key "$(random_key)"
is_member
scenario "a full disk"
expect_failure bash -c 'ulimit -f 1000; trap "" XFSZ; dlc/install'
systemctl restart dlc-node
until is_member; do
    sleep 0.1
done

scenario "uninstall while another user is in the dlc group"
useradd ann
usermod -aG dlc ann
/opt/dlc/uninstall
dlc/uninstall
dlc/install
is_member
id -nG ann | grep -w dlc

scenario "reinstall as the first machine of a new cluster"
/opt/dlc/uninstall
rm -r /var/lib/dlc
expect_failure dlc/install --share relative
dlc/install --advertise 192.0.2.7:7000 --share /srv/a --share=/home/ann/b | tee output
is_member
mounts=$(grep Bind /etc/systemd/system/dlc-node.service.d/shares.conf)
test "$mounts" = BindReadOnlyPaths=-/home/ann/b
grep '| dlc/install 192.0.2.7:6000' output
echo "all scenarios passed"
