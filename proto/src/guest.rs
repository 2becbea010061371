//! The specification of a guest, as a user writes it.
//!
//! Nothing here is checked: names may be empty, sizes absurd, paths missing. The VMM turns a
//! specification into its validated configuration, and reports which field it refuses and why.

use rkyv::{Archive, Deserialize, Serialize};

use crate::device::{DeviceError, Slots};
use crate::field::{self, Optional, Required};
use crate::hardware::HardwareOptions;
use crate::id::GuestId;
use crate::record::{Kind, Record, RecordError, support};

/// The specification of a guest, unvalidated. Saved with a snapshot, so that a restore builds the
/// same machine.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct GuestSpec {
    /// Display name.
    pub name: String,
    /// Number of vCPUs.
    pub vcpus: u32,
    /// Guest memory.
    pub memory: MemorySpec,
    /// The CPU that the guest sees: `host`, or the text of a named or computed baseline.
    pub cpu_profile: String,
    /// The kernel, its initial RAM disk and its command line.
    pub boot: BootSpec,
    /// The backend of the 16550 serial port.
    pub serial: SerialSpec,
    /// Block devices.
    pub disks: Vec<DiskSpec>,
    /// Network devices.
    pub nets: Vec<NetSpec>,
    /// Whether the guest has a virtio entropy device.
    pub rng: bool,
    /// The backend of the virtio console; `None`: the guest has no console.
    pub console: Option<SerialSpec>,
    /// The PCI slots of the devices. Read them with [`GuestSpec::devices`].
    #[rkyv(with = Required<{ field::name("spec.devices") }, 3>)]
    pub slots: Slots,
    /// The system UUID in the SMBIOS tables. Without it, the VM has no such tables.
    #[rkyv(with = Optional<{ field::name("spec.uuid") }>)]
    pub uuid: Option<GuestId>,
    /// The host's OVMF file, for a [boot disk](GuestSpec::boot_disks) whose kernel cannot be booted directly.
    #[rkyv(with = Optional<{ field::name("spec.fallback") }>)]
    pub fallback_firmware: Option<String>,
    /// Whether the VM has a channel for the guest agent.
    #[rkyv(with = Required<{ field::name("spec.agent") }, 3>)]
    pub guest_agent: bool,
    /// The optional hardware. Only the balloon, the watchdog, the headroom and `pc` count here, and `memory` is without added memory.
    #[rkyv(with = Required<{ field::name("spec.hardware") }, 3>)]
    pub hardware: HardwareOptions,
}
/// All versions have the same bytes. They differ in the kernels that a build of that version knows, so a value is written in
/// the oldest version that has its kernel.
impl Record for GuestSpec {
    const KIND: Kind = Kind::GuestSpec;
    const VERSION: u16 = 4;

    fn to_payload(&self) -> Result<(u16, Vec<u8>), RecordError> {
        let version = match self.boot.kernel {
            Kernel::BuiltIn | Kernel::File(_) => 1,
            Kernel::Firmware(_) => 2,
            Kernel::CloudHv(_) => 3,
            Kernel::Bios(_) => 4,
        };
        support::to_payload(Self::KIND, version, self)
    }

    fn from_payload(version: u16, payload: &[u8]) -> Result<Self, RecordError> {
        match version {
            1..=Self::VERSION => support::from_payload(Self::KIND, payload),
            found => Err(RecordError::version(Self::KIND, found, Self::VERSION)),
        }
    }
}

impl GuestSpec {
    /// The built-in guest with one vCPU, ordinary pages and no optional devices.
    #[must_use]
    pub fn new(name: &str, memory_bytes: u64) -> Self {
        Self {
            name: name.into(),
            vcpus: 1,
            memory: MemorySpec {
                size_bytes: memory_bytes,
                huge_pages: HugePages::None,
            },
            cpu_profile: "host".into(),
            boot: BootSpec {
                kernel: Kernel::BuiltIn,
                initrd: None,
                cmdline: None,
            },
            serial: SerialSpec::Null,
            disks: Vec::new(),
            nets: Vec::new(),
            rng: false,
            console: None,
            slots: Slots::default(),
            uuid: None,
            fallback_firmware: None,
            guest_agent: false,
            hardware: HardwareOptions::default(),
        }
    }

    /// The disk that keeps the guest's UEFI variables.
    #[must_use]
    pub fn variables(&self) -> Option<&DiskSpec> {
        self.boot.kernel.firmware()?;
        let mut disks = self.disks.iter();
        disks.find(|disk| disk.id == DiskSpec::UEFI_VARIABLES)
    }

    /// The disk that keeps the permanent state of the TPM, also while that is turned off.
    #[must_use]
    pub fn tpm_state(&self) -> Option<&DiskSpec> {
        let mut disks = self.disks.iter();
        disks.find(|disk| self.hardware.pc.is_pc() && disk.id == DiskSpec::TPM_STATE)
    }

    /// The disks that are searched for an OS when the VM starts: the one that is named as the kernel, or all of them if
    /// there is neither a kernel nor a command line for the test guest.
    pub fn boot_disks(&self) -> impl Iterator<Item = &DiskSpec> {
        let boot = &self.boot;
        self.disks
            .iter()
            .filter(move |disk| match (&boot.kernel, &boot.initrd) {
                (Kernel::BuiltIn, None) => boot.cmdline.is_none(),
                (Kernel::File(path), None) => *path == disk.path,
                _ => false,
            })
    }

    /// Whether the content of the disks decides if the VM boots with firmware, which takes no command line.
    #[must_use]
    pub fn may_fall_back(&self) -> bool {
        self.boot.cmdline.is_none() && self.boot_disks().next().is_some()
    }

    /// Whether a disk has several queues, which releases `0126b1b` and `249b1025` do not support.
    #[must_use]
    pub fn has_multiqueue_disk(&self) -> bool {
        self.disks.iter().any(|disk| disk.queue_count() > 1)
    }

    /// The same VM with another boot source. Devices with stored slots keep them.
    ///
    /// # Errors
    /// The devices do not fit the machine that `kernel` needs.
    pub fn with_kernel(&self, kernel: Kernel) -> Result<Self, DeviceError> {
        let mut spec = self.clone();
        spec.boot.kernel = kernel;
        spec.slots = spec.device_set().keep(self.slots.stored())?;
        Ok(spec)
    }

    /// Names another file for the disk `id`, and for the kernel if that is installed on this disk. Returns whether the
    /// guest has the disk.
    pub fn move_disk(&mut self, id: &str, path: &str) -> bool {
        let Some(disk) = self.disks.iter_mut().find(|disk| disk.id == id) else {
            return false;
        };
        let before = std::mem::replace(&mut disk.path, path.to_owned());
        if let Kernel::File(kernel) = &mut self.boot.kernel
            && *kernel == before
        {
            path.clone_into(kernel);
        }
        true
    }
}

/// The specification of guest memory.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct MemorySpec {
    /// Size of guest memory, in bytes.
    pub size_bytes: u64,
    /// The host pages that back it.
    pub huge_pages: HugePages,
}

/// The host pages that back guest memory.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum HugePages {
    /// 4 KiB pages.
    None,
    /// 2 MiB pages where the host has them, else 4 KiB (`MADV_HUGEPAGE`).
    Transparent,
    /// 2 MiB pages from the host's reserved pool (`MFD_HUGETLB`).
    Huge2M,
}

/// What the guest boots.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct BootSpec {
    /// The kernel.
    pub kernel: Kernel,
    /// Path of the initial RAM disk.
    pub initrd: Option<String>,
    /// Kernel command line; `None`: the kernel's default.
    pub cmdline: Option<String>,
}

/// The source of the kernel.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum Kernel {
    /// The test guest embedded in the program, unless a [boot disk](GuestSpec::boot_disks) has an OS.
    BuiltIn,
    /// A file: ELF (PVH or 64-bit Linux entry) or bzImage. The path of one of the guest's disks: the kernel that is
    /// installed there.
    File(String),
    /// UEFI firmware in this file, which boots what it finds on the guest's disks. The guest then has the machine that
    /// such firmware expects: OVMF in its build for QEMU.
    Firmware(String),
    /// As [`Kernel::Firmware`], with the build for Cloud Hypervisor, `CLOUDHV.fd`, which expects another machine.
    CloudHv(String),
    /// SeaBIOS in this file, which boots the guest's disks in the order of their list.
    Bios(String),
}

impl BootSpec {
    /// Whether this boots the built-in test guest, whatever is on the disks.
    #[must_use]
    pub const fn is_test_guest(&self) -> bool {
        matches!(self.kernel, Kernel::BuiltIn) && self.cmdline.is_some()
    }
}

impl Kernel {
    /// Stands for the path of the guest's first disk in a cluster, where that path is known only to the guest's node.
    /// Paths of files are absolute there.
    pub const FIRST_DISK: &str = "disk";

    /// The file of the UEFI firmware or the BIOS; `None` if the guest has none.
    #[must_use]
    pub fn firmware(&self) -> Option<&str> {
        match self {
            Self::Firmware(path) | Self::CloudHv(path) | Self::Bios(path) => Some(path),
            Self::BuiltIn | Self::File(_) => None,
        }
    }

    /// Whether the guest has a screen, a keyboard and a pointer. Only firmware for QEMU can draw on the screen.
    #[must_use]
    pub const fn has_screen(&self) -> bool {
        matches!(self, Self::Firmware(_) | Self::Bios(_))
    }
}

/// The backend of a character device on the host.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum SerialSpec {
    /// Output is dropped; there is no input.
    Null,
    /// Standard input and output of the guest process.
    Stdio,
    /// Output is appended to the file at this path; there is no input.
    File(String),
    /// A Unix socket created at this path; one client at a time.
    Socket(String),
}

/// A block device.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct DiskSpec {
    /// Name of the device, unique in the guest.
    pub id: String,
    /// Path of the raw image or block device.
    pub path: String,
    /// Whether writes are refused.
    pub read_only: bool,
    /// Whether discards reach the backing file.
    pub discard: bool,
    /// Whether the host's page cache is bypassed (`O_DIRECT`).
    pub direct: bool,
    /// The number of request queues; `None`: one.
    #[rkyv(with = Required<{ field::name("disk.queues") }, 3>)]
    pub queues: Option<u16>,
}

impl DiskSpec {
    /// The id of the disk that keeps the UEFI variables of a guest with firmware, in its first 528 KiB. It is new if it
    /// begins with zeros. The guest does not see it as a disk.
    pub const UEFI_VARIABLES: &str = "uefi-variables";
    /// The ID of the disk that keeps the permanent state of a TPM. Machine type pc hides it from the guest.
    pub const TPM_STATE: &str = "tpm-state";
    /// The size of each of those two disks.
    pub const STATE_BYTES: u64 = 1 << 20;

    /// A writable disk with discards, the host's page cache and one queue.
    #[must_use]
    pub fn new(id: impl Into<String>, path: impl Into<String>) -> Self {
        Self {
            id: id.into(),
            path: path.into(),
            read_only: false,
            discard: true,
            direct: false,
            queues: None,
        }
    }

    /// What the disk with this ID holds, if that is the state of a device.
    #[must_use]
    pub fn device_state(id: &str) -> Option<&'static str> {
        match id {
            Self::UEFI_VARIABLES => Some("UEFI variables"),
            Self::TPM_STATE => Some("TPM state"),
            _ => None,
        }
    }
}

/// A network device.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct NetSpec {
    /// Name of the device, unique in the guest.
    pub id: String,
    /// Name of the host's tap interface.
    pub tap: String,
    /// The guest's MAC address; `None`: derived by the VMM.
    pub mac: Option<[u8; 6]>,
    /// Pairs of receive and transmit queues.
    pub queue_pairs: u16,
    /// Whether checksum and segmentation offloads are offered to the guest.
    pub offload: bool,
}
