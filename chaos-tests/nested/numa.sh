#!/bin/sh
# Checks the NUMA preference of VMs in a host with two NUMA nodes, each with two CPUs and 1.5 GiB. Usage: numa.sh GODWIT
set -eu
godwit=$1
cd /scratch
export GODWIT_SOCKET=/scratch/a.sock

await() {
    for _ in $(seq 30); do
        if "$@" 2>/dev/null; then return; fi
        sleep 1
    done
    echo "timed out: $*"
    grep ^cpu /proc/stat
    tail -n 15 a.log b.log
    exit 1
}
daemon() { "$godwit" node --data-dir "/scratch/$1" --socket "/scratch/$1.sock" --processor software >>"$1.log" 2>&1 & }
ready() { [ "$("$godwit" node list | grep -cw ready)" = "$1" ]; }
create() { "$godwit" vm create "$@" --cmdline "heartbeat=5000 dirty=8M,rate:1" >/dev/null; }
newest() { for pid in $(pidof godwit); do grep -ls "/scratch/$1/guests/" "/proc/$pid/cmdline" || true; done | cut -d/ -f3 | sort -n | tail -n 1; }
guest_memory() { grep godwit-guest-memory "/proc/$1/numa_maps"; }
node_of() { guest_memory "$1" | sed -n '1s/.* prefer[^:]*:\([01]\) .*/\1/p'; }
runs_on() { [ "$(cat /proc/"$1"/task/*/status | grep Cpus_allowed_list | cut -f2 | sort -u)" = "$2" ]; }
cpus_of() { cat "/sys/devices/system/node/node$1/cpulist"; }
# PID NODE: all pages of the guest, at least a thousand, and all threads are on the node.
is_on() {
    guest_memory "$1" | grep -Eq " N$2=[0-9]{4}" && ! guest_memory "$1" | grep -q " N$((1 - $2))=" &&
        runs_on "$1" "$(cpus_of "$2")"
}

"$godwit" cluster init --data-dir a --name a --listen 127.0.0.1:7400 >/dev/null
daemon a
first_daemon=$!
await ready 1
"$godwit" cluster token --data-dir a >token
"$godwit" cluster join --token-file token --data-dir b --name b --listen 127.0.0.2:7400 >/dev/null
daemon b
await ready 2

create one --node a --memory 64M
one=$(newest a)
home=$(node_of "$one")
await is_on "$one" "$home"
echo "ok: a VM's memory and threads are on node $home: $(guest_memory "$one")"

kill -9 "$first_daemon"
wait "$first_daemon" || true
daemon a
await ready 2
create two --node a --memory 64M
two=$(newest a)
await is_on "$two" $((1 - home))
echo "ok: the next VM gets the other node, also after a restart of the daemon"

hogs=
for cpu in $((2 * home)) $((2 * home + 1)); do
    taskset $((1 << cpu)) timeout 150 sh -c 'while :; do :; done' &
    hogs="$hogs $!"
done
await runs_on "$one" 0-3
echo "ok: threads may leave a busy node"
for hog in $hogs; do kill "$hog"; done
await is_on "$one" "$home"
echo "ok: they return when it is idle"

"$godwit" vm migrate two --to b >/dev/null
two=$(newest b)
await is_on "$two" "$(node_of "$two")"
echo "ok: on a migration's target: $(guest_memory "$two")"

create large --node a --memory 1600M
create wide --node b --memory 64M --cpus 3
sleep 5
for process in "$(newest a)" "$(newest b)"; do
    guest_memory "$process" | grep -q ' default '
    runs_on "$process" 0-3
done
echo "ok: VMs that fit no node have no preference"
