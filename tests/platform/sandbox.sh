#!/usr/bin/env bash
# Usage: sandbox.sh COMMAND...
#
# Runs COMMAND with its own processes, network, mounts, host name and cgroups. Every daemon that it
# starts ends with it, and none can reach another machine.
set -euo pipefail

TIME_MAX=1h

# Prints "NAME PATH" for each cgroup hierarchy of version 1.
hierarchies() {
    awk -F: '$2 != "" { print $2, $3 }' /proc/self/cgroup
}

set_up_inside() {
    mount -t sysfs sysfs /sys
    mount -t tmpfs tmpfs /sys/fs/cgroup
    hierarchies | while read -r name _; do
        mkdir "/sys/fs/cgroup/${name#name=}"
        mount -t cgroup -o "${name/name=/none,name=}" cgroup "/sys/fs/cgroup/${name#name=}"
    done
    for directory in /run /var/lib /var/log; do
        mount -t tmpfs -o mode=755 tmpfs $directory
    done
    mount --make-rshared /
    hostname head
    ip link set lo up
}

if [ $$ = 1 ]; then
    set_up_inside
    # This shell stays the first process, and reaps the orphans.
    "$@"
    exit
fi

# The new cgroups are children of the caller's cgroups, whose limits therefore still hold.
groups=()
while read -r name path; do
    group=/sys/fs/cgroup/${name#name=}${path%/}/dlc-platform-$$
    mkdir "$group"
    groups+=("$group")
    if [ "$name" = cpuset ]; then
        cat "$group/../cpuset.cpus" >"$group/cpuset.cpus"
        cat "$group/../cpuset.mems" >"$group/cpuset.mems"
    fi
done < <(hierarchies)
trap '[ ${#groups[@]} = 0 ] || find "${groups[@]}" -depth -type d -delete' EXIT
(
    for group in "${groups[@]}"; do
        echo $BASHPID >"$group/cgroup.procs"
    done
    exec timeout --foreground --signal KILL $TIME_MAX unshare --pid --net --mount --uts --ipc \
        --cgroup --fork --kill-child --mount-proc "$0" "$@"
)
