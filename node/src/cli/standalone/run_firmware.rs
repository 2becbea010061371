//! `godwit run --firmware` and `--cdrom`: a guest that firmware of the host's distribution starts.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use clap::Args;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::firmware::Firmware;
use godwit_proto::guest::{DiskSpec, GuestSpec, Kernel};
use godwit_system::firmware::{in_file, installed, installed_bios};

use super::run_image::{cannot_open, disk, text};

/// Options for a guest with firmware.
#[derive(Args, Clone, Debug)]
pub(crate) struct FirmwareArgs {
    /// Boot from the disks with this UEFI firmware: OVMF_CODE.fd from the host's ovmf package, `auto` to search for that
    /// file, or Cloud Hypervisor's CLOUDHV.fd. `bios` boots with the host's SeaBIOS instead
    #[arg(long, value_name = "auto|bios|FILE", num_args = 0..=1, default_missing_value = "auto",
        conflicts_with_all = ["kernel", "initrd", "cmdline"])]
    firmware: Option<Firmware>,
    /// Attach an ISO image, such as an installer, in a separate drive; repeatable. The VM boots with UEFI unless
    /// --firmware is bios
    #[arg(long = "cdrom", value_name = "FILE", conflicts_with_all = ["kernel", "initrd", "cmdline"])]
    cdroms: Vec<String>,
}

impl FirmwareArgs {
    /// Whether the guest has firmware.
    pub(crate) const fn is_given(&self) -> bool {
        self.firmware.is_some() || !self.cdroms.is_empty()
    }

    pub(crate) const fn has_cdrom(&self) -> bool {
        !self.cdroms.is_empty()
    }

    /// Enters the firmware into `spec`, and the CDs behind its disks. If the guest's disk is kept in the file `keep`, its
    /// variables and its TPM state are kept beside it.
    pub(crate) fn prepare(
        &self,
        spec: &mut GuestSpec,
        keep: Option<&Path>,
    ) -> Result<(), CodedError> {
        if !self.is_given() {
            return Ok(());
        }
        spec.boot.kernel = match &self.firmware {
            Some(Firmware::File(path)) => in_file(path.clone()),
            Some(Firmware::Bios) => Kernel::Bios(text(&installed_bios()?)?),
            Some(Firmware::Installed) | None => in_file(text(&installed()?)?),
        };
        for (index, path) in self.cdroms.iter().enumerate() {
            File::open(path).map_err(|error| {
                let text = format!("cannot open the ISO image {path}: {error}");
                CodedError::new(ErrorCode::Disk, text)
                    .with_fix("check the path and its permissions")
            })?;
            let id = format!("cdrom{index}");
            spec.disks.push(disk(&id, path.clone(), true));
        }
        // Cloud Hypervisor's firmware keeps them on the guest's disk, and a BIOS has none.
        if let (Some(keep), Kernel::Firmware(_)) = (keep, &spec.boot.kernel) {
            let path = kept_state(keep, ".uefi")?;
            let disk = disk(DiskSpec::UEFI_VARIABLES, text(&path)?, false);
            spec.disks.push(disk);
        }
        if let Some(keep) = keep
            && spec.hardware.pc.tpm
            && spec.tpm_state().is_none()
        {
            let path = text(&kept_state(keep, ".tpm")?)?;
            spec.disks.push(disk(DiskSpec::TPM_STATE, path, false));
        }
        Ok(())
    }
}

/// The file for a device's state beside a disk that is kept, made if there is none.
fn kept_state(keep: &Path, suffix: &str) -> Result<PathBuf, CodedError> {
    let mut path = keep.as_os_str().to_owned();
    path.push(suffix);
    let path = PathBuf::from(path);
    let mut options = OpenOptions::new();
    let file = options
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(&path);
    let made = file.and_then(|file| match file.metadata()?.len() {
        0 => file.set_len(DiskSpec::STATE_BYTES),
        _ => Ok(()),
    });
    match made {
        Ok(()) => Ok(path),
        Err(error) => Err(cannot_open(&path, &error)),
    }
}
