#!/bin/sh
# Two machines from the archive of `make dist`: `archive.sh FOLDER`, in a network of its own. FOLDER has the folders
# `first`, with digits to classify, and `second`, each with the archive.
set -e
ip link set lo up
ip link add eth0 type veth peer name eth1
ip addr add 10.1.1.1/24 dev eth0
ip link set eth0 up
ip link set eth1 up
cd "$1"

# run HOME COMMAND: like a new user, without any variable that the build needs.
# The large models stay packed: writing them would delay the fsyncs of other tests.
run() {
    (cd "$1" && env -i HOME="$PWD" PATH=/usr/bin:/bin:/usr/sbin:/sbin \
        TAR_OPTIONS='--exclude=*.onnx --exclude=resnet50*' sh -c "$2")
}

run first 'tar xzf *.tar.gz && exec dlc/start' >first/out </dev/null &
until line=$(grep '| dlc/start' first/out); do sleep 0.1; done
# Otherwise the second node could begin the cluster, and take the host name.
until run first 'dlc/bin/dlc list_self' >/dev/null 2>&1; do sleep 0.2; done
# The network is the same, so the port must differ.
run second "$line --listen 0.0.0.0:7001" >second/out </dev/null &
until run first 'dlc/bin/dlc --json list_mem' 2>/dev/null | grep :7001; do sleep 0.2; done
until run second 'dlc/bin/dlc list_self' >/dev/null 2>&1; do sleep 0.2; done
run second 'dlc/bin/dlc classify --model lenet ../first/digits'
