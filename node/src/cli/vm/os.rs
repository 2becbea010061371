//! `vm create --os`, and the controllers of a new VM's disks.

use clap::{Args, ValueEnum};
use godwit_proto::api::{CreateGuest, Pc};
use godwit_proto::device::DiskBus;
use godwit_proto::firmware::Firmware;
use godwit_proto::guest::DiskSpec;
use godwit_proto::pc::PcOptions;

use crate::cli::common::session::Session;

/// The least memory and disk size that the installer of Windows 11 accepts, in bytes.
pub(super) const WINDOWS_MEMORY: u64 = 4 << 30;
pub(super) const WINDOWS_DISK: u64 = 64 << 30;

/// The options that adapt a new VM to its OS.
#[derive(Args, Clone, Copy, Debug)]
pub(super) struct OsArgs {
    /// Choose the default hardware for this OS
    #[arg(long, value_enum, conflicts_with_all = ["kernel", "initrd", "payload", "cmdline"])]
    os: Option<Os>,
    /// Controller of the disks [default: virtio]
    #[arg(long, value_name = "virtio|scsi|nvme")]
    disk_bus: Option<DiskBus>,
    /// Controller of the CD-ROM drives [default: virtio]
    #[arg(long, value_name = "virtio|sata", requires = "cdroms")]
    cdrom_bus: Option<DiskBus>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Os {
    /// The usual defaults
    Linux,
    /// Experimental, not tested with Windows: UEFI, Secure Boot, a TPM, Hyper-V enlightenments, local time, NVMe and SATA,
    /// 2 vCPUs, 4G of memory and a 64G disk
    Windows,
}

impl OsArgs {
    pub(super) fn is_windows(self) -> bool {
        self.os == Some(Os::Windows)
    }

    pub(super) fn bus(self, is_cdrom: bool) -> Option<DiskBus> {
        let (chosen, for_windows) = match is_cdrom {
            true => (self.cdrom_bus, DiskBus::Sata),
            false => (self.disk_bus, DiskBus::Nvme),
        };
        chosen.or_else(|| self.is_windows().then_some(for_windows))
    }

    /// Fills in the hardware that the user has not chosen, once `guest` has its firmware.
    pub(super) fn apply(self, session: &Session, guest: &mut CreateGuest) {
        for disk in &mut guest.disks {
            if disk
                .id
                .as_deref()
                .and_then(DiskSpec::device_state)
                .is_none()
            {
                disk.bus = disk.bus.or_else(|| self.bus(disk.cdrom));
            }
        }
        if self.is_windows() {
            session
                .warn(&["--os windows is experimental, not tested with Windows; NICs need the virtio-win drivers".to_owned()]);
            let defaults = PcOptions {
                secure_boot: guest.firmware.as_deref().map(Firmware::from) != Some(Firmware::Bios),
                ..Pc::WINDOWS
            };
            let options = guest.hardware.pc.over(defaults);
            guest.hardware.pc = Pc {
                machine: Some(options.machine),
                ..options.into()
            };
        }
    }
}
