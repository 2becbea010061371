#!/bin/sh
# Boots a Linux kernel in a VM, and shows its console:
#
#     sh linux-guest.sh KERNEL            with a tiny busybox initrd that prints a greeting and powers off
#     sh linux-guest.sh KERNEL INITRD     with INITRD, and your terminal as the console; Ctrl-A x exits
#
# KERNEL is the vmlinuz of any distribution, usually under /boot. To get Debian's cloud kernel and busybox without
# installing them:
#
#     apt-get download busybox-static "$(apt-cache depends linux-image-cloud-amd64 | sed -n 's/.*Depends: //p')"
#     for package in *.deb; do dpkg -x "$package" debian; done
#     PATH=$PWD/debian/bin:$PATH sh linux-guest.sh debian/boot/vmlinuz-*
#
# Neither root nor KVM is needed: this kernel boots in a few seconds on the emulator too. PROCESSOR=software
# selects the emulator even if KVM is available; PROCESSOR=kvm requires KVM.
set -eu

[ $# = 1 ] || [ $# = 2 ] || { echo "usage: $0 KERNEL [INITRD]" >&2 && exit 2; }
kernel=$1
processor=software # for users who may not use KVM
[ ! -w /dev/kvm ] || processor=kvm
processor=${PROCESSOR:-$processor}

if [ $# = 2 ]; then
    exec godwit run --kernel "$kernel" --initrd "$2" --memory 1G --processor "$processor"
fi

busybox=$(command -v busybox) || { echo 'this example needs busybox, or an INITRD' >&2 && exit 1; }
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
trap 'exit 1' HUP INT TERM

# The kernel unpacks the initrd, a cpio archive, and runs /init in it. A busybox that is not static needs its
# libraries there, too.
mkdir -p "$dir/files/bin"
cp "$busybox" "$dir/files/bin/busybox"
for library in $(ldd "$busybox" 2>/dev/null | grep -o '/[^ ]*'); do
    mkdir -p "$dir/files${library%/*}"
    cp "$library" "$dir/files$library"
done
cat >"$dir/files/init" <<'END'
#!/bin/busybox sh
echo "Hello from Linux $(/bin/busybox uname -r)"
/bin/busybox poweroff -f
END
chmod 755 "$dir/files/init"
(cd "$dir/files" && find . | busybox cpio -o -H newc >../initrd)

# Linux writes to the first serial port, which is the standard output here.
timeout 60 godwit run --kernel "$kernel" --initrd "$dir/initrd" --processor "$processor" </dev/null | tee "$dir/console"
grep -q '^Hello from Linux' "$dir/console" || {
    echo 'The guest printed no greeting. If its console stayed empty, try PROCESSOR=software: some KVM implementations cannot boot Linux' >&2
    exit 1
}
