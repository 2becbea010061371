#!/bin/bash
# A lab of three emulated hosts on one switch, each with its own Debian kernel, systemd, swap, disks and clock. This script is
# the administrator's workstation: it runs the steps of lab-steps.sh, in network and PID namespaces of its own.
#
#   lab.sh DIRECTORY STEP... -- QEMU...
#
# IMAGES is from lab-images.sh, GODWIT_BIN is the CLI, and PACKAGE is installed. The step `upgrade` starts from RELEASED_PACKAGE.
set -euo pipefail
dir=$1
steps=()
while shift && [[ $1 != -- ]]; do steps+=("$1"); done
qemu=("${@:2}")

hosts=(alpha bravo charlie)
declare -A number=([alpha]=1 [bravo]=2 [charlie]=3) suite=([alpha]=bookworm [bravo]=trixie [charlie]=trixie)
# Each would add seconds to every boot.
masked=$(printf 'systemd.mask=%s.service ' modprobe@{configfs,dm_mod,drm,efi_pstore,fuse,loop} getty-static serial-getty@ttyS0)

# boot HOST: returns when the host reboots or loses power. QEMU's SVM is unreliable with more than one CPU.
boot() {
    local at=$dir/$1 n=${number[$1]} image=$IMAGES/${suite[$1]} nic nics=()
    for nic in 0 1; do
        nics+=(-netdev "tap,id=port$nic,ifname=$1$nic,script=no,downscript=no"
            -device "virtio-net-pci,id=nic$nic,netdev=port$nic,romfile=,mac=52:54:00:00:0$n:0$nic")
    done
    # The hosts' clocks are 40 s apart. Only the host's own cache is lost in a power cut, so this machine need not sync.
    "${qemu[@]}" -nodefaults -no-user-config -display none -no-reboot -pidfile "$at.pid" \
        -accel tcg,tb-size=512 -M q35 -cpu EPYC -smp 1 -m 3072 -rtc "base=$(date -u -d "+$((40 * (n - 1))) sec" +%FT%T)" \
        -kernel "$image/vmlinuz" -initrd "$image/initrd" -append "root=/dev/vda rw console=ttyS0 quiet panic=-1 \
            mitigations=off tsc=reliable cryptomgr.notests systemd.hostname=$1 systemd.ssh_auto=no $masked" \
        -drive "if=virtio,format=qcow2,cache=unsafe,file=$at.qcow2" -drive "if=virtio,format=raw,cache=unsafe,file=$at.swap" \
        -drive "if=none,id=nvme,format=raw,cache=unsafe,file=$at.nvme" \
        -device nvme,serial=lab,drive=nvme,logical_block_size=4096,physical_block_size=4096 \
        -device virtio-rng-pci "${nics[@]}" -monitor "pipe:$at.monitor" \
        -chardev "file,id=console,append=on,path=$at.console.log" -serial chardev:console
}

# A host is on unless HOST.off exists.
supply_power() {
    while :; do
        [[ -e $dir/$1.off ]] || boot "$1" >>"$dir/$1.qemu.log" 2>&1 || true
        ssh -O exit "$1" 2>/dev/null || true
        sleep 0.5
    done
}

# Commands, not functions, because `godwit` runs them too.
write_commands() {
    mkdir "$dir/bin"
    cat >"$dir/bin/power" <<END
#!/bin/sh
# power on|off HOST
[ "\$1" = on ] && exec rm -f "$dir/\$2.off"
touch "$dir/\$2.off"
kill -KILL "\$(cat "$dir/\$2.pid")"
END
    printf '#!/bin/sh\nexec %s -F "%s/ssh_config" "$@"\n' "$(command -v ssh)" "$dir" >"$dir/bin/ssh"
    chmod +x "$dir"/bin/*
    PATH=$dir/bin:$PATH
    printf 'Host %s\n  HostName 192.0.2.%s\n' alpha 1 bravo 2 charlie 3 web 10 >"$dir/ssh_config"
    # Sockets are in this namespace's /run, because their paths must be short.
    cat >>"$dir/ssh_config" <<END
Host *
  User root
  IdentityFile "$IMAGES/key"
  BatchMode yes
  StrictHostKeyChecking no
  UserKnownHostsFile /dev/null
  LogLevel ERROR
  KexAlgorithms curve25519-sha256
  ControlMaster auto
  ControlPath /run/ssh-%n
  ControlPersist yes
  ConnectTimeout 30
  ServerAliveInterval 30
END
}

start_hosts() {
    local host nic
    mount -t tmpfs tmpfs /run
    ip link set lo up
    ip link add switch up type bridge
    ip address add 192.0.2.254/24 dev switch
    write_commands
    for host in "${hosts[@]}"; do
        for nic in 0 1; do
            ip tuntap add "$host$nic" mode tap
            ip link set "$host$nic" master switch up
        done
        qemu-img create -q -f qcow2 -F raw -b "$IMAGES/${suite[$host]}/root.raw" "$dir/$host.qcow2"
        truncate -s 1G "$dir/$host.swap" "$dir/$host.nvme"
        mkfifo "$dir/$host.monitor".{in,out}
        supply_power "$host" &
        disown
    done
}

save_logs() {
    local host
    timeout 60 bash -c 'for command in "cluster status" "vm list" "volume list" "event list"; do
        ssh alpha godwit $command; done' >"$dir/cluster.log" 2>&1 || true
    for host in "${hosts[@]}"; do
        timeout 60 ssh "$host" 'journalctl --no-pager; tail -n 100 /var/lib/godwit/guests/*/*.log' \
            >"$dir/$host.journal.log" 2>&1 || true
    done
}

# run_step COMMAND: in a shell of its own, which reads the steps again.
run_step() {
    local start=$SECONDS
    (
        # shellcheck source=chaos-tests/nested/lab-steps.sh
        . "$(dirname "$0")/lab-steps.sh"
        set -eE
        trap 'echo "error at line $LINENO: $BASH_COMMAND"' ERR
        eval "$1"
    ) </dev/null 2>&1 | while IFS= read -r line; do printf '%5d s  %s\n' "$SECONDS" "$line"; done
    status=${PIPESTATUS[0]}
    echo "$( ((status == 0)) && echo passed || echo FAILED) $1 in $((SECONDS - start)) s"
}

start_hosts
set +e
for step in set_up "${steps[@]}"; do
    run_step "$step"
    # Later steps would fail because of the state that this one has left.
    ((status == 0)) || { save_logs && break; }
done
if [[ -n ${GODWIT_LAB_HOLD:-} ]]; then
    mkfifo "$dir/steps"
    echo "write steps or commands to $dir/steps, and an empty line to end"
    while read -r step && [[ -n $step ]]; do run_step "$step"; done <>"$dir/steps"
fi
exit "$status"
