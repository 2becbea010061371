#!/bin/sh
# Starts a three-node cluster on this machine, live-migrates a VM, and then drains its
# node. This takes a few seconds, and needs neither root nor KVM:
#
#     sh cluster.sh
#
# The nodes use UDP port 7400, or $PORT, of the loopback addresses 127.0.0.1, 127.0.0.2 and 127.0.0.3.
set -eu

port=${PORT:-7400}
processor=software # for users who may not use KVM
[ ! -w /dev/kvm ] || processor=kvm
daemons=
dir=$(mktemp -d)
export TMPDIR="$dir" # for the daemons' temporary files
cd "$dir"

# Cleans up, also after a failure. VMs outlive their nodes' daemons, so they are stopped separately.
clean_up() {
    status=$?
    trap - EXIT
    [ "$status" = 0 ] || cat log >&2
    [ -z "$daemons" ] || kill $daemons 2>/dev/null || true
    wait
    for socket in */guests/*/guest.sock; do
        [ ! -S "$socket" ] || godwit vmm-ctl --socket "$socket" stop || true
    done
    cd /
    rm -rf "$dir"
    exit "$status"
}
trap clean_up EXIT
trap 'exit 1' HUP INT TERM

# Shows a command, and runs it.
run() {
    printf '\n$ %s\n' "$*"
    "$@"
}

# Repeats a command until it succeeds, for a minute at most.
await() {
    tries=300
    until "$@"; do
        tries=$((tries - 1))
        [ "$tries" -gt 0 ] || exit 1
        sleep 0.2
    done
}

start_node() {
    godwit node --data-dir "$1" --socket "$1/api.sock" --processor "$processor" 2>>log &
    daemons="$daemons $!"
}

# A join token admits one host.
join() {
    godwit cluster token --data-dir alpha 2>>log >token
    godwit cluster join --token-file token --data-dir "$1" --name "$1" --listen "$2" 2>>log
    start_node "$1"
}

godwit cluster init --data-dir alpha --name alpha --listen "127.0.0.1:$port" 2>>log
start_node alpha
join bravo "127.0.0.2:$port"
join charlie "127.0.0.3:$port"

# Commands go to the daemon of any node.
export GODWIT_SOCKET=alpha/api.sock
all_ready() { [ "$(godwit node list 2>>log | grep -c ' ready ')" = 3 ]; }
await all_ready
run godwit node list

# Without a kernel, the VM runs the built-in test guest, which here writes to its memory and verifies it.
run godwit vm create web --memory 64M --node alpha --cmdline check=8M,rate:1000
run godwit vm migrate web --target bravo
# Without --retain 0, bravo would retain the VM's memory for an hour, to speed up a migration back.
run godwit node drain bravo --retain 0
run godwit vm list

printf '\nThe guest runs on, with no wrong page in its memory:\n'
await grep -h '^check .* wrong=0 ' */guests/*/serial.log

# The test guest ignores its power button, so it is forced off.
run godwit vm stop --force web
run godwit vm delete web --yes
