# Init of an emulated Intel host (intel.sh): runs each step that is named as an argument, in a directory of its own.
/bin/busybox --install -s /bin
export PATH=/bin HOME=/
mkdir -p /dev/shm /dev/pts
for each in /dev/shm /run /tmp; do mount -t tmpfs tmpfs $each; done
ifconfig lo 127.0.0.1 up
linux="--memory 160M --kernel /srv/vmlinuz --initrd /srv/initrd"
options='console=ttyS0 quiet panic=-1 cryptomgr.notests'
workload='heartbeat=500 regs=cpu:all check=4M,rate:200,verify:200,cpu:all every=500'
light_workload='heartbeat=500 regs=cpu:all check=256K,rate:20,verify:50 every=500'

fail() {
    echo "FAILED: $*"
    [ ! -e $turn.out ] || tail -n 12 $turn.out
    exit 1
}
await() {
    for _ in $(seq "${attempts:-300}"); do
        "$@" >/dev/null 2>&1 && return
        [ ! -e $turn.status ] || fail "the process ended with $(cat $turn.status) before: $*"
        sleep 0.3
    done
    fail "timed out: $*"
}
# start ARGUMENTS: runs `godwit ARGUMENTS` as the next process with the VM's console.
start() {
    turn=$((turn + 1))
    mkfifo $turn.in
    (godwit "$@" 0<>$turn.in >$turn.out 2>&1 & echo $! >$turn.pid; wait $!; echo $? >$turn.status) &
    seen=1
}
run() { start "$@" --accel kvm --socket $((turn + 1)).sock; }
ctl() { godwit vmm-ctl --socket $turn.sock "$@" >/dev/null || fail "vmm-ctl $*"; }
has() { [ "$(tail -c +$seen $turn.out | grep -c -e "$1")" -ge "${2:-1}" ]; }
forget() { seen=$(($(wc -c <$turn.out) + 1)); }
# The guest makes progress and has found nothing wrong.
healthy() {
    await has '^COUNT\|^heartbeat' 3
    ! grep -E 'WRONG|wrong=[1-9]|^(error|fault|panic)' $turn.out || fail "the guest complains $1"
    echo "ok: $1"
}
migrate() {
    run receive --listen 127.0.0.1:0 --token-file $((turn + 1)).token ${receive:-}
    await test -s $turn.token
    godwit migrate --from $((turn - 1)).sock --token-file $turn.token --urgent --downtime-limit 3000 --mode "$@" >report 2>&1 ||
        fail "$(cat report)"
    tail -n 1 report
    healthy "after $*"
}
restore() {
    ctl snapshot "$PWD/snapshot$turn" && ctl stop
    run restore snapshot$turn "$@"
    healthy "after a restore $*"
}
reset() { # MARK COMMAND: the guest boots again after the command.
    forget
    eval "$2"
    await has "$1"
    forget
    healthy "after: $2"
}
typing() { echo "$*" 1<>$turn.in; }

payload() {
    for cpus in 1 2; do
        godwit run --accel kvm --memory 32M --cpus $cpus --cmdline "$workload for=1200" >0.out 2>&1 </dev/null || fail "exit code $?"
        [ "$(grep -c '^regs.* wrong=0' 0.out)" -ge $cpus ] || fail "no report"
        echo "ok: $cpus vCPUs, in the jail"
    done
    run run --memory 32M --cpus 2 --cmdline "$workload" && healthy started
    restore --lazy && restore --eager
    reset ^godwit-payload 'ctl reset'
}
migrations() {
    truncate -s 4M disk
    for log in bitmap ring; do
        receive="--dirty-log $log"
        run run --memory 32M --cpus 2 --disk disk --cmdline "$workload blk=size:256K,rate:20" $receive && healthy "started with a $log"
        migrate pre-copy --verify && migrate post-copy && migrate pre-copy --verify && migrate local
        ctl stop && sleep 1
    done
}
boot() {
    run run $linux --cpus 2 --cmdline "$options" "$@" && healthy booted
    grep -o 'READY cpus=2.*' 1.out || fail "a CPU is missing"
}
linux() {
    boot
    migrate pre-copy --verify && migrate post-copy && restore
    reset READY 'typing reboot -f'
}
hyperv() {
    boot --hyperv on
    grep -q clock=hyperv 1.out || fail "another clock"
    migrate local
    reset READY 'ctl reset'
}
firmware() {
    cp /srv/boot.img disk
    run run --memory 256M --cpus 2 --machine pc --firmware "$1" --disk disk
    sleep 0.5 && await test -S 1.sock
    # The first migration interrupts the firmware.
    attempts=1000
    migrate pre-copy --verify
    grep -o 'READY cpus=2.*' 2.out || fail "a CPU is missing"
    migrate local
    reset READY 'typing reboot -f'
}
bios() { firmware bios; }
uefi() { firmware auto; }
cluster() {
    export GODWIT_SOCKET=$PWD/node.sock
    godwit cluster init --data-dir node --name node --listen 127.0.0.1:7400 >/dev/null
    start node --data-dir "$PWD/node" --socket "$GODWIT_SOCKET"
    await sh -c 'sleep 1; godwit node list | grep -w ready'
    godwit vm create vm --memory 64M --vcpus 2 --cmdline "$workload" || fail "vm create"
    start vm console vm && healthy started
    process=$(grep -ls ^vcpu /proc/*/task/*/comm | sed 's/comm$/status/;q')
    grep -E '^(Uid|Seccomp):' "$process" && grep -q '^Seccomp:.2' "$process" || fail "no seccomp filter"
    reset ^godwit-payload 'godwit vm reset vm'
    godwit vm stop vm --force
}
# The Ice Lake sends a VM with all of its features to the Haswell, and one with x86-64-v3: as a snapshot, and live.
newer_generation() {
    await ping -c 1 192.0.2.2
    for profile in host x86-64-v3; do
        run run --memory 16M --cpu-profile $profile --cmdline "$light_workload" && healthy "started with $profile"
        ctl snapshot "$PWD/$profile"
        tar -c $profile | gzip -1 >snapshot.tgz
        httpd -f -p 80 &
        server=$!
        await wget -q -O token "http://192.0.2.2/$profile.token"
        if godwit migrate --from $turn.sock --token-file token --urgent --downtime-limit 3000 >report 2>&1; then
            [ $profile != host ] || fail "the Haswell has accepted a VM with AVX-512"
        else
            [ $profile = host ] && grep -i avx512 report || fail "$(cat report)"
            forget && healthy "after the rejected migration"
            ctl stop
        fi
        rm snapshot.tgz
        kill $server
    done
}
older_generation() {
    attempts=1000
    httpd -f -p 80 &
    for profile in host x86-64-v3; do
        turn=$((turn + 1))
        await sh -c "wget -q -O - http://192.0.2.1/snapshot.tgz | tar -xz && test -e $profile"
        run restore $profile
        if [ $profile = host ]; then
            await test -s $turn.status
            [ "$(cat $turn.status)" != 0 ] && grep -i avx512 $turn.out || fail "the restore was not rejected"
        else
            healthy "after a restore from the Ice Lake" && ctl stop
        fi
        run receive --listen 192.0.2.2:0 --token-file $profile.token
    done
    healthy "after a migration from the Ice Lake"
}

echo "$(uname -r), $(grep -m1 'model name' /proc/cpuinfo), EPT $(cat /sys/module/kvm_intel/parameters/ept)"
result='all steps passed'
for name in "$@"; do
    cd "$(mktemp -d)"
    if (turn=0 && $name) && ! dmesg -c | grep -E 'WARNING:|BUG:|VMCS|type=1326'; then
        echo "passed $name"
    else
        echo "FAILED $name"
        result='some steps failed'
    fi
    for process in $(cat ./*.pid 2>/dev/null); do kill "$process" 2>/dev/null; done
    sleep 1 && rm -rf "$PWD" && cd /
done
echo "$result"
sleep 1
poweroff -f
