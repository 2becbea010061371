#!/bin/sh
# vhost-migrate GODWIT KERNEL INITRD: migrates a Linux guest that keeps downloading a file through vhost-net.
# It runs in the nested host, and needs the web server of `start_peer_services`.
set -eu
godwit=$1
export GODWIT_VHOST_NET=1
cd "$(mktemp -d)"
net=10.77.200
turn=0
vm=/run/programs/vhost-0

clean_up() {
    status=$?
    set +e
    for program in /run/programs/vhost-*; do
        [ $status = 0 ] || tail "$program/output" "$program/errors"
        [ -e "$program/status" ] || kill -KILL "$(cat "$program/pid")"
    done
    exit $status
}
trap clean_up EXIT

fail() { echo "FAILED: $*"; exit 1; }

await() {
    for _ in $(seq 60); do
        "$@" && return
        sleep 1
    done
    fail "timed out waiting for: $*"
}

# The kernel names its thread after the thread that created it. It also exists while idle, so the receive worker must be gone.
uses_vhost() {
    tasks=/proc/$(cat $vm/pid)/task
    creator=$(grep -ls '^switch-' "$tasks"/*/comm | cut -d/ -f5)
    grep -qsx "vhost-$creator" /proc/[0-9]*/task/*/comm && ! grep -qs '^rx0-' "$tasks"/*/comm
}

downloads() { grep -c DOWNLOAD-0 $vm/output || true; }

has_downloaded() {
    ! grep 'DOWNLOAD-[1-9]' /run/programs/vhost-*/output || fail "a download was corrupt or incomplete"
    [ "$(downloads)" -ge "$1" ]
}

receives_through_vhost() {
    await uses_vhost
    # The first may have begun before the switch.
    await has_downloaded $(($(downloads) + 2))
    uses_vhost || fail "the NIC fell back to worker threads"
    echo "process $turn receives through vhost-net"
}

# migrate TARGET_OPTIONS OPTION...
migrate() {
    next=$((turn + 1))
    background vhost-$next "$godwit receive --listen 127.0.0.1:0 --token-file $next.token --socket $next.sock $1"
    shift
    await test -s $next.token
    echo "migrate $*"
    "$godwit" migrate --from $turn.sock --token-file $next.token --urgent --timeout 120 "$@"
    await test -e $vm/status
    [ "$(cat $vm/status)" = 0 ] || fail "the source exited with $(cat $vm/status)"
    turn=$next
    vm=/run/programs/vhost-$turn
    receives_through_vhost
}

if ! ifconfig vhost >/dev/null 2>&1; then
    brctl addbr vhost
    ifconfig vhost hw ether 02:77:00:00:00:c8
    ifconfig vhost $net.1 netmask 255.255.255.0 up
    for tap in vhost-a vhost-b; do
        tunctl -t $tap >/dev/null
        brctl addif vhost $tap
        ifconfig $tap up
    done
fi

background vhost-0 "$godwit run --kernel $2 --initrd $3 --cmdline 'console=ttyS0 quiet l2=shell' \
    --net tap=vhost-a --memory 128M --socket 0.sock"
# The shell discards what is typed before its prompt.
await grep -q '# ' $vm/output
# Checksums are offloaded, so TCP would not notice a stale page.
echo "ifconfig eth0 $net.2 up; while :; do wget -qO- http://$net.1:7002/blob | md5sum |" \
    "grep -q $(cat /srv/blob.md5); echo DOWNLOAD-\$?; done" 1<>$vm/input
receives_through_vhost

migrate "--net net0=vhost-b" --mode pre-copy --verify --downtime-limit 10000
migrate "--net net0=vhost-a" --mode post-copy
migrate "" --mode local
