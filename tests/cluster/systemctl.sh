#!/bin/bash
# A fake `systemctl` for machines without systemd. It implements only what `install` and
# `uninstall` use.
units=/etc/systemd/system
now=
for argument; do
    case $argument in
        --now) now=yes ;;
        --*) ;;
        *) operands+=("$argument") ;;
    esac
done

# setting NAME FILE: prints the last value of NAME, with continuation lines joined.
setting() {
    sed -z 's/\\\n/ /g' "$2" | sed -n "s/^$1=//p" | tail -n 1
}

stop() {
    [ ! -e "/run/$1.pid" ] || kill "$(cat "/run/$1.pid")" 2>/dev/null
    # Wait for the process to exit and release its ports.
    while [ -e "/run/$1.pid" ] && [ -d "/proc/$(cat "/run/$1.pid")" ]; do
        sleep 0.05
    done
    rm -f "/run/$1.pid"
}

start() {
    local unit=$units/$1.service
    # shellcheck disable=SC2034  # expanded in ExecStart
    INTRODUCER=$(setting INTRODUCER /etc/dlc/node.conf)
    # shellcheck disable=SC2034  # expanded in ExecStart
    OPTIONS=$(setting OPTIONS /etc/dlc/node.conf)
    mkdir -p /var/lib/dlc
    chown -R dlc:dlc /var/lib/dlc
    eval "exec setsid setpriv --reuid $(setting User "$unit") --regid $(setting Group "$unit") \
        --clear-groups $(setting ExecStart "$unit")" >>"/run/$1.log" 2>&1 </dev/null &
    echo $! >"/run/$1.pid"
}

for service in "${operands[@]:1}"; do
    case ${operands[0]} in
        is-enabled) [ -e "/run/$service.enabled" ] && echo enabled || exit 1 ;;
        enable) touch "/run/$service.enabled" ;;
        disable)
            rm -f "/run/$service.enabled"
            [ -z "$now" ] || stop "$service"
            ;;
        restart)
            stop "$service"
            start "$service"
            ;;
    esac
done
