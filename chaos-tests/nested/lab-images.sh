#!/bin/sh
# Builds the disks of the lab (lab.sh) from Debian's packages, and the SSH key that they accept:
#
#   lab-images.sh DIRECTORY
#
# bookworm/ and trixie/ are hosts, with what Godwit's package recommends, but not Godwit. Both firewalls and the NFS server
# are installed, and off. guest/ is Debian 12 without cloud-init, which would add minutes to each boot.
#
# Needs root, mmdebstrap, e2fsprogs and openssh-client.
set -eu

out=$1
work=$(mktemp -d "${TMPDIR:-/tmp}/lab-images.XXXXXX")
trap 'rm -rf "$work"' EXIT
root=$work/root
mkdir -p "$out"
[ -e "$out/key" ] || ssh-keygen -q -t ed25519 -N '' -C lab -f "$out/key"

# write FILE LINE...
write() {
    file=$root/etc/$1
    shift
    mkdir -p "${file%/*}"
    printf '%s\n' "$@" >"$file"
}

# bootstrap SUITE PACKAGES
bootstrap() {
    rm -rf "$root"
    # The emulator spends a second on each megabyte of an initramfs, so this one has only the root disk's driver.
    # shellcheck disable=SC2016
    mmdebstrap --quiet --mode=root --variant=minbase \
        --include="linux-image-cloud-amd64,initramfs-tools,zstd,systemd-sysv,udev,dbus,openssh-server,iproute2,iputils-ping,$2" \
        --aptopt='Acquire::Languages "none"' --aptopt='APT::Install-Recommends "false"' --dpkgopt='force-unsafe-io' \
        --dpkgopt='path-exclude=/usr/share/doc/*' --dpkgopt='path-exclude=/usr/share/locale/*' \
        --essential-hook='mkdir -p "$1/etc/initramfs-tools/conf.d" "$1/usr/share/initramfs-tools/modules.d"' \
        --essential-hook='printf "MODULES=list\nRESUME=none\nFSTYPE=ext4\n" >"$1/etc/initramfs-tools/conf.d/lab"' \
        --essential-hook='printf "virtio_pci\nvirtio_blk\n" >"$1/usr/share/initramfs-tools/modules.d/lab"' \
        "$1" "$root"
    # The lab has no package mirror, and the kernel's command line has the host name.
    rm -f "$root"/etc/apt/sources.list "$root"/etc/apt/sources.list.d/* "$root/etc/hostname"
    # dpkg must sync as on a real host.
    rm "$root/etc/dpkg/dpkg.cfg.d/99mmdebstrap"
    : >"$root/etc/machine-id"
    write ssh/lab_keys "$(cat "$out/key.pub")"
    write fstab '/dev/vda / ext4 errors=remount-ro 0 1'
    # A login session would cost seconds.
    write ssh/sshd_config.d/lab.conf 'UsePAM no' 'AuthorizedKeysFile /etc/ssh/lab_keys'
    systemctl --quiet --root "$root" enable systemd-networkd.service
    # They would start at random times, and take the only CPU.
    systemctl --quiet --root "$root" mask apt-daily.timer apt-daily-upgrade.timer e2scrub_all.timer e2scrub_reap.service \
        fstrim.timer dpkg-db-backup.timer
}

# finish NAME SIZE
finish() {
    mkdir -p "$out/$1"
    cp "$root"/boot/vmlinuz-* "$out/$1/vmlinuz"
    cp "$root"/boot/initrd.img-* "$out/$1/initrd"
    rm -f "$out/$1/root.raw"
    mke2fs -q -t ext4 -E lazy_itable_init=0,lazy_journal_init=0 -d "$root" "$out/$1/root.raw" "$2" >/dev/null
}

host() {
    recommended=ca-certificates,nftables,openssh-client,ovmf,qemu-utils,seabios,tzdata,xfsprogs
    bootstrap "$1" "$recommended,e2fsprogs,procps,ufw,firewalld,nfs-kernel-server,btrfs-progs"
    systemctl --quiet --root "$root" disable firewalld.service nfs-server.service nfs-blkmap.service
    echo '/dev/vdb none swap x-systemd.makefs 0 0' >>"$root/etc/fstab"
    # Two NICs in a bond, below a bridge that filters VLANs.
    write systemd/network/10-bond0.netdev '[NetDev]' Name=bond0 Kind=bond '[Bond]' Mode=active-backup MIIMonitorSec=100ms
    write systemd/network/10-br0.netdev '[NetDev]' Name=br0 Kind=bridge '[Bridge]' VLANFiltering=yes
    write systemd/network/20-nics.network '[Match]' Driver=virtio_net '[Network]' Bond=bond0
    write systemd/network/20-bond0.network '[Match]' Name=bond0 '[Network]' Bridge=br0 \
        '[BridgeVLAN]' PVID=1 EgressUntagged=1 '[BridgeVLAN]' VLAN=20
    for each in alpha:1 bravo:2 charlie:3; do
        write "systemd/network/20-br0-${each%:*}.network" '[Match]' Name=br0 "Host=${each%:*}" \
            '[Network]' "Address=192.0.2.${each#*:}/24" LinkLocalAddressing=no '[BridgeVLAN]' PVID=1 EgressUntagged=1
    done
    finish "$1" 16G
}

guest() {
    bootstrap bookworm e2fsprogs
    # The LAN, VLAN 20 and NAT, by the MAC addresses in lab-steps.sh.
    write systemd/network/20-lan.network '[Match]' MACAddress=52:54:00:00:10:01 '[Network]' Address=192.0.2.10/24
    write systemd/network/20-vlan.network '[Match]' MACAddress=52:54:00:00:10:02 '[Network]' Address=198.51.100.10/24
    write systemd/network/20-nat.network '[Match]' MACAddress=52:54:00:00:10:03 '[Network]' DHCP=ipv4
    mkdir -p "$root/boot/grub"
    kernel=$(basename "$root"/boot/vmlinuz-*)
    printf '%s\n' 'menuentry Debian {' \
        "linux /boot/$kernel root=/dev/vda rw console=ttyS0 quiet mitigations=off cryptomgr.notests systemd.hostname=web" \
        "initrd /boot/initrd.img-${kernel#vmlinuz-}" '}' >"$root/boot/grub/grub.cfg"
    # Each megabyte is imported, copied and replicated by emulated CPUs.
    rm -r "$root"/usr/share/man "$root"/usr/lib/x86_64-linux-gnu/gconv "$root"/usr/lib/udev/hwdb.d \
        "$root"/usr/lib/modules/*/kernel/fs "$root"/usr/lib/modules/*/kernel/drivers/infiniband \
        "$root"/usr/lib/modules/*/kernel/drivers/net/ethernet
    finish guest 384M
}

for image in ${ONLY:-guest bookworm trixie}; do
    if [ "$image" = guest ]; then guest; else host "$image"; fi
done
