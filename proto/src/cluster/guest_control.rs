//! Pausing, rebooting, renaming and protecting a VM, and changing its hardware while it runs (`docs/spec/hot-plug.md`).

use std::time::Duration;

use rkyv::{Archive, Deserialize, Serialize};

use super::GuestTemplate;
use crate::field::{self, Required};
use crate::id::{Epoch, Generation, JobId, NodeId, VolumeId};

/// What users have requested of a VM, besides its configuration.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct GuestControls {
    /// Whether its vCPUs are to stay stopped.
    pub is_paused: bool,
    /// Whether it is being shut down in order to start again.
    pub is_rebooting: bool,
    /// Whether it cannot be deleted.
    pub is_protected: bool,
    /// A change of its hardware that is not in effect yet.
    pub change: Option<Box<HardwareChange>>,
    /// The grace period of the request by which it is being stopped, if that has one.
    #[rkyv(with = Required<{ field::name("vm.stop_grace") }, 4>)]
    pub stop_grace: Option<Duration>,
    /// Whether it was released from a lost node while it should run, and has not started since.
    #[rkyv(with = Required<{ field::name("vm.failing_over") }, 4>)]
    pub awaits_failover: bool,
    /// Set while it stays off because a drain could not migrate it.
    #[rkyv(with = Required<{ field::name("vm.parked") }, 4>)]
    pub parked: Option<Parked>,
    /// Whether it has lost its last security group, and nobody has confirmed that since.
    #[rkyv(with = Required<{ field::name("vm.lost_groups") }, 4>)]
    pub has_lost_groups: bool,
    /// Its last rollback from or to machine type `pc`, on which its VM generation ID depends.
    #[rkyv(with = Required<{ field::name("vm.last_rollback") }, 4>)]
    pub last_rollback: Option<JobId>,
    /// Its standby.
    #[rkyv(with = Required<{ field::name("vm.standby") }, 4>)]
    pub standby: super::StandbyState,
    /// When it last got I/O errors from its storage, since it was started.
    #[rkyv(with = Required<{ field::name("vm.disk_errors") }, 5>)]
    pub disk_errors_at: Option<crate::id::Timestamp>,
    /// Set while its template boots a rescue system.
    #[rkyv(with = Required<{ field::name("vm.rescue") }, 5>)]
    pub rescue: Option<Box<Rescue>>,
}

/// What is undone when a rescue boot ends.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Rescue {
    /// The VM's own configuration.
    pub original: GuestTemplate,
    /// The volume with the rescue system, if it is deleted then.
    pub temporary: Option<VolumeId>,
}

/// The parameters of a rescue boot.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct RescueBoot {
    /// The volume with an ISO image.
    pub volume: VolumeId,
    /// Whether it is deleted afterwards.
    pub is_temporary: bool,
    /// The firmware.
    pub firmware: crate::api::RescueFirmware,
}

impl GuestControls {
    /// Whether the VM's process may have other hardware than its template says.
    #[must_use]
    pub fn is_changing(&self) -> bool {
        self.change
            .as_ref()
            .is_some_and(|change| change.status == ChangeStatus::Applying)
    }
}

/// A VM that a drain could not migrate stays off, with its disks in place, until the node is uncordoned.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct Parked {
    /// The drained node.
    pub node: NodeId,
    /// Whether it starts then: the drain has shut it down, and no user has stopped it since.
    pub restarts: bool,
}

/// A change of a running VM. Its template has what is added from the beginning, and what is removed until the end.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct HardwareChange {
    /// The configuration at the next start. It has no disk or NIC that the template lacks.
    pub wanted: GuestTemplate,
    /// Why it is not in effect.
    pub status: ChangeStatus,
}

/// Why a change is not in effect.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum ChangeStatus {
    /// The VM's node is applying it.
    Applying,
    /// The guest has not done its part, and may still do it.
    AwaitsGuest(String),
    /// The rest needs a restart.
    NeedsRestart,
    /// The node has failed. A device that it could not add is no longer wanted.
    Failed(String),
}

/// A command about a VM. Requires feature level 3.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum GuestControl {
    /// Stop its vCPUs.
    Pause,
    /// Let them continue.
    Resume,
    /// Shut it down, and start it again.
    Reboot,
    /// Give it this name.
    Rename(String),
    /// Set whether it cannot be deleted.
    Protect(bool),
    /// Change its hardware while it runs. The slots and the headroom of `wanted` are ignored.
    Change {
        /// The whole new configuration.
        wanted: Box<GuestTemplate>,
        /// Whether the capacity that is reserved for failover (N+1) may be used.
        use_reserve: bool,
    },
    /// Its owner has applied a change as far as it could.
    Report(HardwareReport),
    /// Its owner has found that the guest has done its part after all.
    Progress(NodeId, Epoch),
    /// Its owner has the file of an added volume, and is about to let the guest write to it. Requires feature level 4.
    UseVolume(NodeId, Epoch, VolumeId),
    /// From the leader: the drain of this node cannot migrate it, so it is [`Parked`]. Requires feature level 4.
    Park(NodeId),
    /// Change its standby. Requires feature level 4.
    Standby(Box<super::StandbyCommand>),
    /// Replace its details. Requires feature level 5.
    Describe(Box<super::GuestDetails>),
    /// Have it boot a rescue system at its next start, or with `None`, cancel that. Requires feature level 5.
    Rescue(Option<Box<RescueBoot>>),
}

/// The hardware of a VM's process after a change.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct HardwareReport {
    /// The reporting node.
    pub node: NodeId,
    /// The epoch under which it owns the VM.
    pub epoch: Epoch,
    /// The generation that it has applied.
    pub generation: Generation,
    /// The IDs of the disks and NICs that the process still has open.
    pub devices: Vec<String>,
    /// Its vCPUs.
    pub vcpus: u32,
    /// The memory that the guest has or may take.
    pub memory_bytes: u64,
    /// [`ChangeStatus::AwaitsGuest`] or [`ChangeStatus::Failed`], if the target was not reached.
    pub problem: Option<ChangeStatus>,
}

/// What a node is to do with a running VM.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct DesiredControls {
    /// Whether its vCPUs are to stay stopped.
    pub is_paused: bool,
    /// The part of a change that is possible while it runs.
    pub target: Option<HardwareTarget>,
    /// Whether the node may change the process. Otherwise it only watches whether the guest has reached `target`.
    pub is_changing: bool,
    /// Its standby, which may be on this node.
    #[rkyv(with = Required<{ field::name("desired.standby") }, 4>)]
    pub standby: Option<Box<super::Standby>>,
    /// Whether a new process exits when the guest resets, which ends a rescue boot.
    #[rkyv(with = Required<{ field::name("desired.rescue") }, 5>)]
    pub exits_on_reset: bool,
}

/// The hardware that a running VM is to have: the devices of its machine except `remove`, and this size.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct HardwareTarget {
    /// Its vCPUs.
    pub vcpus: u32,
    /// Its memory.
    pub memory_bytes: u64,
    /// The IDs of disks and NICs.
    pub remove: Vec<String>,
}
