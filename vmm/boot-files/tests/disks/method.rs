//! The choice between direct kernel boot and UEFI.

use godwit_boot_files::{BootMethod, Limits, detect};

use crate::Memory;
use crate::image::{fat, gpt, kernel, unified};

const LOADER: (&str, &[u8]) = ("EFI/BOOT/BOOTX64.EFI", b"MZ");

fn method(partitions: &[Vec<u8>]) -> BootMethod {
    detect(
        &Memory(&gpt(partitions, 512)),
        &Limits { files_bytes: 8192 },
    )
}

#[test]
fn a_unified_kernel_image_without_root_prefers_firmware() {
    let of = |cmdline: &str, loader| {
        let image = unified(&[(".cmdline", cmdline.as_bytes()), (".linux", &kernel(""))]);
        method(&[fat(&[("EFI/Linux/os.efi", &image), loader])])
    };
    for cmdline in ["", "rw rootflags=noatime", "root=/dev/vda2 root=gpt-auto"] {
        assert!(
            matches!(of(cmdline, LOADER), BootMethod::FirmwarePreferred),
            "{cmdline}"
        );
    }
    for cmdline in ["rw root=/dev/vda2", "init=/nix/store/a/init"] {
        assert!(
            matches!(of(cmdline, LOADER), BootMethod::Kernel),
            "{cmdline}"
        );
    }
    assert!(matches!(of("", ("other", b"")), BootMethod::Kernel));
}

#[test]
fn btrfs_needs_firmware_and_is_a_data_disk_without_a_boot_loader() {
    let mut btrfs = vec![0; 1 << 17];
    btrfs[0x1_0040..0x1_0048].copy_from_slice(b"_BHRfS_M");
    let found = method(&[fat(&[LOADER]), btrfs.clone()]);
    assert!(
        matches!(&found, BootMethod::Firmware(why) if why.to_string().contains("btrfs")),
        "{found:?}"
    );
    assert!(matches!(method(&[btrfs]), BootMethod::Unknown(_)));
    for data in [vec![0; 4096], fat(&[("user-data", b"")])] {
        assert!(matches!(method(&[data]), BootMethod::Nothing));
    }
}

#[test]
fn an_unusable_boot_entry_needs_firmware_or_is_an_error() {
    let system = |kernel: &[u8], initrd: (&str, &[u8])| {
        let menu = b"menuentry L {\n linux /k\n initrd /i\n}";
        fat(&[("grub/grub.cfg", menu), ("k", kernel), initrd])
    };
    let good = system(&kernel(""), ("i", b"initrd"));
    assert!(matches!(
        method(&[good, fat(&[LOADER])]),
        BootMethod::Kernel
    ));
    for bad in [
        system(b"not a kernel", ("i", b"initrd")),
        system(&kernel(""), ("renamed", b"initrd")),
        system(&kernel(""), ("i", &[1; 8000])),
    ] {
        assert!(matches!(
            method(&[bad.clone(), fat(&[LOADER])]),
            BootMethod::Firmware(_)
        ));
        assert!(matches!(method(&[bad]), BootMethod::Broken));
    }
}
