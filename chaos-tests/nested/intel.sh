#!/bin/bash
# Runs Godwit on kvm_intel, in Debian hosts that Bochs emulates: an Ice Lake and, for the step `generations`, also a Haswell.
# The steps are in intel-steps.sh. Run it in a network namespace of its own.
#
#   intel.sh DIRECTORY STEP...
#
# BOCHS has the packages of src/nested/bochs.rs. Needs GODWIT_BIN, BUSYBOX, GUEST_KERNEL and GUEST_MODULES, and the packages
# e2fsprogs, mtools, syslinux, ovmf and seabios.
#
# Bochs's time follows its instructions, so Godwit's timeouts hold however slow it is. It gets APICv, CET and five-level
# paging wrong, so those are off.
set -euo pipefail
scripts=$(dirname "$(realpath "$0")")
cd "$1"
steps=${*:2}
ips=200000000
guest_options='console=ttyS0 quiet panic=-1 cryptomgr.notests'

# write_initrd FILE MODULE_DIRECTORY MODULES INIT: the modules are loaded in this order.
write_initrd() {
    local number=10 name
    rm -rf tree && mkdir -p tree/{bin,modules,dev,proc,sys,tmp,mnt}
    cp "$BUSYBOX" tree/bin
    for name in $3; do
        find "$2" -name "$name.ko" -exec cp {} "tree/modules/$((number++))-$name.ko" ';'
    done
    printf '%s\n' '#!/bin/busybox sh' '/bin/busybox --install -s /bin' 'mount -t devtmpfs dev /dev' \
        'mount -t proc proc /proc' 'mount -t sysfs sys /sys' "$4" >tree/init
    chmod +x tree/init
    (cd tree && find . | "$BUSYBOX" cpio -o -H newc 2>/dev/null) >"$1"
}

# write_boot_disk FILE KERNEL INITRD OPTIONS
write_boot_disk() {
    truncate -s $((80 * 504))K "$1"
    mformat -i "$1" -t 80 -h 16 -s 63 ::
    printf 'default linux\nlabel linux\nkernel vmlinuz\nappend initrd=initrd %s\n' "$4" | mcopy -i "$1" - ::syslinux.cfg
    mcopy -i "$1" "$2" ::vmlinuz
    mcopy -i "$1" "$3" ::initrd
    syslinux "$1"
}

write_root() {
    mkdir -p root/{bin,dev,etc,proc,sys,run,tmp,var/tmp,srv,usr/share/{OVMF,seabios}}
    cp "$BUSYBOX" "$scripts/intel-steps.sh" root/bin
    strip -o root/bin/godwit "$GODWIT_BIN"
    ldd "$GODWIT_BIN" | grep -o '/[^ ]*' | xargs cp -L --parents -t root
    cp /usr/share/OVMF/OVMF_{CODE,VARS}_4M.fd root/usr/share/OVMF
    cp /usr/share/seabios/*.bin root/usr/share/seabios
    cp "$GUEST_KERNEL" root/srv/vmlinuz
    write_initrd root/srv/initrd "$GUEST_MODULES" \
        'virtio virtio_ring virtio_pci_modern_dev virtio_pci_legacy_dev virtio_pci virtio_blk' "$(cat "$scripts/intel-guest.sh")"
    write_boot_disk root/srv/boot.img root/srv/vmlinuz root/srv/initrd "$guest_options"
    echo "vmlinuz initrd=initrd $guest_options" | mcopy -i root/srv/boot.img - ::startup.nsh
    # Bochs lacks these MSRs: fast strings, without which Linux hangs, a microcode revision, and a PMU that never counts.
    {
        printf '%s\n' '1a0 0 0 1 0 0 0 0' '8b 0 7fffffff 0 0 0 ffffffff ffffffff' '345 0 0 2000 0 0 0 0'
        printf '%s 0 0 0 0 0 0 0\n' {c,4c}{1..8} 30{9,a,b,c} 38{d,f}
    } >msrs
}

# prepare_host NAME MODEL NUMBER SYNC STEPS
prepare_host() {
    mke2fs -q -t ext4 -E lazy_itable_init=0 -d root "$1-root.img" $((4160 * 504))k >/dev/null
    write_initrd initrd "$BOCHS/kernel" 'scsi_common scsi_mod crc64 crc64-rocksoft crct10dif_common crc-t10dif t10-pi sd_mod
        libata ata_piix crc32c-intel crc16 mbcache jbd2 ext4 irqbypass kvm kvm-intel tun e1000' "
        for module in /modules/*; do insmod \$module \$(case \$module in *kvm-intel*) echo enable_apicv=0 ;; esac); done
        until mount -t ext4 /dev/sdb /mnt 2>/dev/null; do sleep 0.1; done
        ifconfig eth0 192.0.2.$3 up
        for each in dev proc sys; do mount --move /\$each /mnt/\$each; done
        exec switch_root /mnt /bin/busybox sh /bin/intel-steps.sh $5"
    write_boot_disk "$1-boot.img" "$BOCHS"/kernel/boot/vmlinuz-* initrd "console=ttyS0,115200 quiet panic=-1 reboot=t \
        mitigations=off cryptomgr.notests scsi_mod.scan=sync tsc_early_khz=$((ips / 1000)) tsc=reliable nmi_watchdog=0"
    ip tuntap add "$1" mode tap
    ip link set "$1" master switch up
    # The display `rfb` would open a port.
    cat >"$1.bochsrc" <<END
memory: guest=2048, host=2048
cpu: model=$2, ips=$ips, reset_on_triple_fault=0, ignore_bad_msrs=1, msrs=msrs, exclude_features="cet la57"
clock: sync=$4, time0=utc
romimage: file=$BOCHS/bochs/usr/share/bochs/BIOS-bochs-latest, options=fastboot
vgaromimage: file=$BOCHS/bochs/usr/share/vgabios/vgabios.bin
display_library: term
vga: update_freq=1
sound: driver=dummy
plugin_ctrl: speaker=0, parallel=0
pci: enabled=1, chipset=i440fx, slot1=e1000
e1000: enabled=1, mac=52:54:00:00:00:0$3, ethmod=tuntap, ethdev=/dev/net/tun:$1, script=none
ata0-master: type=disk, path=$1-boot.img, cylinders=80, heads=16, spt=63
ata0-slave: type=disk, path=$1-root.img
boot: disk
com1: enabled=1, mode=file, dev=$1.serial.log
log: $1.bochs.log
panic: action=fatal
error: action=ignore
info: action=ignore
END
    : >"$1.serial.log"
}

# run_host NAME: until it powers off.
run_host() {
    local lib=$BOCHS/bochs/usr/lib/x86_64-linux-gnu line
    TERM=vt100 LTDL_LIBRARY_PATH=$lib/bochs/plugins "$lib/ld-linux-x86-64.so.2" --library-path "$lib:$lib/pulseaudio" \
        "$BOCHS/bochs/usr/bin/bochs-bin" -q -f "$1.bochsrc" </dev/null >"$1.screen.log" 2>&1 &
    tail -f --pid=$! "$1.serial.log" | while read -r line; do printf '%5d s  %s: %s\n' $SECONDS "$1" "${line%$'\r'}"; done
    grep -q '^all steps passed' "$1.serial.log"
}

write_root
ip link add switch up type bridge
if [[ " $steps " == *" generations "* ]]; then
    # A host that waits for the other must not skip ahead in time.
    prepare_host icelake corei7_icelake_u 1 slowdown newer_generation
    prepare_host haswell corei7_haswell_4770 2 slowdown older_generation
    run_host haswell &
    haswell=$!
    run_host icelake
    wait "$haswell"
    steps=${steps/generations/}
fi
if [[ -n ${steps// /} ]]; then
    prepare_host intel corei7_icelake_u 3 none "$steps"
    run_host intel
fi
