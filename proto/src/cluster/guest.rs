//! Guests, as the control plane stores them.

use std::borrow::Cow;

use rkyv::{Archive, Deserialize, Serialize};

use super::{BootCpu, CpuLevel, GuestOptions, GuestTuning, Labels, Meta, Ownership, PublishedPort};
use crate::codes::CodedError;
use crate::device::{Queues, Slots};
use crate::field::{self, Required};
use crate::firmware::Firmware;
use crate::guest::{BootSpec, HugePages};
use crate::hardware::HardwareOptions;
use crate::id::{BaselineId, Generation, GuestId, NetworkId, NodeId, Timestamp, VolumeId};
use crate::record;
use crate::record::Kind;

/// A guest.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Guest {
    /// Its id.
    pub id: GuestId,
    /// Name, labels, age.
    pub meta: Meta,
    /// Its template.
    pub template: GuestTemplate,
    /// What happens when its node is lost.
    pub failover: FailoverPolicy,
    /// The generation since which the guest needs a lease, if it needs one. Its owner must have
    /// reported this generation or a later one before the guest can be taken from it: until then
    /// the owner runs the guest without a lease.
    pub leased_from: Generation,
    /// Whether the guest is meant to run.
    pub intent: RunIntent,
    /// The CPU features that the guest was promised; `None` until then.
    pub baseline: Option<BaselineId>,
    /// `None` if it is stopped, or was started below feature level 3.
    #[rkyv(with = Required<{ field::name("vm.boot_cpu") }, 3>)]
    pub boot_cpu: Option<BootCpu>,
    /// The nodes that may run it.
    pub ownership: Ownership,
    /// The last report of its owner.
    pub observed: Observed,
    /// Its options. They are not in `meta.labels`.
    pub options: GuestOptions,
    /// Its limits, start priority and pinning.
    #[rkyv(with = Required<{ field::name("vm.tuning") }, 3>)]
    pub tuning: GuestTuning,
    /// Its backup status, from its first backup on.
    #[rkyv(with = Required<{ field::name("vm.backups") }, 3>)]
    pub backups: Option<Box<super::GuestBackups>>,
    /// Whether it is paused, rebooting or protected, and its pending change.
    #[rkyv(with = Required<{ field::name("vm.controls") }, 3>)]
    pub controls: super::GuestControls,
    /// How it is stopped, backed up and logged in to.
    #[rkyv(with = Required<{ field::name("vm.preferences") }, 4>)]
    pub preferences: super::GuestPreferences,
    /// Its other settings.
    #[rkyv(with = Required<{ field::name("vm.details") }, 5>)]
    pub details: super::GuestDetails,
}
record!(Guest, Kind::Guest, version = 1; converted);

impl Guest {
    /// The labels that users and selectors see, which include the options and the preferences.
    #[must_use]
    pub fn labels(&self) -> Cow<'_, Labels> {
        self.preferences
            .with_labels(self.options.with_labels(&self.meta.labels))
    }

    /// Its place in the start order: VMs with a higher value restart first.
    #[must_use]
    pub const fn start_priority(&self) -> u8 {
        match (self.tuning.start_priority, self.failover) {
            (Some(priority), _) | (None, FailoverPolicy::Restart { priority }) => priority,
            (None, FailoverPolicy::Never) => 0,
        }
    }

    /// The published ports, including those whose label is not spelled canonically.
    pub fn published_ports(&self) -> impl Iterator<Item = PublishedPort> {
        let labels = self.meta.labels.iter();
        let spelled = labels.filter_map(|(key, value)| PublishedPort::from_label(key, value));
        self.options.ports.iter().copied().chain(spelled)
    }

    /// All of its published ports, with and without a label.
    pub fn port_mappings(&self) -> impl Iterator<Item = super::PortMapping> {
        let labeled = self.published_ports().map(Into::into);
        labeled.chain(self.details.ports.iter().copied())
    }
}

/// The configuration of a guest, independent of the node.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct GuestTemplate {
    /// Number of vCPUs.
    pub vcpus: u32,
    /// Memory in bytes.
    pub memory_bytes: u64,
    /// The host pages that back the memory.
    pub huge_pages: HugePages,
    /// The processor that the guest sees.
    pub cpu: CpuChoice,
    /// The kernel, its initial RAM disk and its command line. Paths are the same on every node that
    /// the guest may run on.
    pub boot: BootSpec,
    /// The UEFI firmware. If it is set, `boot` is ignored.
    #[rkyv(with = Required<{ field::name("vm.firmware") }, 3>)]
    pub firmware: Option<Firmware>,
    /// Its disks.
    pub volumes: Vec<VolumeAttachment>,
    /// Its network devices.
    pub networks: Vec<NetworkAttachment>,
    /// Whether the guest has a virtio entropy device.
    pub rng: bool,
    /// Labels that a node must have to run the guest.
    pub node_selector: Labels,
    /// The PCI slots of the devices. Read them with [`GuestTemplate::devices`].
    #[rkyv(with = Required<{ field::name("vm.devices") }, 3>)]
    pub slots: Slots,
    /// The queues of each disk and NIC.
    #[rkyv(with = Required<{ field::name("vm.queues") }, 3>)]
    pub queues: Queues,
    /// Whether the VM has a channel for the guest agent.
    #[rkyv(with = Required<{ field::name("vm.agent") }, 3>)]
    pub guest_agent: bool,
    /// The optional hardware.
    #[rkyv(with = Required<{ field::name("vm.hardware") }, 3>)]
    pub hardware: HardwareOptions,
}

impl GuestTemplate {
    /// Takes the node selector of `other`, in which the label of its own firmware replaces that of the other's.
    pub fn adopt_selector(&mut self, other: &Self) {
        let [own, replaced] = [&*self, other].map(|one| one.firmware.as_ref()?.node_label());
        let kept = other
            .node_selector
            .iter()
            .filter(|label| Some(*label) != replaced);
        self.node_selector = kept.chain(own).collect();
    }
}

/// The processor that a guest sees.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum CpuChoice {
    /// The features that all members have when the guest is created.
    Cluster,
    /// A named level.
    Level(CpuLevel),
    /// All features of the node on which the guest is started. It can migrate only to nodes that
    /// have all of them.
    Host,
}

/// A disk of a guest.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct VolumeAttachment {
    /// Name of the device, unique in the guest.
    pub id: String,
    /// The volume.
    pub volume: VolumeId,
    /// Whether writes are refused.
    pub read_only: bool,
}

/// A network device of a guest.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct NetworkAttachment {
    /// Name of the device, unique in the guest.
    pub id: String,
    /// The network.
    pub network: NetworkId,
    /// The MAC address. It stays the same on every node.
    pub mac: [u8; 6],
    /// What the guest may send.
    #[rkyv(with = Required<{ field::name("nic.filter") }, 3>)]
    pub filter: NicFilter,
}

/// Restrictions on what a guest sends through a NIC. NICs from before feature level 3 have none.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NicFilter {
    /// The guest can use only the NIC's own addresses.
    pub anti_spoofing: bool,
    /// The guest reaches only DHCP, DNS and ping on its host. NAT networks only.
    pub host_isolation: bool,
}

/// What happens to a guest whose node is lost.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailoverPolicy {
    /// The guest is not started elsewhere. It needs no lease, and runs on even if the control plane
    /// fails.
    Never,
    /// The guest is started on another node. Guests of higher priority are started first.
    Restart {
        /// The priority among guests; higher ones are started first.
        priority: u8,
    },
}

/// Whether a guest is meant to run.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum RunIntent {
    /// The guest is meant to run.
    Running,
    /// The guest is meant to be stopped.
    Stopped,
}

/// The last report of a guest's owner.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Observed {
    /// The state of the guest.
    pub state: ObservedState,
    /// The generation that was in effect then, or with which the owner received the guest.
    pub generation: Generation,
    /// The time of the report.
    pub at: Timestamp,
    /// Nodes on which the guest failed since it last ran, the latest last; at most
    /// [`MAX_FAILED_ON`](super::limits::MAX_FAILED_ON).
    pub failed_on: Vec<NodeId>,
    /// Why its process makes no progress.
    #[rkyv(with = Required<{ field::name("vm.stall") }, 4>)]
    pub stall: Option<Box<super::GuestStall>>,
    /// Why it was forced off, until it starts again.
    #[rkyv(with = Required<{ field::name("vm.forced") }, 4>)]
    pub forced: Option<super::Forced>,
}

/// The state of a guest, as far as known.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum ObservedState {
    /// The guest was never started, or has ended.
    Stopped,
    /// The owner was told to start the guest and has not reported back.
    Starting,
    /// The guest runs.
    Running,
    /// The vCPUs are stopped.
    Paused,
    /// The guest could not be started, or crashed.
    Failed(CodedError),
    /// The guest's node is lost.
    Unknown,
}
