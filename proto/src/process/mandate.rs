//! Mandates: the right of a guest process to run a guest that a cluster assigned to it.
//!
//! A process without a mandate runs its guest as its client asks. With a mandate it runs the vCPUs
//! only while it has a valid proof, and stops them by itself when the proof expires, because the
//! daemon may be dead by then. The rules are in `godwit_control_plane::ownership::Runner`.

use rkyv::{Archive, Deserialize, Serialize};

use super::ExitReason;
use crate::cluster::{DiskOwner, LeaseProfile};
use crate::codes::CodedError;
use crate::field::{self, Optional};
use crate::id::{Epoch, GuestId, MigrationId, NodeId};

/// The right to run a guest. A later mandate, with a higher epoch, replaces one that was relinquished.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Mandate {
    /// The guest.
    pub guest: GuestId,
    /// The epoch under which the process may run it.
    pub epoch: Epoch,
    /// Whether the guest could be started elsewhere; then it may run only with a valid proof.
    pub leased: bool,
    /// How the guest comes to this process.
    pub origin: Origin,
    /// The lease on a disk that the process keeps for the guest; `None` if the guest has no disk that
    /// several nodes can access.
    pub disk: Option<DiskTerms>,
}

/// A lease on a disk, which the process acquires and keeps by itself.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct DiskTerms {
    /// The file of the lease, on a file system that several nodes can access. The file is created if it
    /// does not exist, and so is its directory, if the parent exists.
    pub file: String,
    /// The node of this process.
    pub node: NodeId,
    /// The node that handed the guest over or gave it up: its lease may be taken at once.
    pub predecessor: Option<DiskOwner>,
    /// The durations of the lease.
    pub lease: LeaseProfile,
}

/// How a guest comes to a process.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// No other node can have run the guest.
    Fresh,
    /// Another node may have run the guest, and may hold its lease on the disk. If there is such a lease,
    /// the guest runs only once this process holds it.
    FailedOver,
    /// The guest arrives by this migration.
    Moved(MigrationId),
}

/// A proof that a mandate is valid.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct Proof {
    /// The epoch of the mandate.
    pub epoch: Epoch,
    /// The end of its validity, in nanoseconds of this host's `CLOCK_BOOTTIME`, which also counts while
    /// the host sleeps.
    pub until_ns: u64,
}

/// The state of a guest process and its mandate.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct MandateStatus {
    /// The mandate; `None` if the process has none.
    pub mandate: Option<Mandate>,
    /// The state of the mandate.
    pub state: MandateState,
    /// Whether the guest ever ran under the mandate. If it did not and the mandate is over, the only
    /// copy of the guest is at its source.
    pub ran: bool,
    /// The last migration of the guest to another node, if there was one.
    pub departure: Option<Departure>,
    /// Its status as a primary or a standby.
    #[rkyv(with = Optional<{ field::name("status.standby") }>)]
    pub standby: Option<super::StandbyStatus>,
}

/// The state of a mandate.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum MandateState {
    /// The guest has not run under the mandate yet.
    Waiting,
    /// The guest runs under the mandate, or was paused by request.
    Running,
    /// The guest ran and is stopped, because the proof has expired.
    Suspended,
    /// The guest will never run under the mandate again.
    Over,
    /// The guest has ended.
    Ended(ExitReason),
}

/// A migration of a guest to another node.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Departure {
    /// The migration.
    pub migration: MigrationId,
    /// Its progress.
    pub stage: Leaving,
}

/// The progress of a migration to another node.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum Leaving {
    /// Memory is being copied.
    Copying,
    /// The source is ready to hand the guest over and waits for
    /// [`Request::OpenWindow`](super::Request::OpenWindow).
    AwaitsWindow,
    /// The source may hand the guest over at any time, or has done so: then the state is
    /// [`MandateState::Over`].
    MaySwitch,
    /// The migration has ended.
    Ended {
        /// The outcome for the guest.
        parting: Parting,
        /// The receipt as JSON.
        receipt: String,
    },
}

/// The outcome of a migration for the guest.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum Parting {
    /// The guest runs at the target.
    Moved,
    /// The source did not relinquish the guest.
    Kept(CodedError),
    /// The source relinquished the guest, but it never ran at the target: it may be revived here
    /// under a fresh epoch.
    NeverRan(CodedError),
    /// The source relinquished the guest, and the target cannot be reached.
    Unconfirmed(CodedError),
}
