#!/bin/sh
# Builds a bootable cloud image of Debian from Debian's packages alone: GPT, an EFI system partition with
# shim and GRUB, an ext4 root, cloud-init, OpenSSH, the guest agent. No loop device, no KVM, no running GRUB installer.
#
#   cloud-image.sh OUTPUT.raw [SUITE]
#
# Needs root, and mmdebstrap, e2fsprogs, dosfstools, mtools, fdisk (sfdisk); qemu-utils for a qcow2 copy, which QCOW2=no omits.
set -eu

out=$1
suite=${2:-trixie}
mirror=${MIRROR:-}   # empty: the machine's own sources
# The root must be able to grow: images are shipped small, and cloud-init's growpart takes the rest.
root_mib=${ROOT_MIB:-1200}
esp_mib=64

work=$(mktemp -d "${TMPDIR:-/tmp}/cloud-image.XXXXXX")
trap 'rm -rf "$work"' EXIT
root=$work/root
step() { printf '%4d s  %s\n' "$(($(date +%s) - started))" "$*" >&2; }
started=$(date +%s)

# What Debian's own genericcloud images have, less documentation.
packages=linux-image-cloud-amd64,initramfs-tools,systemd-sysv,systemd-resolved,udev,dbus,cloud-init,cloud-guest-utils,netplan.io
packages=$packages,openssh-server,sudo,iproute2,iputils-ping,e2fsprogs,fdisk,grub-efi-amd64-signed,grub-efi-amd64-bin,grub2-common,shim-signed,ca-certificates,less,qemu-guest-agent
mmdebstrap --mode=root --variant=minbase --include="$packages" \
    --aptopt='Acquire::Languages "none"' --aptopt='APT::Install-Recommends "false"' \
    --dpkgopt='path-exclude=/usr/share/doc/*' --dpkgopt='path-exclude=/usr/share/man/*' \
    --dpkgopt='path-exclude=/usr/share/locale/*' --dpkgopt='force-unsafe-io' \
    "$suite" "$root" ${mirror:+"$mirror"}
step "packages installed: $(du -sm "$root" | cut -f1) MiB"

root_uuid=$(cat /proc/sys/kernel/random/uuid)
esp_id=$(od -An -N4 -tx4 /dev/urandom | tr -d ' ' | tr a-f A-F)
esp_uuid=$(printf %s "$esp_id" | sed 's/^..../&-/')
kernel=$(cd "$root/boot" && ls vmlinuz-* | tail -n 1)
version=${kernel#vmlinuz-}

printf 'UUID=%s / ext4 rw,discard,errors=remount-ro 0 1\nUUID=%s /boot/efi vfat umask=0077 0 2\n' \
    "$root_uuid" "$esp_uuid" >"$root/etc/fstab"
mkdir -p "$root/boot/efi" "$root/boot/grub" "$root/etc/systemd/system.conf.d"
# Emulated on a busy host, udev can need more than systemd's 90 s to find the ESP. The boot then ends in emergency mode.
printf '[Manager]\nDefaultDeviceTimeoutSec=10min\nDefaultTimeoutStartSec=10min\n' >"$root/etc/systemd/system.conf.d/slow-host.conf"
echo debian >"$root/etc/hostname"
printf '127.0.0.1 localhost\n::1 localhost\n' >"$root/etc/hosts"
: >"$root/etc/machine-id"
rm -f "$root"/etc/ssh/ssh_host_*
ln -sf ../run/systemd/resolve/stub-resolv.conf "$root/etc/resolv.conf"
# As in Debian's images: any data source that needs no network service comes first.
printf 'datasource_list: [ NoCloud, ConfigDrive, None ]\n' >"$root/etc/cloud/cloud.cfg.d/90_datasources.cfg"
printf 'GRUB_DEFAULT=0\nGRUB_TIMEOUT=1\nGRUB_CMDLINE_LINUX="console=tty0 console=ttyS0,115200"\nGRUB_TERMINAL="console serial"\n' \
    >"$root/etc/default/grub"

# update-grub asks the block devices, which do not exist yet; this is what it would write.
cat >"$root/boot/grub/grub.cfg" <<EOF
set timeout=1
set default=0
serial --unit=0 --speed=115200
terminal_input console serial
terminal_output console serial
menuentry 'Debian GNU/Linux' --class debian {
    insmod part_gpt
    insmod ext2
    search --no-floppy --fs-uuid --set=root $root_uuid
    echo 'Loading Linux $version ...'
    linux /boot/$kernel root=UUID=$root_uuid ro console=tty0 console=ttyS0,115200
    echo 'Loading initial ramdisk ...'
    initrd /boot/initrd.img-$version
}
EOF

# The ESP, as grub-install --uefi-secure-boot lays it out, and once more at the removable path.
esp=$work/esp.fat
truncate -s "${esp_mib}M" "$esp"
mkfs.vfat -F 32 -n EFI -i "$esp_id" "$esp" >/dev/null
printf 'search.fs_uuid %s root\nset prefix=($root)/boot/grub\nconfigfile $prefix/grub.cfg\n' "$root_uuid" >"$work/stub.cfg"
mmd -i "$esp" ::EFI ::EFI/BOOT ::EFI/debian
shim=$root/usr/lib/shim
mcopy -i "$esp" "$shim/shimx64.efi.signed" ::EFI/BOOT/BOOTX64.EFI
mcopy -i "$esp" "$shim/shimx64.efi.signed" ::EFI/debian/shimx64.efi
mcopy -i "$esp" "$shim/mmx64.efi.signed" ::EFI/debian/mmx64.efi
grub=$root/usr/lib/grub/x86_64-efi-signed/grubx64.efi.signed
for folder in BOOT debian; do mcopy -i "$esp" "$grub" "::EFI/$folder/grubx64.efi"; done
# The signed GRUB looks for its settings in EFI/debian, wherever it was started from.
mcopy -i "$esp" "$work/stub.cfg" ::EFI/debian/grub.cfg
step "EFI system partition made"

# mke2fs -d fills a file system from a folder: no mount.
mke2fs -q -t ext4 -L root -U "$root_uuid" -E lazy_itable_init=1 -d "$root" "$work/root.ext4" "${root_mib}M"
step "root file system made"

# The order of Debian's images: root is partition 1 but lies last, so that it can grow.
rm -f "$out"
truncate -s "$((1 + esp_mib + root_mib + 1))M" "$out"
sfdisk -q "$out" <<EOF
label: gpt
unit: sectors
15 : start=2048, size=$((esp_mib * 2048)), type=C12A7328-F81F-11D2-BA4B-00A0C93EC93B, name="esp"
1 : start=$(((1 + esp_mib) * 2048)), size=$((root_mib * 2048)), type=4F68BCE3-E8CD-4DB1-96E7-FBCAF984B709, name="root"
EOF
dd if="$esp" of="$out" bs=1M seek=1 conv=notrunc,sparse status=none
dd if="$work/root.ext4" of="$out" bs=1M seek="$((1 + esp_mib))" conv=notrunc,sparse status=none
step "raw image: $(du -m "$out" | cut -f1) MiB on disk of $(du -m --apparent-size "$out" | cut -f1)"

if [ "${QCOW2:-yes}" != no ] && command -v qemu-img >/dev/null; then
    qemu-img convert -c -O qcow2 "$out" "${out%.raw}.qcow2"
    step "qcow2, compressed: $(du -m "${out%.raw}.qcow2" | cut -f1) MiB"
fi
