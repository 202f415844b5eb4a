#!/usr/bin/env bash
# Usage: machine_image.sh BASE ARCHIVE DIRECTORY
#
# Writes the kernel and the disk from which all machines of `machines.py` boot, into DIRECTORY. BASE
# is a tar file of Debian, which is created if it is missing. ARCHIVE is the result of `make dist`.
set -euo pipefail
base=$1
archive=$(realpath "$2")

PACKAGES=iproute2,libstdc++6,linux-image-cloud-amd64,mawk,nfs-kernel-server,passwd,systemd-sysv,udev

if [ ! -e "$base" ]; then
    mmdebstrap --quiet --variant=essential --format=tar --include=$PACKAGES bookworm "$base.new"
    mv "$base.new" "$base"
fi
mkdir -p "$3/root"
tar --extract --file "$base" --directory "$3/root"
cd "$3/root"
cp boot/vmlinuz-* ../kernel
cp boot/initrd.img-* ../initrd

# The kernel's command line gives each machine its name, and the name gives it its address.
rm -f etc/hostname
: >etc/machine-id
echo "127.0.0.1 localhost" >etc/hosts
number=1
for name in server a b c; do
    echo "10.8.0.$number $name" >>etc/hosts
    printf '%s\n' "[Match]" "Host=$name" Name=eth0 "[Network]" "Address=10.8.0.$number/24" \
        LinkLocalAddressing=no >"etc/systemd/network/$name.network"
    number=$((number + 1))
done

# The installer creates the user `dlc`, and must give it the same id on all machines.
dlc_id=617
chroot . groupadd --system --gid $dlc_id dlc
chroot . useradd --uid 1000 --groups dlc --no-create-home ann
mkdir -p nfs export/nfs/project/tables export/home/ann
echo "/export 10.8.0.0/24(rw,root_squash,no_subtree_check)" >etc/exports
# The clients trust their caches for an hour instead of a minute, so no test has to race with them.
for directory in nfs home; do
    echo "server:/export/$directory /$directory nfs actimeo=3600,nofail 0 0" >>etc/fstab
done
mkdir etc/systemd/system/{nfs-server.service,nfs.mount,home.mount}.d
printf '[Unit]\nConditionHost=server\n' >etc/systemd/system/nfs-server.service.d/host.conf
printf '[Unit]\nConditionHost=!server\n' |
    tee etc/systemd/system/{nfs,home}.mount.d/host.conf >/dev/null
# Ids need no mapping here. After a reboot, this daemon was seen to spin, which starves a node.
chroot . systemctl --quiet mask nfs-idmapd

# Emulation would need minutes to unpack the archive, so each copy is unpacked here.
tar --extract --file "$archive" --directory root
cp -a root/dlc "$archive" export/home/ann
chroot . chown -R ann: /export/home/ann
# The server maps root to `nobody`, who may not enter the project.
chown -R $dlc_id:$dlc_id export/nfs/project
chmod 770 export/nfs/project export/nfs/project/tables

# Each connection gets a shell of root. Only the tests' own network namespace can reach it.
printf '%s\n' "[Socket]" ListenStream=2000 Accept=yes "[Install]" WantedBy=sockets.target \
    >etc/systemd/system/shell.socket
printf '%s\n' "[Unit]" DefaultDependencies=no "[Service]" ExecStart=-/bin/bash StandardInput=socket \
    KillMode=process >etc/systemd/system/shell@.service
chroot . systemctl --quiet enable shell.socket systemd-networkd

cd ..
mke2fs -q -t ext4 -d root disk 8G
rm -r root
