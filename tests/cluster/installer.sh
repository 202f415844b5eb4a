#!/bin/bash
# Installs and uninstalls a node in many orders: `installer.sh FOLDER TESTS`, as root, with a network, processes and mounts
# of its own. FOLDER has the unpacked archive of `make dist`, and TESTS is the folder of this script.
set -eu
cd "$1"
mount --make-rprivate /
mount -t proc proc /proc
# The files of the machine itself stay as they are.
cp -a /etc etc
for folder in etc opt run usr/local var; do
    mkdir -p "$folder"
    mount --bind "$folder" "/$folder"
done
mkdir -p /run/systemd/system /run/netns /usr/local/bin /var/lib
install "$2/systemctl.sh" /usr/local/bin/systemctl
export PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin

ip link set lo up
ip netns add first
ip link add eth0 type veth peer name eth0 netns first
ip addr add 10.1.1.2/24 dev eth0
ip link set eth0 up
ip -n first addr add 10.1.1.1/24 dev eth0
ip -n first link set eth0 up
ip -n first link set lo up
HOME=$PWD ip netns exec first dlc/start >printed </dev/null &
until key=$(grep -o '[^ ]* | dlc/start' printed); do sleep 0.1; done
key=${key% | *}

# say WHAT: the test prints it if a later command fails.
say() { echo "$*"; }
works() { dlc list_self; }
fails() { if "$@"; then exit 1; fi }
join() { dlc/install 10.1.1.1:6000 <<<"$1"; }

say "a key with a missing end"
fails join "${key::40}"
say "the key of another cluster"
mkdir impatient
printf '#!/bin/sh\nexec /bin/sleep 0.01\n' >impatient/sleep
chmod +x impatient/sleep
PATH=$PWD/impatient:$PATH fails join "$(head -c 32 /dev/urandom | base64)"
say "uninstall after a failed installation, and the right key"
dlc/uninstall
join "$key"
works

say "the node gives way to the people at its machine"
grep -x CPUWeight=5 "/etc/systemd/system/$(sed -n 's/^Slice=//p' /etc/systemd/system/dlc-node.service)"

say "another key, on a member"
fails join "$(head -c 32 /dev/urandom | base64)"
works
say "a full disk"
fails bash -c 'ulimit -f 1000; trap "" XFSZ; dlc/install'
systemctl restart dlc-node
until works; do sleep 0.1; done

say "uninstall with somebody in the group"
useradd ann
usermod -aG dlc ann
/opt/dlc/uninstall
dlc/uninstall
dlc/install
works
id -nG ann | grep -w dlc

say "the first machine of another cluster"
/opt/dlc/uninstall
rm -r /var/lib/dlc
dlc/install --advertise 192.0.2.7:7000 | tee printed
works
grep '| dlc/install 192.0.2.7:6000' printed
say "all is well"
