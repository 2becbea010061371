#!/bin/bash
# Stands in for systemctl where systemd does not run: runs the daemon's ExecStart, and the ExecStop of the unit
# that shuts down VMs.
unit=/usr/lib/systemd/system/godwit.service
running=/run/godwit.pid

start() {
    local command
    command=$(sed -n 's/^ExecStart=//p' "$unit")
    [[ -w /dev/kvm ]] || command=${command/ --processor kvm/}
    mkdir -p /run/godwit
    # shellcheck disable=SC2086
    setsid $command </dev/null >>/var/log/godwit.log 2>&1 &
    echo $! >"$running"
}

stop() {
    kill "$(cat "$running")"
    while kill -0 "$(cat "$running")" 2>/dev/null; do sleep 0.1; done
    rm "$running"
}

stop_shutdown_unit() {
    local unit=/usr/lib/systemd/system/godwit-shutdown.service
    # shellcheck disable=SC2046
    env $(sed -n 's/^Environment=//p' "$unit") sh -c "$(sed -n '/^ExecStop=/ { N; s/^ExecStop=//; s/\$\$/$/g; p }' "$unit")"
}

while [[ ${1:-} == --* ]]; do shift; done
case $1 in
daemon-reload) ;;
start) start ;;
stop)
    if [[ $* == *godwit-shutdown* ]]; then stop_shutdown_unit; fi
    if [[ $* != "stop godwit-shutdown.service" && -e $running ]]; then stop; fi
    ;;
is-system-running) echo "${SYSTEM_STATE:-running}" ;;
reboot) SYSTEM_STATE=stopping stop_shutdown_unit && stop && start ;;
try-restart) [[ ! -e $running ]] || { stop && start; } ;;
*) exit 1 ;;
esac
