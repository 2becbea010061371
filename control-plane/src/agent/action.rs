//! The actions that an agent requests from its node's daemon.

use godwit_proto::cluster::{Command, DiskOwner, GuestMachine, LeaseProfile, Ledger, Standby};
use godwit_proto::id::{Epoch, GuestId, MigrationId};
use godwit_proto::process::StandbyRequest;

use crate::ownership::Origin;

/// An action for the daemon. Actions are idempotent.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "there are few actions at a time")]
pub enum Action {
    /// Write the whole ledger to the disk, then call [`Agent::recorded`](super::Agent::recorded).
    /// Actions that depend on the ledger are requested only after that.
    Record(Ledger),
    /// Create a guest process and boot the guest in it. Requested once.
    Start(Box<Launch>),
    /// Create a guest process that waits for the guest to arrive. Requested once.
    PrepareReceive {
        /// The migration.
        migration: MigrationId,
        /// The owner that will send the guest.
        source: DiskOwner,
        /// The process to create.
        launch: Box<Launch>,
    },
    /// Shut the guest down: first ask it to power off, then force it.
    Stop {
        /// The guest.
        guest: GuestId,
        /// The epoch of its process.
        epoch: Epoch,
    },
    /// Kill the process at once and forget how it ended: this copy of the guest is not wanted.
    Destroy {
        /// The guest.
        guest: GuestId,
        /// The epoch of the process. A process with another epoch is left alone.
        epoch: Epoch,
    },
    /// Tell the process whether it needs a proof to run.
    SetLeased {
        /// The guest.
        guest: GuestId,
        /// The epoch of its process.
        epoch: Epoch,
        /// Whether it needs one.
        leased: bool,
    },
    /// Let a copy that was given up continue under a fresh epoch, because the target never ran it.
    /// If the process is still sending the guest, cancel that first.
    Revive {
        /// The guest.
        guest: GuestId,
        /// The current epoch of the process.
        from: Epoch,
        /// The fresh epoch.
        epoch: Epoch,
    },
    /// Start to send the guest to the target.
    BeginSend {
        /// The migration.
        migration: MigrationId,
        /// The guest.
        guest: GuestId,
        /// The epoch of its process.
        epoch: Epoch,
        /// The epoch of the guest at the target.
        successor: Epoch,
        /// How to reach the target.
        token: String,
    },
    /// The window is open: the process may hand the guest over at any moment.
    AllowSwitch {
        /// The migration.
        migration: MigrationId,
        /// The guest.
        guest: GuestId,
    },
    /// Cancel the migration, unless the guest was already given up.
    CancelSend {
        /// The migration.
        migration: MigrationId,
        /// The guest.
        guest: GuestId,
    },
    /// Create the process of this standby. Requested once.
    PrepareStandby(Box<Launch>, Box<Standby>),
    /// Send a request to the process of a primary or a standby.
    Standby {
        /// The VM.
        guest: GuestId,
        /// The epoch of the process.
        epoch: Epoch,
        /// `Protect`, `Release` or `TakeOver`.
        request: Box<StandbyRequest>,
    },
    /// Send the queries about this VM's broken checkpoint stream, and pass each finding to
    /// [`Agent::record_finding`](super::Agent::record_finding).
    Arbitrate(GuestId, Box<Standby>),
    /// Propose a command to the current leader.
    Propose(Command),
}

/// The description of a guest process to create.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Launch {
    /// The guest.
    pub guest: GuestId,
    /// The name of the guest.
    pub name: String,
    /// The epoch of the process.
    pub epoch: Epoch,
    /// Whether the guest needs a proof to run.
    pub leased: bool,
    /// How the guest comes to this process, which decides what must happen before it runs.
    pub origin: Origin,
    /// The directory of the pool that holds the guest's lease on a disk, if it has one.
    pub lease_pool: Option<String>,
    /// The length and the renewal interval of that lease.
    pub lease: LeaseProfile,
    /// The guest's hardware.
    pub machine: GuestMachine,
    /// Whether the process exits when the guest resets.
    pub exits_on_reset: bool,
}
