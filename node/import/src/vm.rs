//! A VM as its source describes it.

use std::str::FromStr;

use crate::attachment::{Bus, Interface};
use crate::error::ImportError;
use crate::setting::Setting;

/// The longest text of a loss, in characters.
const MAX_LOSS_CHARS: usize = 240;
/// Far more than a VM can have, so that the cluster reports its own limit.
const MAX_DEVICES: usize = 256;

/// A VM as its source describes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Vm {
    /// The format of the configuration.
    pub format: SourceFormat,
    /// The name in the source, which may not be valid in Godwit.
    pub name: Option<String>,
    /// The number of vCPUs.
    pub vcpus: u32,
    /// The memory size, rounded up to whole MiB.
    pub memory_bytes: u64,
    /// The SMBIOS UUID, in lowercase with hyphens.
    pub uuid: Option<String>,
    /// The firmware.
    pub firmware: Firmware,
    /// The UEFI variable store.
    pub variables: Option<Disk>,
    /// What the configuration says about Secure Boot.
    pub secure_boot: SecureBoot,
    /// Whether the VM has an emulated TPM 2.0.
    pub tpm: bool,
    /// The file in which swtpm keeps the TPM's state.
    pub tpm_state: Option<Disk>,
    /// Whether the configuration is one for Windows.
    pub windows: bool,
    /// Whether the configuration turns on Hyper-V enlightenments.
    pub hyperv: bool,
    /// Whether the RTC is in local time, if the configuration says so.
    pub local_rtc: Option<bool>,
    /// The disks and CD-ROMs, in boot order.
    pub disks: Vec<Disk>,
    /// The NICs.
    pub nics: Vec<Nic>,
    /// Whether the VM has a channel for `qemu-guest-agent`.
    pub guest_agent: bool,
    /// Whether the VM has a watchdog.
    pub watchdog: bool,
    /// Other settings that have a counterpart.
    pub settings: Vec<Setting>,
    /// What cannot be carried over.
    pub losses: Vec<Loss>,
}

/// The format of a configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SourceFormat {
    /// libvirt's domain XML.
    Libvirt,
    /// Proxmox VE's `qm.conf`.
    Proxmox,
    /// An OVF descriptor, alone or in an OVA.
    Ovf,
}

/// The firmware of a VM.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Firmware {
    /// A legacy BIOS.
    Bios,
    /// UEFI.
    Uefi,
}

/// What a configuration says about Secure Boot. Firmware that supports it enforces it only if its variables say so.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SecureBoot {
    /// The firmware does not enforce it.
    Off,
    /// The VM was created without keys, but its user may have enrolled some.
    Supported,
    /// The VM was created with keys, but its user may have turned it off.
    Enrolled,
}

/// A disk, a CD-ROM, a UEFI variable store or the state of a TPM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Disk {
    /// The name in the source, such as `vda` or `scsi0`, by which options select it.
    pub id: String,
    /// Where its content is.
    pub location: Location,
    /// The declared format. Only an OVF can leave it open.
    pub format: Option<DiskFormat>,
    /// The backing files, nearest first, if the configuration declares them. libvirt prefers them to the image's header.
    pub backing: Option<Vec<Location>>,
    /// Whether the guest cannot write to it.
    pub read_only: bool,
    /// Whether it is a CD-ROM.
    pub cdrom: bool,
    /// Its controller.
    pub bus: Bus,
    /// Sorts the disks of one bus in the order in which the guest finds them.
    pub position: Vec<u32>,
}

/// Where the source says that the content of a disk is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Location {
    /// A file or block device.
    Path(String),
    /// A volume of a Proxmox storage or a libvirt pool.
    Volume {
        /// The storage or pool.
        storage: String,
        /// The volume's name there.
        name: String,
    },
    /// A file of an OVF package.
    Packaged {
        /// The path within the package.
        name: String,
        /// Whether the file is compressed.
        gzip: bool,
    },
    /// Network storage, which an import never connects to.
    Remote(String),
    /// The disk is empty, and has this size in bytes.
    Blank(u64),
}

/// The format of a disk image.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskFormat {
    /// The bytes of the disk.
    Raw,
    /// QEMU's format.
    Qcow2,
    /// VMware's format.
    Vmdk,
    /// VirtualBox's format.
    Vdi,
    /// Microsoft's older format.
    Vhd,
    /// Hyper-V's format.
    Vhdx,
}

/// A network interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Nic {
    /// The name by which options select it, such as `net0`.
    pub id: String,
    /// The source's network or bridge. A VLAN tag follows after a dot.
    pub network: String,
    /// The MAC address, in lowercase with colons.
    pub mac: Option<String>,
    /// Its name in a Linux guest.
    pub interface: Interface,
}

/// Something that the imported VM lacks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Loss {
    /// The element or key in the source.
    pub item: String,
    /// What is lost, and what the VM gets instead.
    pub detail: String,
    /// Whether the guest loses hardware, data or protection that it probably relies on. The user must accept that.
    pub major: bool,
}

impl Vm {
    /// The ID of the UEFI variable store.
    pub const VARIABLES: &str = "uefi-variables";
    /// The ID of the TPM's state.
    pub const TPM_STATE: &str = "tpm-state";

    /// Everything that has content to copy.
    pub fn storage(&self) -> impl Iterator<Item = &Disk> {
        self.disks
            .iter()
            .chain(&self.variables)
            .chain(&self.tpm_state)
    }

    /// The source's name, changed to a DNS label.
    #[must_use]
    pub fn valid_name(&self) -> Option<String> {
        let name = self.name.as_ref()?.to_ascii_lowercase();
        let words = name.split(|c: char| !c.is_ascii_alphanumeric());
        let words: Vec<_> = words.filter(|word| !word.is_empty()).collect();
        let mut name = words.join("-");
        name.truncate(63);
        (!name.is_empty()).then(|| name.trim_end_matches('-').to_owned())
    }

    pub(crate) const fn new(format: SourceFormat) -> Self {
        Self {
            format,
            name: None,
            vcpus: 1,
            memory_bytes: 0,
            uuid: None,
            firmware: Firmware::Bios,
            variables: None,
            secure_boot: SecureBoot::Off,
            tpm: false,
            tpm_state: None,
            windows: false,
            hyperv: false,
            local_rtc: None,
            disks: Vec::new(),
            nics: Vec::new(),
            guest_agent: false,
            watchdog: false,
            settings: Vec::new(),
            losses: Vec::new(),
        }
    }

    pub(crate) fn minor(&mut self, item: &str, detail: &str) {
        self.losses.push(Loss::new(item, detail, false));
    }

    pub(crate) fn major(&mut self, item: &str, detail: &str) {
        self.losses.push(Loss::new(item, detail, true));
    }

    pub(crate) fn unknown(&mut self, item: &str) {
        self.minor(item, "unknown setting");
    }

    pub(crate) fn repeated(&mut self, item: &str) {
        self.minor(item, "given more than once; only one of them is used");
    }

    pub(crate) fn lose_tpm(&mut self, item: &str) {
        let detail = "only an emulated TPM 2.0 can be imported; disks and secrets that are sealed to this one cannot be unlocked";
        self.major(item, detail);
    }

    pub(crate) fn change_display(&mut self, item: &str) {
        self.minor(
            item,
            "the VM gets a standard display for text and graphics; use `godwit vm screen`",
        );
    }

    pub(crate) fn change_nic_model(&mut self, id: &str, model: &str) {
        if !model.starts_with("virtio") {
            self.minor(id, &format!("the {model} NIC becomes virtio-net"));
        }
    }

    /// Sets the memory size to `count` units.
    pub(crate) fn set_memory(&mut self, count: u64, unit_bytes: u64) -> Result<(), ImportError> {
        let bytes = count.checked_mul(unit_bytes);
        let bytes = bytes.and_then(|bytes| bytes.checked_next_multiple_of(1 << 20));
        self.memory_bytes =
            bytes.ok_or_else(|| ImportError::Invalid("the memory size is too large".into()))?;
        Ok(())
    }

    /// Checks what all formats have in common, and lists major losses first.
    pub(crate) fn finish(mut self) -> Result<Self, ImportError> {
        let invalid = |text: &str| Err(ImportError::Invalid(text.into()));
        if self.memory_bytes == 0 {
            return invalid("the memory size is missing or zero");
        }
        if self.vcpus == 0 {
            return invalid("the number of vCPUs is zero");
        }
        if self.disks.len() + self.nics.len() > MAX_DEVICES {
            return invalid("the VM has too many disks and NICs");
        }
        let disks = self.storage().map(|disk| disk.id.to_lowercase());
        let mut ids: Vec<_> = disks
            .chain(self.nics.iter().map(|nic| nic.id.clone()))
            .collect();
        ids.sort();
        if let Some(pair) = ids.windows(2).find(|pair| pair[0] == pair[1]) {
            return invalid(&format!("two devices are named {:?}", pair[0]));
        }
        self.combine_limits();
        let mut seen = std::collections::HashSet::new();
        self.losses
            .retain(|loss| seen.insert((loss.item.clone(), loss.detail.clone())));
        self.losses.sort_by_key(|loss| !loss.major);
        Ok(self)
    }
}

impl Disk {
    pub(crate) fn new(id: &str, location: Location, format: Option<DiskFormat>) -> Self {
        Self {
            id: printable(id),
            location,
            format,
            backing: None,
            read_only: false,
            cdrom: false,
            bus: Bus::default(),
            position: Vec::new(),
        }
    }
}

impl Loss {
    /// A loss whose texts are safe to print.
    #[must_use]
    pub fn new(item: &str, detail: &str, major: bool) -> Self {
        Self {
            item: printable(item),
            detail: printable(detail),
            major,
        }
    }
}

impl SourceFormat {
    /// The name, in lowercase.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Libvirt => "libvirt",
            Self::Proxmox => "proxmox",
            Self::Ovf => "ovf",
        }
    }
}

impl DiskFormat {
    /// The name, in lowercase.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Raw => "raw",
            Self::Qcow2 => "qcow2",
            Self::Vmdk => "vmdk",
            Self::Vdi => "vdi",
            Self::Vhd => "vhd",
            Self::Vhdx => "vhdx",
        }
    }

    /// The format that the configuration declares for the disk `id`.
    pub(crate) fn declared(id: &str, name: &str) -> Result<Self, ImportError> {
        name.parse().map_err(|_| {
            ImportError::unsupported(
                format!("disk {id:?} has the unsupported format {name:?}"),
                "convert a copy with `qemu-img convert -O qcow2`, and name it in a copy of the configuration",
            )
        })
    }
}

impl FromStr for DiskFormat {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Ok(match &*text.to_ascii_lowercase() {
            "raw" | "iso" => Self::Raw,
            "qcow2" => Self::Qcow2,
            "vmdk" => Self::Vmdk,
            "vdi" => Self::Vdi,
            "vhd" | "vpc" => Self::Vhd,
            "vhdx" => Self::Vhdx,
            _ => return Err("use raw, qcow2, vmdk, vdi, vhd or vhdx".into()),
        })
    }
}

fn printable(text: &str) -> String {
    let shown = text.chars().take(MAX_LOSS_CHARS);
    shown
        .map(|c| if c.is_control() { ' ' } else { c })
        .collect()
}
