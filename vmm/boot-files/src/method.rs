//! Decides between direct kernel boot and UEFI.

use crate::disk::Meter;
use crate::volumes::Volumes;
use crate::{BootFilesError, Limits, ReadAt, search};

/// The boot loader that firmware starts without a boot entry (UEFI 2.10, section 3.5.1.1).
const UEFI_LOADER: &str = "/EFI/BOOT/BOOTX64.EFI";

/// How the OS on a disk can be started.
#[derive(Debug)]
pub enum BootMethod {
    /// With the kernel that [`find`](crate::find) returns.
    Kernel,
    /// The kernel is readable, but its command line names no root file system. systemd then finds the root partition
    /// through a UEFI variable, and waits forever without firmware.
    FirmwarePreferred,
    /// Only with UEFI firmware, for this reason.
    Firmware(BootFilesError),
    /// The disk cannot be read, or its boot configuration does not work. [`find`](crate::find) reports why.
    Broken,
    /// A file system cannot be searched, so this may be a data disk or a system disk.
    Unknown(BootFilesError),
    /// No OS was found.
    Nothing,
}

/// Determines how `disk` boots, without loading its kernel and initrd.
pub fn detect(disk: &dyn ReadAt, limits: &Limits) -> BootMethod {
    let discovers_root = search(disk, limits, |choice, volumes| {
        choice.verify(volumes, limits)?;
        Ok(choice.is_systemd_boot && !names_root(&choice.cmdline))
    });
    match discovers_root {
        Ok(true) if has_uefi_loader(disk) => BootMethod::FirmwarePreferred,
        Ok(_) => BootMethod::Kernel,
        Err(reason) if has_uefi_loader(disk) => BootMethod::Firmware(reason),
        Err(BootFilesError::NoFileSystem | BootFilesError::NoConfiguration { .. }) => {
            BootMethod::Nothing
        }
        Err(
            reason @ (BootFilesError::UnknownFileSystem { .. }
            | BootFilesError::Feature { .. }
            | BootFilesError::Damaged { .. }),
        ) => BootMethod::Unknown(reason),
        Err(_) => BootMethod::Broken,
    }
}

fn names_root(cmdline: &str) -> bool {
    let mut words = cmdline.split_whitespace();
    match words
        .clone()
        .rev()
        .find_map(|word| word.strip_prefix("root="))
    {
        Some(root) => !root.starts_with("gpt-auto") && !root.starts_with("dissect"),
        // NixOS has its file system table in the initrd.
        None => words.any(|word| word.starts_with("init=/nix/")),
    }
}

fn has_uefi_loader(disk: &dyn ReadAt) -> bool {
    let meter = Meter::new(disk, &Limits::default());
    Volumes::open(&meter).is_ok_and(|volumes| {
        let mut fat = volumes.all.iter().filter(|volume| volume.is_fat());
        fat.any(|volume| matches!(volume.size(UEFI_LOADER), Ok(Some(_))))
    })
}
