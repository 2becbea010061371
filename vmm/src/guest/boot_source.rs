//! Selects what a VM boots, from the content of its disks.
//!
//! This happens once per start, because firmware needs a different machine. The result becomes the VM's specification, so
//! resets, snapshots and migrations keep it.

use godwit_boot_files::BootMethod;
use godwit_proto::guest::{GuestSpec, Kernel};

use super::GuestError;
use crate::boot::{self, BootError};
use crate::config::{ConfigError, GuestConfig};
use crate::opened::OpenedFiles;

/// Returns `spec` with the boot source for the first of its boot disks that has an OS.
pub(super) fn select(spec: &GuestSpec, files: &OpenedFiles) -> Result<GuestSpec, GuestError> {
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
            // A later disk may be a backup, which must not boot in place of a damaged system.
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
