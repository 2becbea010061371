#!/bin/sh
# Converts an image from cloud-image.sh to one that only a BIOS can boot: an MBR partition table, and GRUB for the PC in
# the gap before the first partition. The file systems stay where they are.
#
#   mbr-image.sh INPUT.raw OUTPUT.raw
#
# Needs grub-pc-bin, fdisk (sfdisk) and mtools.
set -eu

in=$1
out=$2
grub=/usr/lib/grub/i386-pc
core=$(mktemp)
trap 'rm -f "$core"' EXIT

# The start and the size of partition $1.
extent() { sfdisk -d "$in" | sed -n "s/^.*[^0-9]$1 : \(start= *[0-9]*, size= *[0-9]*\),.*/\1/p"; }
root=$(extent 1)
esp=$(extent 15)

cp --sparse=always "$in" "$out"
# The root's fstab mounts the former EFI system partition, so it is kept, without its boot loader.
mdeltree -i "$out@@1M" ::EFI
sfdisk -q --wipe always --wipe-partitions never "$out" <<TABLE
label: dos
unit: sectors
1 : $root, type=83, bootable
2 : $esp, type=c
TABLE

# grub-install needs a block device. Both images already point to the sector after them, so they are only copied.
dd if="$grub/boot.img" of="$out" bs=440 count=1 conv=notrunc status=none
grub-mkimage -O i386-pc -d "$grub" -p '(hd0,msdos1)/boot/grub' -o "$core" \
    biosdisk part_msdos part_gpt ext2 normal search serial terminal echo linux
dd if="$core" of="$out" bs=512 seek=1 conv=notrunc status=none
