#!/bin/sh
# Usage: archive.sh DIRECTORY
#
# Runs a two-node cluster from the release archive. Must run in a private network namespace.
# DIRECTORY/first and DIRECTORY/second each contain the archive, and DIRECTORY/first/digits the
# images to classify.
set -e
ip link set lo up
ip link add eth0 type veth peer name eth1
ip addr add 10.1.1.1/24 dev eth0
ip link set eth0 up
ip link set eth1 up
cd "$1"

# run HOME COMMAND: runs COMMAND as a new user would, without the build's environment variables.
# The large models are not extracted: writing them would delay the fsyncs of other tests.
run() {
    (cd "$1" && env -i HOME="$PWD" PATH=/usr/bin:/bin:/usr/sbin:/sbin \
        TAR_OPTIONS='--exclude=*.onnx --exclude=resnet50*' sh -c "$2")
}

run first 'tar xzf *.tar.gz && exec dlc/start' >first/out </dev/null &
until join_command=$(grep '| dlc/start' first/out); do
    sleep 0.1
done
# Otherwise the second node could bootstrap the cluster and claim the host name.
until run first 'dlc/bin/dlc list_self' >/dev/null 2>&1; do
    sleep 0.2
done
# Both nodes share the network namespace, so they need different ports.
run second "$join_command --listen 0.0.0.0:7001" >second/out </dev/null &
until run first 'dlc/bin/dlc --json list_mem' 2>/dev/null | grep :7001; do
    sleep 0.2
done
until run second 'dlc/bin/dlc list_self' >/dev/null 2>&1; do
    sleep 0.2
done
# Only the node's user may read the SDFS replicas.
for machine in first second; do
    [ "$(stat -c %a $machine/dlc/data)" = 700 ]
done
run second 'dlc/bin/dlc infer lenet ../first/digits --out -'
