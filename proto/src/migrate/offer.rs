//! The offer of the source.

use rkyv::{Archive, Deserialize, Serialize};

use crate::cluster::ArchCapabilities;
use crate::device::Device;
use crate::field::{self, Optional};
use crate::id::{Epoch, GuestId, MigrationId};
use crate::state::vcpu::CpuidEntry;

/// The offer of a guest: everything that the target needs to build it or to refuse it.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Offer {
    /// The id of this migration.
    pub migration: MigrationId,
    /// The VM.
    pub guest: GuestId,
    /// Display name of the guest.
    pub name: String,
    /// The epoch under which the source owns the guest; the target will own the next.
    pub epoch: Epoch,
    /// A [`GuestSpec`](crate::guest::GuestSpec) record.
    pub spec: Vec<u8>,
    /// A [`MemoryLayout`](crate::state::memory::MemoryLayout) record.
    pub layout: Vec<u8>,
    /// The number of 4 KiB pages in that layout.
    pub pages: u64,
    /// The CPUID entries that the guest sees.
    pub cpuid: Vec<CpuidEntry>,
    /// The guest's devices, in the order of their slots.
    pub devices: Vec<OfferedDevice>,
    /// The mode of the migration.
    pub mode: Mode,
    /// Whether source and target compare memory at the switch.
    pub digests: DigestMode,
    /// Bulk streams that the source will use, 1 to [`MAX_STREAMS`](super::MAX_STREAMS).
    pub streams: u16,
    /// The migration by which the guest came to the source, if its former host may have retained the
    /// memory as it was then.
    pub retained: Option<Retained>,
    /// How long the target waits for the source to redial a cut link after the handover, in milliseconds, unless the
    /// target has its own setting.
    pub recovery_window_ms: u64,
    /// In [`Mode::Local`], the socket of the process that runs the guest, which hands over its
    /// memory ([`Request::HandOver`](crate::process::Request::HandOver)).
    pub local: Option<String>,
    /// The frequency of the guest's TSC in kHz; 0 if it is unknown. Older versions do not report it.
    #[rkyv(with = Optional<{ field::name("offer.tsc_khz") }>)]
    pub tsc_khz: u32,
    /// The value that the guest reads, if any. Older versions do not report it.
    #[rkyv(with = Optional<{ field::name("offer.arch_caps") }>)]
    pub arch_capabilities: Option<ArchCapabilities>,
    /// See [`Terms::urgent`](super::Terms::urgent). Older versions ignore it.
    #[rkyv(with = Optional<{ field::name("offer.urgent") }>)]
    pub urgent: bool,
}

/// How the guest came to the source. The target may be its former host and still have its memory.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retained {
    /// The migration.
    pub migration: MigrationId,
    /// The seed of the digests that the source has kept since then; both sides use it again.
    pub digest_seed: u64,
}

/// A device of the guest.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct OfferedDevice {
    /// Its PCI slot.
    pub slot: u8,
    /// Its virtio device type (virtio 1.2, section 5).
    pub device_type: u32,
    /// Its id from the spec.
    pub id: String,
}

impl From<&Device> for OfferedDevice {
    fn from(device: &Device) -> Self {
        Self {
            slot: device.slot,
            device_type: device.kind.virtio_type(),
            id: device.id.clone(),
        }
    }
}

keywords! {
    /// The migration mode.
    pub enum Mode {
        /// Copy all memory first, then hand the VM over.
        PreCopy = "pre-copy",
        /// Hand the VM over first, then copy its memory.
        PostCopy = "post-copy",
        /// Start with pre-copy, and switch to post-copy if it cannot converge.
        Hybrid = "hybrid",
        /// Migrate within one host: the memory file is handed over, and no pages are copied.
        Local = "local",
    }
}

/// Whether source and target compare memory at the switch.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum DigestMode {
    /// Memory is not compared; each batch of pages still has its own checksum.
    Off,
    /// Every page that the target has at the switch is compared.
    Switch,
}
