//! Messages between a node and the leader, and the ledger that each node keeps on its own disk.
//!
//! ```text
//!  node                                       leader
//!   | Heartbeat: the lease to renew, ---------> |
//!   |   the newest desired state it has         |
//!   | <------- HeartbeatAnswer: renewed or not, |
//!   |   the desired state if it is a newer one  |
//! ```

use rkyv::{Archive, Deserialize, Serialize};

use super::{
    ArchCapabilities, CpuFeatures, CpuLevel, LeaseProfile, NicFilter, ObservedState,
    ResourceLimits, RunIntent, Window,
};
use crate::device::{Queues, Slots};
use crate::field::{self, Optional, Required};
use crate::firmware::Firmware;
use crate::guest::{BootSpec, HugePages};
use crate::hardware::HardwareOptions;
use crate::id::{Epoch, Generation, GuestId, Incarnation, MigrationId, NodeId, Revision, VolumeId};
use crate::record;
use crate::record::Kind;

/// A node's message to the leader: sent at intervals, and as soon as the node has a newer desired
/// state.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct Heartbeat {
    /// The node.
    pub node: NodeId,
    /// Counts the node's heartbeats. It tells the node which one an answer belongs to, and so when
    /// it was sent.
    pub sequence: u64,
    /// The lease to renew; 0 if the node knows of none.
    pub incarnation: Incarnation,
    /// The revision of the desired state that the node follows; 0 if it has none.
    pub seen: Revision,
    /// The [HA pause](super::HaPause::request) for which the node has an extended lease.
    #[rkyv(with = Optional<{ field::name("beat.extended") }>)]
    pub extended: Option<Revision>,
}
record!(Heartbeat, Kind::Heartbeat, version = 1);

/// The leader's answer to a heartbeat.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct HeartbeatAnswer {
    /// The sequence number of the heartbeat.
    pub sequence: u64,
    /// Whether the lease was renewed.
    pub lease: LeaseAnswer,
    /// The time until the next heartbeat, in milliseconds.
    pub renew_ms: u32,
    /// The desired state of the node, if it is newer than the one that the node has.
    pub desired: Option<DesiredState>,
    /// Migrations away from the node whose window is open and whose target knows that: the target
    /// is ready to run the guest as soon as it is handed over.
    pub informed: Vec<MigrationId>,
    /// The extension of a renewed lease, during an HA pause.
    #[rkyv(with = Optional<{ field::name("answer.extension") }>)]
    pub extension: Option<super::LeaseExtension>,
    /// The nodes that hold a lease but have stopped sending heartbeats, with the time of their last one. Only for display.
    #[rkyv(with = Optional<{ field::name("answer.silent") }>)]
    pub silent: Vec<(NodeId, crate::id::Timestamp)>,
}
record!(HeartbeatAnswer, Kind::HeartbeatAnswer, version = 1; converted);

/// The answer to a request to renew a lease.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseAnswer {
    /// The lease is renewed.
    Renewed {
        /// The lease.
        incarnation: Incarnation,
        /// The validity in milliseconds, from the sending of the heartbeat. The node deducts its
        /// allowance for clock drift.
        valid_for_ms: u32,
    },
    /// The node does not hold that lease. The desired state says whether it holds another one.
    NotHeld,
    /// The leader has not heard from a quorum for too long: it may have been replaced.
    Unconfirmed,
    /// The node is not a member of the cluster.
    NotMember,
}

/// The desired state of one node, at a revision.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct DesiredState {
    /// The node.
    pub node: NodeId,
    /// The revision of the cluster's state that it was made from. A node refuses a desired state
    /// that is older than the one it has.
    pub revision: Revision,
    /// The lease that the node holds at this revision. Only this lease proves that the node owns
    /// the guests below.
    pub incarnation: Option<Incarnation>,
    /// How long leases last, including those on disks.
    pub lease: LeaseProfile,
    /// The node's guests, and those that migrate to it, by id. A VM that migrates in place is listed for both roles.
    pub guests: Vec<DesiredGuest>,
    /// Migrations away from the node whose guests may still need memory from it, as far as the
    /// leader knows. The node reports when they need none.
    pub serves: Vec<MigrationId>,
    /// The volumes with a replica on the node. They are sent here because the node's copy of the log may lag or fail.
    #[rkyv(with = Required<{ field::name("desired.volumes") }, 3>)]
    pub volumes: Vec<super::DesiredVolume>,
    /// The only [HA pause](super::HaPause::request) for which the node may use an extended lease.
    #[rkyv(with = Optional<{ field::name("desired.pause") }>)]
    pub ha_pause: Option<Revision>,
}

/// A guest that a node owns or will receive.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct DesiredGuest {
    /// The guest.
    pub id: GuestId,
    /// Its name.
    pub name: String,
    /// The generation of its desired state.
    pub generation: Generation,
    /// The epoch under which the node owns it, or will own it.
    pub epoch: Epoch,
    /// The epoch of a stopped copy that may continue under `epoch`, see
    /// [`Ownership::revives`](super::Ownership::revives).
    pub revives: Option<Epoch>,
    /// The role of the node.
    pub role: Role,
    /// Whether the guest is meant to run.
    pub intent: RunIntent,
    /// Whether the guest could be started elsewhere, and so may run only while a lease is valid.
    pub leased: bool,
    /// The directory of the shared pool that holds the guest's disk lease; `None` if the guest has no
    /// disk in a shared pool. The node takes the disk lease before it starts the guest, even if the
    /// guest needs no lease to run: a previous owner may still run it under that lease.
    pub lease_pool: Option<String>,
    /// The state of the guest that was last committed.
    pub observed: ObservedState,
    /// The last generation that was committed as being in effect.
    pub observed_generation: Generation,
    /// Its hardware and the kernel that it boots.
    pub machine: GuestMachine,
    /// Its share of the node.
    #[rkyv(with = Required<{ field::name("desired.limits") }, 3>)]
    pub limits: ResourceLimits,
    /// The highest epoch above `epoch` that was reserved for a migration that was aborted. After an in-place migration, the
    /// node may have a process for it.
    #[rkyv(with = Optional<{ field::name("desired.aborted") }>)]
    pub aborted: Option<Epoch>,
    /// Whether it is paused, and how its hardware changes.
    #[rkyv(with = Required<{ field::name("desired.controls") }, 3>)]
    pub controls: super::DesiredControls,
}

/// The role of a node for a guest.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum Role {
    /// The node owns the guest.
    Owner,
    /// The node owns the guest and migrates it away.
    Source(Move),
    /// The node receives the guest.
    Target(Move),
    /// The node has the VM's standby.
    Standby,
}

/// A migration, as seen from one of its ends.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Move {
    /// The migration.
    pub migration: MigrationId,
    /// The node at the other end.
    pub peer: NodeId,
    /// The epoch of that node.
    pub peer_epoch: Epoch,
    /// Whether the guest may be handed over yet.
    pub window: Window,
    /// The token with which the source reaches the guest process at the target, once that exists.
    pub token: Option<String>,
}

/// The machine of a guest: its template, with all references resolved.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct GuestMachine {
    /// Number of vCPUs.
    pub vcpus: u32,
    /// Memory in bytes.
    pub memory_bytes: u64,
    /// The host pages that back the memory.
    pub huge_pages: HugePages,
    /// The processor that the guest sees.
    pub cpu: MachineCpu,
    /// The kernel, its initial RAM disk and its command line.
    pub boot: BootSpec,
    /// The UEFI firmware. If it is set, `boot` is ignored.
    #[rkyv(with = Required<{ field::name("machine.firmware") }, 3>)]
    pub firmware: Option<Firmware>,
    /// Its disks.
    pub disks: Vec<MachineDisk>,
    /// Its network devices.
    pub nets: Vec<MachineNet>,
    /// Whether the guest has a virtio entropy device.
    pub rng: bool,
    /// The template's PCI slots. The node assigns those of the devices that it adds.
    #[rkyv(with = Required<{ field::name("machine.devices") }, 3>)]
    pub slots: Slots,
    /// The queues of each disk and NIC.
    #[rkyv(with = Required<{ field::name("machine.queues") }, 3>)]
    pub queues: Queues,
    /// Whether the VM has a channel for the guest agent.
    #[rkyv(with = Required<{ field::name("machine.agent") }, 3>)]
    pub guest_agent: bool,
    /// The optional hardware.
    #[rkyv(with = Required<{ field::name("machine.hardware") }, 3>)]
    pub hardware: HardwareOptions,
}

/// The processor that a guest sees.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum MachineCpu {
    /// All features of the node's processor.
    Host,
    /// A named level.
    Level(CpuLevel),
    /// The features that the guest was promised.
    Features(
        CpuFeatures,
        #[rkyv(with = Required<{ field::name("cpu.arch_caps") }, 3>)] Option<ArchCapabilities>,
    ),
}

/// A disk of a guest.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct MachineDisk {
    /// Name of the device, unique in the guest.
    pub id: String,
    /// The volume.
    pub volume: VolumeId,
    /// The directory of its pool on this node; the file is named after the volume.
    pub pool: String,
    /// Whether other nodes share the file.
    pub shared: bool,
    /// Its size in bytes.
    pub size_bytes: u64,
    /// Whether writes are refused.
    pub read_only: bool,
}

/// A network device of a guest.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct MachineNet {
    /// Name of the device, unique in the guest.
    pub id: String,
    /// The bridge on this node.
    pub bridge: String,
    /// The MAC address.
    pub mac: [u8; 6],
    /// What the guest may send.
    #[rkyv(with = Required<{ field::name("tap.filter") }, 3>)]
    pub filter: NicFilter,
    /// The network's [subnet](super::Network::subnet).
    #[rkyv(with = Required<{ field::name("tap.subnet") }, 3>)]
    pub subnet: Option<String>,
    /// The network's [VLAN](super::Network::vlan).
    #[rkyv(with = Required<{ field::name("tap.vlan") }, 3>)]
    pub vlan: Option<u16>,
}

/// The ledger that a node keeps on its own disk: promises that it must keep even if its processes
/// or the node itself restart.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct Ledger {
    /// The revision of the desired state on which the promises are based. The node refuses an older
    /// desired state.
    pub seen: Revision,
    /// One pledge for each guest that the node has or recently had, ordered by guest.
    pub pledges: Vec<Pledge>,
}
record!(Ledger, Kind::Ledger, version = 1);

/// A node's promises about a guest.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pledge {
    /// The guest.
    pub guest: GuestId,
    /// The highest epoch for which the node started a process or was about to. It starts at most
    /// one process per epoch.
    pub begun: Epoch,
    /// The node starts no process for this epoch or an earlier one.
    pub spent: Epoch,
}
