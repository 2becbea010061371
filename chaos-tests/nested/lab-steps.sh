# shellcheck shell=bash disable=SC2154,SC2029
# The steps of the lab (lab.sh). Each starts and ends with three ready hosts and the Debian VM `web`, so it also runs alone.

# godwit ARGUMENT...: asks a host that is not $down.
godwit() {
    local host=charlie
    [[ ${down:-} != charlie ]] || host=bravo
    GODWIT_API=https://192.0.2.${number[$host]}:7443 GODWIT_TOKEN_FILE=$dir/token "$GODWIT_BIN" "$@"
}

# await COMMAND...: an emulated host has no speed that could be asserted, so the limit only ends a hang.
await() {
    local deadline=$((SECONDS + 600))
    until "$@" >"$dir/await.log" 2>&1; do
        ((SECONDS < deadline)) || { echo "timed out: $*" && cat "$dir/await.log" && return 1; }
        sleep 1
    done
}

# shows PATTERN COMMAND...
shows() {
    local output
    output=$("${@:2}" 2>&1) || true
    grep -E -- "$1" <<<"$output" || { printf 'no match for %s in:\n%s\n' "$1" "$output" && return 1; }
}

fails() { ! "$@"; }

on_all() {
    local host jobs=()
    for host in "${hosts[@]}"; do
        "$1" "$host" "${@:2}" &
        jobs+=($!)
    done
    for job in "${jobs[@]}"; do wait "$job"; done
}

host_of() { godwit vm list | awk -v vm="$1" '$1 == vm { print $3 }'; }
other_than() { if [[ $1 == alpha ]]; then echo bravo; else echo alpha; fi; }
boot_id() { ssh "$1" cat /proc/sys/kernel/random/boot_id; }
vm_process() { ssh "$1" "pgrep -nf 'guest[.]sock'"; }
has_rebooted() { [[ $(boot_id "$1") =~ ^[0-9a-f-]{36}$ && ${BASH_REMATCH[0]} != "$2" ]]; }

# move VM HOST [OPTION...]
move() { [[ $(host_of "$1") == "$2" ]] || godwit vm migrate "$1" --target "$2" "${@:3}" | grep -E '^(VM|result) '; }

is_healthy() {
    [[ $(godwit node list | grep -cE ' ready +enabled ') == 3 ]] && shows '^protected +yes' godwit vm show web &&
        shows '^web .* 3/3 in-sync' godwit volume list
}

# The guest's boot, its SSH connection, and how far its clock is ahead of the workstation's.
guest_state() { echo "$(boot_id web) $(ssh -O check web 2>&1 | tr -dc 0-9) $(($(ssh web date +%s) - $(date +%s)))"; }
remember() { read -r boot connection offset < <(guest_state); }

# The guest has neither booted nor lost its connection or its time since `remember`, and its kernel has no complaints.
has_continued() {
    local now
    read -ra now < <(guest_state)
    echo "web is on $(host_of web), and its clock has moved by $((now[2] - offset)) s"
    [[ ${now[0]} == "$boot" && ${now[1]} == "$connection" ]]
    ((now[2] - offset < 10 && offset - now[2] < 10))
    ssh web '! dmesg | grep -E "BUG:|WARNING: CPU|I/O error|as unstable"'
}

handles_power_button() { ssh web journalctl --boot --unit systemd-logind | grep 'Watching system buttons'; }
stop_web() { await handles_power_button && godwit vm stop web; }

has_booted() {
    ssh -O exit web 2>/dev/null || true
    await has_rebooted web "$boot"
}

# create_peer NAME HOST NETWORK ADDRESS: a test guest that answers pings.
create_peer() { godwit vm create "$1" --memory 32M --node "$2" --net "$3" --cmdline "tick=100000 net=ip:$4"; }

delete_vm() {
    godwit vm stop "$1" --force
    godwit vm delete "$1" --volumes --yes
}

pings() { ssh web ping -q -c 3 -i 0.3 -W 5 "$@"; }

install_package() {
    ssh "$1" 'cat >godwit.deb' <"$2"
    ssh "$1" 'apt install -qq -y --install-recommends -o Dpkg::Use-Pty=0 ./godwit.deb 2>&1' | grep -E '^(Setting up|E:|godwit: f)'
}

# With the commands of docs/guide/three-hosts.md.
set_up() {
    local host package=$PACKAGE
    [[ ${steps[0]:-} != upgrade ]] || package=$RELEASED_PACKAGE
    for host in "${hosts[@]}"; do await ssh "$host" true; done
    on_all install_package "$package"
    ssh alpha 'godwit cluster init --listen 192.0.2.1:7400 --listen-api 192.0.2.1:7443 && systemctl enable --now godwit'
    for host in bravo charlie; do
        ssh alpha godwit cluster token | ssh "$host" "godwit cluster join - --listen 192.0.2.${number[$host]}:7400 \
            --listen-api 192.0.2.${number[$host]}:7443 && systemctl enable --now godwit"
    done
    ssh alpha 'godwit identity create lab --role admin --out token >&2 && cat token' >"$dir/token"
    await shows '^charlie +ready' godwit node list
    [[ ${steps[*]} != outages ]] || return 0
    godwit network create lan --bridge br0
    godwit network create office --bridge br0 --vlan 20
    godwit image import "$IMAGES/guest/root.raw" --name debian
    godwit volume create web --image debian --pool default --node bravo --replicas 3
    godwit vm create web --disk web --memory 256M --node bravo --failover restart --stop-grace 300 --timeout 600 \
        --net lan,mac=52:54:00:00:10:01 --net office,mac=52:54:00:00:10:02 --net default,mac=52:54:00:00:10:03
    # Beside the first resync, the guest gets so little of its host's one CPU that its boot can time out.
    godwit vm pause web
    await shows '^web .* 3/3 in-sync' godwit volume list
    godwit vm resume web
    await ssh web true
    await is_healthy
}

# `apt install` over the released version, under a running VM. One host loses power while dpkg unpacks.
upgrade() {
    local old process
    remember
    install_package bravo "$PACKAGE"
    install_package charlie "$PACKAGE"
    old=$(boot_id alpha)
    ssh alpha 'cat >godwit.deb && sync' <"$PACKAGE"
    ssh alpha 'apt install -y ./godwit.deb >/dev/null 2>&1 &
        until [ -s /usr/bin/godwit.dpkg-new ] || ! kill -0 $!; do sleep 0.05; done; kill -0 $!'
    power off alpha && power on alpha
    await has_rebooted alpha "$old"
    await is_healthy
    ssh alpha 'dpkg --configure -a || true'
    install_package alpha "$PACKAGE"
    process=$(vm_process bravo)
    await is_healthy
    godwit cluster upgrade --yes
    [[ $(vm_process bravo) != "$process" ]]
    [[ $(godwit node list | grep -cF " $("$GODWIT_BIN" --version | cut -d ' ' -f 2)") == 3 ]]
    has_continued
}

# Between Linux 6.1 and 6.12, whose uptimes and clocks differ.
migration() {
    local mode
    shows '^6\.1\.' ssh alpha uname -r
    shows '^6\.12\.' ssh bravo uname -r
    ssh web 'head -c 4M /dev/urandom >/run/data && sha256sum /run/data >/run/sum'
    remember
    for mode in pre-copy pre-copy post-copy post-copy; do
        move web "$(other_than "$(host_of web)")" --mode "$mode"
        await fails shows 'memory still' godwit vm list
        has_continued
    done
    ssh web 'sha256sum -c /run/sum && rm /run/data'
    await is_healthy
}

failover() {
    remember
    down=$(host_of web)
    ssh web 'head -c 1M /dev/urandom >flushed && sync flushed . && sha256sum flushed' >"$dir/sum"
    power off "$down"
    has_booted
    ssh web sha256sum -c <"$dir/sum"
    power on "$down"
    await is_healthy
}

# A slow host loses its standby until the timeout, which doubles with each loss, is long enough.
stays_armed() {
    for _ in {1..15}; do
        shows '^standby +armed' godwit vm show web || return
        sleep 1
    done
}

standby() {
    remember
    godwit vm set web --failover standby
    await stays_armed
    down=$(host_of web)
    power off "$down"
    has_continued
    godwit vm set web --failover restart
    power on "$down"
    await is_healthy
}

# `systemctl reboot` shuts the VM down, or migrates it away and back.
reboot() {
    local old
    remember
    down=$(host_of web) old=$(boot_id "$down")
    await handles_power_button
    ssh "$down" systemctl reboot || (($? == 255))
    await has_rebooted "$down" "$old"
    has_booted
    shows 'Reached target .*Power Off' ssh web journalctl --boot -1
    await is_healthy

    remember
    down=$(host_of web) old=$(boot_id "$down")
    ssh "$down" 'cd /var/lib/godwit && cp config.json ~ &&
        sed -i '\''0,/{/s//{ "host_shutdown": { "policy": "migrate" },/'\'' config.json && systemctl reboot' || (($? == 255))
    await has_rebooted "$down" "$old"
    await is_healthy
    await shows "^web +running +$down " godwit vm list
    has_continued
    ssh "$down" cp config.json /var/lib/godwit
}

roll() {
    local host
    local -A old
    remember
    for host in "${hosts[@]}"; do old[$host]=$(boot_id "$host"); done
    godwit cluster roll --run 'ssh {node} reboot' --yes
    for host in "${hosts[@]}"; do has_rebooted "$host" "${old[$host]}"; done
    has_continued
    await is_healthy
}

# A NAT peer on another host than web.
create_nat_peer() { create_peer peer "$(other_than "$(host_of web)")" default,ip=10.86.0.200 10.86.0.200/16; }

wireguard() {
    local host before
    host=$(host_of web)
    create_nat_peer
    await shows wireguard godwit node show "$host"
    await pings 10.86.0.200
    sent() { ssh "$host" cat /sys/class/net/godwit-wg/statistics/tx_bytes; }
    before=$(sent)
    # Full frames, which the tunnel must fragment.
    pings -s 1400 10.86.0.200
    (($(sent) - before > 3 * 1400))
    delete_vm peer
}

vhost_net() {
    local host
    host=$(other_than "$(host_of web)")
    remember
    ssh "$host" 'modprobe vhost_net && systemctl set-environment GODWIT_VHOST_NET=1 && systemctl restart godwit'
    await is_healthy
    head -c 8M /dev/urandom >"$dir/data"
    transfers() { [[ $(ssh web sha256sum <"$dir/data") == $(sha256sum <"$dir/data") ]]; }
    move web "$host"
    await shows '^vhost-' ssh "$host" ps -eLo comm
    transfers
    # The kernel writes received frames past the dirty log.
    transfers &
    move web "$(other_than "$host")"
    wait $!
    has_continued
    ssh "$host" 'systemctl unset-environment GODWIT_VHOST_NET && systemctl restart godwit'
    await is_healthy
}

# HOST NIC: both ends lose the link.
pull_cable() { echo "set_link nic$2 off" >"$dir/$1.monitor.in" && ip link set "$1$2" down; }
plug_cable() { ip link set "$1$2" up && echo "set_link nic$2 on" >"$dir/$1.monitor.in"; }

# A bond hides the loss of one cable.
bond() {
    local host nic
    host=$(host_of web)
    remember
    for nic in 0 1; do
        pull_cable "$host" "$nic"
        await shows '^MII Status: down' ssh "$host" cat /proc/net/bonding/bond0
        has_continued
        is_healthy
        plug_cable "$host" "$nic"
        await fails shows '^MII Status: down' ssh "$host" cat /proc/net/bonding/bond0
    done
    [[ $(host_of web) == "$host" ]]
}

vlan() {
    local host
    host=$(other_than "$(host_of web)")
    create_peer tagged "$host" office 198.51.100.20/24
    create_peer untagged "$host" lan 198.51.100.30/24
    pings 198.51.100.20
    fails pings -W 1 198.51.100.30
    move tagged "$(host_of web)"
    pings 198.51.100.20
    delete_vm tagged
    delete_vm untagged
}

# remove_disk POOL
remove_disk() {
    godwit vm disk remove web data --delete --yes
    await godwit pool delete "$1" --yes
}

nfs() {
    ssh charlie 'mkdir -p /export && echo "/export 192.0.2.0/24(rw,no_root_squash,no_subtree_check)" >/etc/exports &&
        systemctl restart nfs-server'
    on_all ssh 'mkdir -p /srv/guests && mount 192.0.2.3:/export /srv/guests'
    godwit pool create shared --kind shared --path /srv/guests
    await shows '^shared .*alpha,bravo,charlie' godwit pool list
    godwit volume create data --size 64M --pool shared
    # A VM's first shared disk cannot be hot plugged, nor its last one removed.
    stop_web
    godwit vm disk add web --volume data --id data
    godwit vm start web
    await ssh web test -b /dev/disk/by-id/virtio-data
    remember
    ssh web 'head -c 8M /dev/urandom | tee /run/data | dd of=/dev/disk/by-id/virtio-data bs=1M iflag=fullblock oflag=direct'
    move web "$(other_than "$(host_of web)")"
    ssh web 'dd if=/dev/disk/by-id/virtio-data bs=1M count=8 iflag=direct | cmp - /run/data && rm /run/data'
    has_continued
    stop_web
    remove_disk shared
    godwit vm start web
    await on_all ssh '! mountpoint -q /srv/guests || umount /srv/guests'
    ssh charlie systemctl stop nfs-server
    await ssh web true
    await is_healthy
}

# with_direct_pool MKFS COMMAND: runs the command while web, on alpha, has a disk with direct I/O on the 4Kn disk.
with_direct_pool() {
    on_all ssh "mkdir -p /srv/nvme && $1 /dev/nvme0n1 >/dev/null && mount /dev/nvme0n1 /srv/nvme"
    godwit pool create nvme --kind local --path /srv/nvme --direct-io
    move web alpha
    # With one replica, the guest's own buffers reach the host's disk.
    godwit vm set web --failover never
    godwit volume create data --size 64M --pool nvme --node alpha
    godwit vm disk add web --volume data --id data
    godwit volume set data --replicas 1
    await ssh web test -b /dev/disk/by-id/virtio-data
    "$2"
    remove_disk nvme
    godwit vm set web --failover restart
    await on_all ssh '! mountpoint -q /srv/nvme || umount /srv/nvme'
    await is_healthy
}

# Whether the VM's process on alpha has found that the disk's file system does not suit direct I/O.
uses_page_cache() {
    ssh alpha 'grep -q "does not suit direct I/O" /var/lib/godwit/guests/*/guest.log'
}

# Writes and reads one sector of the host's disk in two pieces, with pwritev and preadv.
writes_unaligned_buffers() {
    ssh web perl <<'END'
sysopen my $disk, '/dev/disk/by-id/virtio-data', 040002 or die "open: $!";
my $buffer = join '', map { pack 'N', $_ } 1 .. 16384;
my $address = unpack 'Q', pack 'p', $buffer;
my $page = -$address % 4096;
sub pieces { pack 'Q4', $address + $_[0], 512, $address + $_[0] + 8192, 3584 }
sub content { substr($buffer, $_[0], 512) . substr($buffer, $_[0] + 8192, 3584) }
my ($written, $read) = (pieces($page), pieces($page + 16384));
syscall(296, fileno $disk, $written, 2, 0, 0) == 4096 or die "write: $!";
syscall(295, fileno $disk, $read, 2, 0, 0) == 4096 or die "read: $!";
content($page) eq content($page + 16384) or die 'the data differs';
END
}

sectors_4k() {
    check() { fails uses_page_cache && writes_unaligned_buffers; }
    with_direct_pool 'mkfs.ext4 -qF' check
}

# A guest that changes a buffer during a direct write would invalidate the checksum.
btrfs() {
    check() { uses_page_cache && writes_unaligned_buffers; }
    with_direct_pool 'mkfs.btrfs -qf' check
}

# with_firewall ENABLE RULES DISABLE: `doctor` reports the firewall's defaults, and the guide's rules are enough.
with_firewall() {
    local host
    host=$(other_than "$(host_of web)")
    ssh "$host" "$1"
    await shows 'firewall .* blocks [A-Za-z]+ (traffic|and)' ssh "$host" godwit doctor
    ssh "$host" "$2"
    await is_healthy
    fails shows 'firewall .* blocks [A-Za-z]+ (traffic|and)' ssh "$host" godwit doctor >/dev/null
    remember
    create_nat_peer
    await pings 10.86.0.200
    move web "$host"
    ssh web 'for link in /sys/class/net/*; do
        [ "$(cat $link/address)" != 52:54:00:00:10:03 ] || { ip -4 address flush dev ${link##*/}; systemctl restart systemd-networkd; }
    done'
    await pings 10.86.0.200
    has_continued
    delete_vm peer
    ssh "$host" "$3"
}

ufw() {
    with_firewall 'ufw allow 22,7443/tcp && ufw --force enable' '
        ufw allow proto udp from 192.0.2.0/24 to any port 7400,32768:60999
        ufw allow in on godwit0 to any port 53,67 proto udp
        ufw route allow in on godwit0 && ufw route allow out on godwit0' 'ufw --force reset'
}

firewalld() {
    with_firewall 'systemctl start firewalld' '
        firewall-cmd --permanent --zone=trusted --add-interface=godwit0
        firewall-cmd --permanent --zone=trusted --add-source=192.0.2.0/24 && firewall-cmd --reload' 'systemctl stop firewalld'
}

# systemd 259 mounts cgroups with this option.
huge_pages() {
    ssh charlie 'mount -o remount,nsdelegate,memory_recursiveprot,memory_hugetlb_accounting /sys/fs/cgroup &&
        echo 3 >/proc/sys/vm/drop_caches && sysctl vm.nr_hugepages=640'
    await godwit vm create large --memory 1280M --huge-pages 2m --node charlie --cmdline 'dirty=1200M,rate:1 every=1000'
    await shows '^dirty ' godwit vm logs large
    delete_vm large
    ssh charlie sysctl vm.nr_hugepages=0
}

# The page cache of a VM's disk fills its cgroup, on a host with swap and free memory. Linux 6.1 then also swaps.
swap() {
    godwit volume create cached --size 1500M --pool default --node alpha
    ssh alpha 'echo 3 >/proc/sys/vm/drop_caches'
    godwit vm create cached --memory 128M --disk cached --node alpha --huge-pages none \
        --cmdline 'dirty=96M,entropy:100,rate:1 blk-bench=op:randread,block:1M,depth:4,for:600000'
    scope() { ssh alpha "cd /sys/fs/cgroup\$(cut -d: -f3 /proc/$(vm_process alpha)/cgroup) && $1"; }
    await shows '^(max|high) [0-9]{5}' scope 'cat memory.events'
    shows '^0$' scope 'cat memory.swap.current'
    delete_vm cached
}

# As RHEL does by default.
without_io_uring() {
    ssh charlie sysctl kernel.io_uring_disabled=2
    shows 'io_uring' ssh charlie godwit doctor
    ssh charlie sysctl kernel.io_uring_disabled=0
}

outages() {
    local host apis=()
    [[ ${steps[*]} == outages ]] || stop_web
    for host in "${hosts[@]}"; do
        godwit node set "$host" --label chaos=allow
        apis+=(--api "https://192.0.2.${number[$host]}:7443")
    done
    godwit chaos run --cluster --outages "${GODWIT_LAB_OUTAGES:-50}" --seed 1 --canaries 2 --recovery-timeout 5m "${apis[@]}" \
        --power-off 'power off {node}' --power-on 'power on {node}' --reboot 'ssh {node} reboot'
}
