//! A guest's checked configuration. Every [`GuestConfig`] can be built, as far as that can be told
//! without asking the host.

use std::collections::HashSet;
use std::path::PathBuf;

use godwit_proto::device::{DeviceError, DeviceList, Queues};
use godwit_proto::guest::{self as spec, GuestSpec, Kernel};
use godwit_proto::hardware::{MEMORY_BLOCK_BYTES, MEMORY_SECTION_BYTES};
use godwit_proto::id::{GuestId, VmGenerationId};
use godwit_proto::pc::PcOptions;
use xxhash_rust::xxh3::xxh3_64;

use crate::boot::{BootError, Cmdline};
use crate::cpu::{CpuError, CpuProfile};
use crate::devices::virtio::block::{BlockConfig, CacheMode, ID_BYTES};
use crate::devices::virtio::net::{MAX_QUEUE_PAIRS, NetConfig};
use crate::memory::layout::Platform;
use crate::memory::ram::{MAX_BYTES, MIN_BYTES};
use crate::memory::size::RamSize;
use crate::memory::{HugePages, MemoryError};

/// Most vCPUs of a guest.
pub(crate) const MAX_VCPUS: u32 = 64;
/// Longest name of a guest, bytes.
pub(crate) const MAX_NAME_BYTES: usize = 63;
/// The least memory of a guest with firmware, bytes.
const FIRMWARE_LEAST_BYTES: u64 = 128 << 20;
/// The command line of a kernel from a file unless the user gives another: console on the serial
/// port, reboot after a panic instead of hanging.
pub(crate) const DEFAULT_CMDLINE: &str = "console=ttyS0 panic=-1";

/// Why a configuration is refused.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The name is empty, long, or has other characters.
    #[error("invalid VM name {name:?}; use 1 to 63 letters, digits, dots, dashes or underscores")]
    Name {
        /// The requested value.
        name: String,
    },
    /// No vCPU or too many.
    #[error("invalid vCPU count {vcpus}; use 1 to {MAX_VCPUS}")]
    Vcpus {
        /// The requested value.
        vcpus: u32,
    },
    /// The memory size is not possible.
    #[error(transparent)]
    Memory(#[from] MemoryError),
    /// The CPU profile cannot be read.
    #[error(transparent)]
    Cpu(#[from] CpuError),
    /// The command line is not possible.
    #[error(transparent)]
    Cmdline(BootError),
    /// An initrd without a kernel that could use it.
    #[error("the built-in guest does not support an initrd; specify a kernel as well")]
    InitrdWithoutKernel,
    /// An initrd or a command line beside firmware.
    #[error(
        "firmware boot does not support an initrd or kernel command line: the OS on the disk provides its own"
    )]
    KernelOptionsForFirmware,
    /// The memory is too small for firmware, or would end in the middle of a MiB.
    #[error(
        "invalid memory size for firmware boot: {bytes} bytes; use a whole number of MiB, at least 128"
    )]
    FirmwareMemory {
        /// The requested value.
        bytes: u64,
    },
    /// The optional hardware is not possible.
    #[error("invalid hardware options: {0}")]
    Hardware(&'static str),
    /// Two devices have the same id.
    #[error("duplicate device ID {id:?}; device IDs must be unique")]
    DuplicateId {
        /// The id.
        id: String,
    },
    /// Two devices use the same file or interface.
    #[error("two devices use {resource:?}; it cannot be shared")]
    DuplicateResource {
        /// A path, or the name of a tap.
        resource: String,
    },
    /// A device's id is not possible.
    #[error("invalid device ID {id:?}; use 1 to {ID_BYTES} bytes of printable ASCII")]
    Id {
        /// The requested value.
        id: String,
    },
    /// The devices do not fit their PCI slots.
    #[error(transparent)]
    Devices(#[from] DeviceError),
    /// A disk has no queue or too many.
    #[error("invalid queue count {queues} for {id:?}; use 1 to {}", Queues::MAX)]
    DiskQueues {
        /// The device.
        id: String,
        /// The requested value.
        queues: u16,
    },
    /// No queue pair or too many.
    #[error("invalid queue pair count {pairs} for {id:?}; use 1 to {MAX_QUEUE_PAIRS}")]
    QueuePairs {
        /// The device.
        id: String,
        /// The requested value.
        pairs: u16,
    },
    /// The address is a multicast address or all zeros.
    #[error("the MAC address of {id:?} must be a nonzero unicast address")]
    Mac {
        /// The device.
        id: String,
    },
}

/// The kernel to boot.
#[derive(Clone, Debug)]
pub(crate) enum KernelConfig {
    /// The embedded test guest.
    BuiltIn,
    /// An image file, and perhaps its initrd.
    File {
        /// The image.
        kernel: PathBuf,
        /// The initial RAM disk.
        initrd: Option<PathBuf>,
    },
    /// What the system on this disk of the guest boots by default.
    OnDisk(PathBuf),
    /// What this firmware finds on the guest's disks.
    Firmware(PathBuf),
}

/// A checked configuration.
#[derive(Clone, Debug)]
pub(crate) struct GuestConfig {
    /// Number of vCPUs, 1 to [`MAX_VCPUS`].
    pub vcpus: u32,
    /// Bytes of memory.
    pub memory_bytes: u64,
    /// The most memory that can be added, bytes.
    pub added_memory_bytes: u64,
    /// The most vCPUs; `None` without hot plug.
    pub max_vcpus: Option<u32>,
    /// Whether the guest has a watchdog and a panic notification device.
    pub has_watchdog: bool,
    /// The machine type, and the devices that only some guests need.
    pub pc: PcOptions,
    /// The pages that back the memory.
    pub huge_pages: HugePages,
    /// Which CPU the guest sees.
    pub cpu: CpuProfile,
    /// The kernel to boot.
    pub kernel: KernelConfig,
    /// The system UUID for SMBIOS.
    pub uuid: Option<GuestId>,
    /// The VM generation ID, if a cluster has assigned one.
    pub generation_id: Option<VmGenerationId>,
    /// The machine that the kernel or the firmware needs.
    pub platform: Platform,
    /// The kernel command line; what is added to the disk's own if the kernel is on a disk.
    pub cmdline: Cmdline,
    /// The PCI devices. Each disk and NIC has a backend with its ID in `disks` or `nets`.
    pub devices: DeviceList,
    /// The disks that the guest sees.
    pub disks: Vec<BlockConfig>,
    /// The disk that keeps the variables of UEFI firmware; the guest does not see it.
    pub variables: Option<BlockConfig>,
    /// The same for the permanent state of the TPM.
    pub tpm_state: Option<BlockConfig>,
    /// The NICs.
    pub nets: Vec<NetConfig>,
}

impl GuestConfig {
    pub(crate) fn ram_size(&self) -> RamSize {
        RamSize {
            boot: self.memory_bytes,
            added: self.added_memory_bytes,
            has_video: self.platform.has_vga(self.pc),
        }
    }
}

impl TryFrom<&GuestSpec> for GuestConfig {
    type Error = ConfigError;

    fn try_from(spec: &GuestSpec) -> Result<Self, ConfigError> {
        check_name(&spec.name)?;
        if !(1..=MAX_VCPUS).contains(&spec.vcpus) {
            return Err(ConfigError::Vcpus { vcpus: spec.vcpus });
        }
        let huge_pages = huge_pages(spec.memory.huge_pages);
        check_memory(spec.memory.size_bytes, huge_pages)?;
        check_hardware(spec)?;
        let kernel = match (&spec.boot.kernel, &spec.boot.initrd) {
            (Kernel::BuiltIn, None) => KernelConfig::BuiltIn,
            (Kernel::BuiltIn, Some(_)) => return Err(ConfigError::InitrdWithoutKernel),
            (
                Kernel::Firmware(firmware) | Kernel::CloudHv(firmware) | Kernel::Bios(firmware),
                None,
            ) if spec.boot.cmdline.is_none() => {
                check_firmware(spec)?;
                KernelConfig::Firmware(firmware.into())
            }
            (Kernel::Firmware(_) | Kernel::CloudHv(_) | Kernel::Bios(_), _) => {
                return Err(ConfigError::KernelOptionsForFirmware);
            }
            (Kernel::File(kernel), None) if spec.disks.iter().any(|disk| disk.path == *kernel) => {
                KernelConfig::OnDisk(kernel.into())
            }
            (Kernel::File(kernel), initrd) => KernelConfig::File {
                kernel: kernel.into(),
                initrd: initrd.as_ref().map(PathBuf::from),
            },
        };
        let default_cmdline = match kernel {
            KernelConfig::BuiltIn | KernelConfig::OnDisk(_) | KernelConfig::Firmware(_) => "",
            KernelConfig::File { .. } => DEFAULT_CMDLINE,
        };
        let cmdline = Cmdline::new(spec.boot.cmdline.as_deref().unwrap_or(default_cmdline))
            .map_err(ConfigError::Cmdline)?;
        let devices = spec.devices()?;
        check_backends(spec)?;
        let is_seen = |one: &&spec::DiskSpec| devices.disk_or_nic(&one.id).is_some();
        let disks = spec.disks.iter().filter(is_seen).map(disk).collect();
        Ok(Self {
            vcpus: spec.vcpus,
            memory_bytes: spec.memory.size_bytes,
            added_memory_bytes: RamSize::of(spec).added,
            max_vcpus: spec.hardware.headroom.map(|headroom| headroom.max_vcpus),
            has_watchdog: spec.hardware.watchdog,
            pc: spec.hardware.pc,
            huge_pages,
            cpu: spec.cpu_profile.parse()?,
            kernel,
            uuid: spec.uuid,
            generation_id: spec.hardware.generation_id,
            platform: Platform::of(&spec.boot.kernel),
            cmdline,
            devices,
            disks,
            variables: spec.variables().map(disk),
            tpm_state: spec.tpm_state().map(disk),
            nets: spec.nets.iter().map(|n| net(&spec.name, n)).collect(),
        })
    }
}

fn check_name(name: &str) -> Result<(), ConfigError> {
    let allowed = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'-' | b'_');
    if name.is_empty() || name.len() > MAX_NAME_BYTES || !name.bytes().all(allowed) {
        return Err(ConfigError::Name {
            name: name.to_owned(),
        });
    }
    Ok(())
}

fn check_memory(bytes: u64, huge_pages: HugePages) -> Result<(), ConfigError> {
    let page_bytes = huge_pages.page_bytes();
    if !(MIN_BYTES..=MAX_BYTES).contains(&bytes) || !bytes.is_multiple_of(page_bytes) {
        return Err(MemoryError::Size { bytes, page_bytes }.into());
    }
    Ok(())
}

fn check_hardware(spec: &GuestSpec) -> Result<(), ConfigError> {
    let RamSize { boot, added, .. } = RamSize::of(spec);
    let is_reserved = spec.memory.huge_pages == spec::HugePages::Huge2M;
    let headroom = spec.hardware.headroom;
    let max_vcpus = headroom.map(|headroom| headroom.max_vcpus);
    let problem = if max_vcpus.is_some_and(|most| !(spec.vcpus..=MAX_VCPUS).contains(&most)) {
        "the maximum number of vCPUs must be between the current number and 64"
    } else if added > MAX_BYTES
        || !added.is_multiple_of(MEMORY_SECTION_BYTES)
        || added > 0 && !boot.is_multiple_of(MEMORY_BLOCK_BYTES)
    {
        "memory can be added only in multiples of 128 MiB, to a multiple of 2 MiB"
    } else if is_reserved && (added > 0 || spec.hardware.balloon) {
        "reserved huge pages allow neither a balloon nor added memory"
    } else if spec.tpm_state().is_some_and(|disk| disk.read_only) {
        "the disk tpm-state must be writable"
    } else if let Some(conflict) = spec.hardware.pc.conflict(
        matches!(spec.boot.kernel, Kernel::Firmware(_)),
        matches!(spec.boot.kernel, Kernel::Bios(_)),
        spec.boot.is_test_guest(),
    ) {
        conflict
    } else {
        return Ok(());
    };
    Err(ConfigError::Hardware(problem))
}

/// Firmware needs memory for itself.
fn check_firmware(spec: &GuestSpec) -> Result<(), ConfigError> {
    let bytes = spec.memory.size_bytes;
    if bytes < FIRMWARE_LEAST_BYTES || !bytes.is_multiple_of(1 << 20) {
        return Err(ConfigError::FirmwareMemory { bytes });
    }
    Ok(())
}

fn check_backends(spec: &GuestSpec) -> Result<(), ConfigError> {
    let mut ids = HashSet::new();
    let mut resources = HashSet::new();
    let disks = spec.disks.iter().map(|d| (&d.id, &d.path));
    for (id, resource) in disks.chain(spec.nets.iter().map(|n| (&n.id, &n.tap))) {
        if id.is_empty() || id.len() > ID_BYTES || !id.bytes().all(|b| b.is_ascii_graphic()) {
            return Err(ConfigError::Id { id: id.clone() });
        }
        if !ids.insert(id) {
            return Err(ConfigError::DuplicateId { id: id.clone() });
        }
        if !resources.insert(resource) {
            return Err(ConfigError::DuplicateResource {
                resource: resource.clone(),
            });
        }
    }
    for disk in &spec.disks {
        let queues = disk.queue_count();
        if !(1..=Queues::MAX).contains(&queues) {
            return Err(ConfigError::DiskQueues {
                id: disk.id.clone(),
                queues,
            });
        }
    }
    for net in &spec.nets {
        if !(1..=MAX_QUEUE_PAIRS).contains(&net.queue_pairs) {
            return Err(ConfigError::QueuePairs {
                id: net.id.clone(),
                pairs: net.queue_pairs,
            });
        }
        if net.mac.is_some_and(|mac| mac[0] & 1 == 1 || mac == [0; 6]) {
            return Err(ConfigError::Mac { id: net.id.clone() });
        }
    }
    Ok(())
}

fn huge_pages(asked: spec::HugePages) -> HugePages {
    match asked {
        spec::HugePages::None => HugePages::None,
        spec::HugePages::Transparent => HugePages::Transparent,
        spec::HugePages::Huge2M => HugePages::Huge2M,
    }
}

pub(crate) fn disk(disk: &spec::DiskSpec) -> BlockConfig {
    BlockConfig {
        id: disk.id.clone(),
        path: PathBuf::from(&disk.path),
        read_only: disk.read_only,
        discard: disk.discard,
        cache: if disk.direct {
            CacheMode::Direct
        } else {
            CacheMode::Host
        },
        is_leased: false,
        retries_errors: false,
        queues: disk.queue_count(),
    }
}

fn net(guest: &str, net: &spec::NetSpec) -> NetConfig {
    NetConfig {
        id: net.id.clone(),
        tap: net.tap.clone(),
        mac: Some(net.mac.unwrap_or_else(|| derived_mac(guest, &net.id))),
        queue_pairs: net.queue_pairs,
        offload: net.offload,
        mtu: None,
    }
}

/// Derives a locally administered unicast address. A guest keeps it on every host that it runs on.
fn derived_mac(guest: &str, id: &str) -> [u8; 6] {
    let hash = xxh3_64(format!("{guest}\0{id}").as_bytes()).to_le_bytes();
    [0x02, hash[0], hash[1], hash[2], hash[3], hash[4]]
}

#[cfg(test)]
mod tests {
    use super::*;
    use godwit_proto::guest::{DiskSpec, NetSpec};

    fn good() -> GuestSpec {
        GuestSpec {
            vcpus: 2,
            disks: vec![DiskSpec::new("root", "/d")],
            nets: vec![NetSpec {
                id: "net0".into(),
                tap: "tap0".into(),
                mac: None,
                queue_pairs: 1,
                offload: true,
            }],
            rng: true,
            ..GuestSpec::new("web-1", 64 << 20)
        }
    }

    fn refused(change: impl FnOnce(&mut GuestSpec)) -> String {
        let mut spec = good();
        change(&mut spec);
        GuestConfig::try_from(&spec)
            .expect_err("must be refused")
            .to_string()
    }

    #[test]
    fn a_sensible_spec_is_taken() {
        let config = GuestConfig::try_from(&good()).unwrap();
        let mac = config.nets[0].mac.unwrap();
        assert_eq!(mac[0] & 3, 2, "locally administered, unicast");
        assert_eq!(mac, derived_mac("web-1", "net0"));
        assert_ne!(mac, derived_mac("web-2", "net0"));
    }

    #[test]
    fn whatever_cannot_be_built_is_refused_by_name() {
        assert!(refused(|s| s.vcpus = 0).contains("use 1 to 64"));
        assert!(refused(|s| s.vcpus = 65).contains("vCPU count 65"));
        assert!(refused(|s| s.memory.size_bytes = 1 << 20).contains("16 MiB to 1 TiB"));
        assert!(refused(|s| s.memory.size_bytes = u64::MAX).contains("16 MiB to 1 TiB"));
        assert!(refused(|s| s.name = "a b".into()).contains("\"a b\""));
        assert!(refused(|s| s.name = String::new()).contains("letters"));
        assert!(refused(|s| s.cpu_profile = "z80".into()).contains("z80"));
        assert!(refused(|s| s.boot.cmdline = Some("a\nb".into())).contains("command line"));
        assert!(refused(|s| s.boot.initrd = Some("i".into())).contains("initrd"));
        assert!(refused(|s| s.nets[0].id = "root".into()).contains("root"));
        assert!(refused(|s| s.disks.push(s.disks[0].clone())).contains("root"));
        assert!(refused(|s| s.disks[0].id = "x".repeat(21)).contains("1 to 20"));
        assert!(refused(|s| s.disks[0].queues = Some(0)).contains("queue count 0"));
        assert!(refused(|s| s.disks[0].queues = Some(17)).contains("use 1 to 16"));
        assert!(refused(|s| s.nets[0].queue_pairs = 0).contains("queue pair count"));
        assert!(refused(|s| s.nets[0].mac = Some([1, 0, 0, 0, 0, 0])).contains("unicast"));
        let firmware = |s: &mut GuestSpec| s.boot.kernel = Kernel::Firmware("f".into());
        assert!(refused(firmware).contains("at least 128"));
        let with_cmdline = |s: &mut GuestSpec| {
            firmware(s);
            s.boot.cmdline = Some("quiet".into());
        };
        assert!(refused(with_cmdline).contains("kernel command line"));
        let numbered = |n| DiskSpec::new(format!("d{n}"), format!("/{n}"));
        let many = |s: &mut GuestSpec| s.disks = (0..31).map(numbered).collect();
        assert!(refused(many).contains("PCI slots"));
    }

    #[test]
    fn two_devices_never_share_a_file_or_a_tap() {
        assert!(refused(|s| s.disks.push(DiskSpec::new("other", "/d"))).contains("/d"));
    }
}
