# shellcheck shell=bash
# Installs what the tests need, by package name. `.ci/run` sources this file.

export PATH=$PATH:$PWD/target/seaweedfs/bin:$PWD/target/opentofu/bin

# apt_install PACKAGE...: installs those that are missing.
apt_install() {
    local package missing=()
    for package; do
        [[ $(dpkg-query -Wf '${db:Status-Status}' "$package" 2>/dev/null) == installed ]] || missing+=("$package")
    done
    ((${#missing[@]} > 0)) || return 0
    if ((EUID != 0)) || ! command -v apt-get >/dev/null; then
        skip "not installed, and not root with apt: ${missing[*]}"
        return
    fi
    apt-get update -qq || true
    DEBIAN_FRONTEND=noninteractive apt-get install -qq -y --no-install-recommends \
        -o DPkg::Lock::Timeout=600 ${CI:+-o DPkg::Options::=--force-unsafe-io} "${missing[@]}" >/dev/null
}

# want COMMAND PACKAGE: adds the package of a missing command to the caller's `wanted`.
want() { command -v "$1" >/dev/null || wanted+=("$2"); }

tools() {
    # First and alone: it removes a qemu-utils of another version, which is installed again below.
    command -v qemu-system-x86_64 >/dev/null || apt_install qemu-system-x86
    # Time zones for backup schedules, firmware, and three systems that boot from a CD.
    local wanted=(tzdata ovmf seabios grub-rescue-pc ipxe memtest86+)
    wanted+=(python3-aiosmtpd) # a mail server for notifications
    want cc gcc
    want ip iproute2 # a real tap
    want iasl acpica-tools # the ACPI tables, disassembled
    want qemu-img qemu-utils # disk images of all formats
    want mke2fs e2fsprogs # disks with a system
    want mkfs.vfat dosfstools
    want mkfs.xfs xfsprogs
    want mcopy mtools
    want sfdisk fdisk # partition tables
    want nft nftables # the NAT network
    want busybox busybox # its DHCP client
    want ceph-mon ceph-mon # RBD pools
    want ceph-osd ceph-osd
    want rbd ceph-common
    want swtpm swtpm # the TPM
    want restic restic # reads the backups
    want ansible-inventory ansible-core # reads the dynamic inventory
    want dpkg-deb dpkg # nested Linux
    want node nodejs # the dashboard's scripts
    want npm npm
    want chromium chromium # the dashboard, as people see it
    want python3 python3   # starts it
    want curl curl # the examples
    want ssh openssh-client
    want xz xz-utils # compressed images
    want zstd zstd
    want bzip2 bzip2
    apt_install "${wanted[@]}"
    cc --version | head -n 1
    cargo --version
    [[ -r /dev/kvm && -w /dev/kvm ]] || echo "no /dev/kvm: VMs run in the emulator"
}

# conda_install COMMAND PACKAGE
conda_install() {
    command -v "$1" >/dev/null ||
        micromamba create --quiet --yes --prefix "$PWD/target/$2" --channel conda-forge "$2" >/dev/null ||
        skip "$2 cannot be installed with micromamba"
}

# Debian has neither. They come after the first build, because Cargo marks `target` as a cache only if it creates it.
s3_server() { conda_install weed seaweedfs; }
opentofu() { conda_install tofu opentofu; }

# Two tests need reserved huge pages. Only CI changes the host for them, until `restore_huge_pages`.
huge_pages_before=
reserve_huge_pages() {
    [[ -n ${CI:-} && -w /proc/sys/vm/nr_hugepages ]] || return 0
    huge_pages_before=$(</proc/sys/vm/nr_hugepages)
    echo $((huge_pages_before + 256)) >/proc/sys/vm/nr_hugepages
}

restore_huge_pages() {
    [[ -z $huge_pages_before ]] || echo "$huge_pages_before" >/proc/sys/vm/nr_hugepages
}
