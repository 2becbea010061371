//! Selects what a VM boots, from the content of its disks.
//!
//! This happens once per start, because firmware needs a different machine. The result becomes the VM's specification, so
//! resets, snapshots and migrations keep it.

use godwit_boot_files::{BootFilesError, BootMethod};
use godwit_proto::guest::{GuestSpec, Kernel};

use super::GuestError;
use crate::boot::{self, BootError};
use crate::config::{ConfigError, GuestConfig};
use crate::opened::OpenedFiles;

/// Returns `spec` with the boot source for the first of its boot disks that has an OS.
pub(super) fn select(spec: &GuestSpec, files: &OpenedFiles) -> Result<GuestSpec, GuestError> {
    search(spec, files, false)
}

/// As [`select`], for a VM that resumes from saved memory. It boots nothing now, so a damaged disk does not stop it.
pub(super) fn select_for_resume(
    spec: &GuestSpec,
    files: &OpenedFiles,
) -> Result<GuestSpec, GuestError> {
    search(spec, files, true)
}

fn search(
    spec: &GuestSpec,
    files: &OpenedFiles,
    is_resuming: bool,
) -> Result<GuestSpec, GuestError> {
    let memory_bytes = GuestConfig::try_from(spec)?.memory_bytes;
    let firmware = spec
        .fallback_firmware
        .as_ref()
        .filter(|_| spec.may_fall_back());
    for disk in spec.boot_disks() {
        let direct = Kernel::File(disk.path.clone());
        let method = boot::detect_on_disk(disk.path.as_ref(), files, memory_bytes);
        let kernel = match (method, firmware) {
            (BootMethod::Nothing, _) => continue,
            // The test guest would make the VM look healthy while its service is down.
            (BootMethod::Unknown(reason @ BootFilesError::Damaged { .. }), _) if !is_resuming => {
                tracing::error!(disk = disk.id, "cannot boot from this disk: {reason}");
                return Err(GuestError::Boot(BootError::OnDisk(reason)));
            }
            // A later disk may be a backup, which must not boot in place of an unreadable system.
            (BootMethod::Unknown(reason), _) => {
                tracing::warn!(
                    disk = disk.id,
                    "cannot search this disk for an OS, and later disks are not tried: {reason}"
                );
                break;
            }
            // Opening the disk or loading the kernel reports what is broken.
            (BootMethod::Kernel | BootMethod::Broken, _) => direct,
            (BootMethod::Firmware(reason), Some(firmware)) => {
                tracing::warn!(disk = disk.id, "booting with UEFI firmware: {reason}");
                Kernel::Firmware(firmware.clone())
            }
            (BootMethod::FirmwarePreferred, Some(firmware)) => {
                tracing::warn!(
                    disk = disk.id,
                    "booting with UEFI firmware: the boot entry has no root="
                );
                Kernel::Firmware(firmware.clone())
            }
            (BootMethod::Firmware(reason), None) => {
                return Err(GuestError::Boot(match spec.boot.cmdline {
                    Some(_) => BootError::CmdlinePreventsFallback(reason),
                    None => BootError::NoFallbackFirmware(reason),
                }));
            }
            // Not an error: some systems run entirely from their initrd.
            (BootMethod::FirmwarePreferred, None) => {
                tracing::warn!(
                    disk = disk.id,
                    "the boot entry has no root=; if the boot hangs, pass it with --cmdline, or install \
                     UEFI firmware (ovmf) and omit --cmdline"
                );
                direct
            }
        };
        return Ok(spec.with_kernel(kernel).map_err(ConfigError::from)?);
    }
    Ok(spec.clone())
}

#[cfg(test)]
mod tests {
    use godwit_proto::guest::DiskSpec;

    use super::*;

    /// The magic number of ext4, in a superblock with an impossible block size.
    const DAMAGED: (usize, &[u8]) = (1024 + 0x38, b"\x53\xef");

    /// A VM whose only disk is filled with a pattern, except for a magic number.
    fn with_disk(dir: &tempfile::TempDir, (offset, magic): (usize, &[u8])) -> GuestSpec {
        let path = dir.path().join("disk");
        let mut content = vec![0x5a_u8; 1 << 20];
        content[offset..offset + magic.len()].copy_from_slice(magic);
        std::fs::write(&path, content).unwrap();
        GuestSpec {
            disks: vec![DiskSpec::new("root", path.to_str().unwrap())],
            ..GuestSpec::new("web", 64 << 20)
        }
    }

    #[test]
    fn the_test_guest_boots_with_a_data_disk_but_not_in_place_of_a_damaged_one() {
        let (dir, files) = (tempfile::tempdir().unwrap(), OpenedFiles::default());
        for magic in [b"".as_slice(), b"LUKS\xba\xbe".as_slice()] {
            let spec = with_disk(&dir, (0, magic));
            assert_eq!(select(&spec, &files).unwrap(), spec);
        }
        let mut spec = with_disk(&dir, DAMAGED);
        let found = select(&spec, &files);
        assert!(
            matches!(found, Err(GuestError::Boot(BootError::OnDisk(_)))),
            "{found:?}"
        );
        assert_eq!(select_for_resume(&spec, &files).unwrap(), spec);
        spec.boot.cmdline = Some("quiet".into());
        assert_eq!(select(&spec, &files).unwrap(), spec);
    }
}
