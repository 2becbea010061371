//! The agent of a node. It compares the desired state with the guest processes on the node, and
//! decides what the daemon must do. Steps that cannot be undone are first recorded in a ledger on
//! disk, as pledges.
//!
//! ```text
//! desired state ──┐
//! ledger ─────────┼──> Agent::decide ──> actions
//! processes found ┘
//! ```
//!
//! The node's daemon keeps an [`Agent`] in memory, and rebuilds it from the ledger after a restart.
//! Guest processes do not depend on the agent: they know their deadlines and stop on their own
//! ([`ownership`](crate::ownership)).
//!
//! The agent ignores a desired state that is older than one it has seen, also across restarts
//! (CLU-10). It creates only one process for each epoch (CLU-11). It destroys a guest only if the
//! guest does not belong to this node according to a desired state that is no older than the one
//! that the guest's process was created from (CLU-12). Without a desired state it does nothing.

mod action;
mod decide;
mod facts;
#[cfg(test)]
mod handoff;
pub mod hardware;
mod host_shutdown;
mod moves;
mod peers;
mod proposals;
mod standby;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use godwit_proto::cluster::{
    DesiredState, Heartbeat, HeartbeatAnswer, LeaseAnswer, Ledger, Pledge, Role, Standby, Window,
};
use godwit_proto::id::{Epoch, GuestId, Incarnation, MigrationId, NodeId, Revision};

use crate::lease::{ClockBound, Grant, NodeLease};
use proposals::Proposals;
use standby::BrokenStreams;

pub use action::{Action, Launch};
pub use facts::{Doing, End, Found, Sending, Stage};
pub use peers::MigrationPeers;
pub use standby::primary_finding;

/// The state of a node's agent.
#[derive(Clone, Debug)]
pub struct Agent {
    node: NodeId,
    lease: NodeLease,
    /// The longest renewal so far. A change of the lease setting does not apply to the lease that the node holds.
    longest_grant: Option<Duration>,
    desired: Option<DesiredState>,
    /// The pledges that are on disk.
    ledger: BTreeMap<GuestId, Pledge>,
    /// The newest revision that was seen. Older desired states are ignored.
    seen: Revision,
    /// Epochs for which a process is pledged but not requested yet.
    due: BTreeSet<(GuestId, Epoch)>,
    /// Migrations whose target knows that the window is open.
    informed: BTreeSet<MigrationId>,
    /// Incoming migrations and standbys whose process this agent has requested, not an earlier one.
    prepared: BTreeSet<MigrationId>,
    /// Migrations that no process here serves memory for, and when to report that.
    served: BTreeMap<MigrationId, Duration>,
    /// When the first desired state was acted on.
    first_decision: Option<Duration>,
    peers: MigrationPeers,
    proposals: Proposals,
    broken_streams: BrokenStreams,
    /// Whether the host is shutting down its guests.
    shutting_down: bool,
}

/// Why a desired state is ignored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LearnError {
    /// The desired state is for another node.
    #[error("the desired state belongs to another node ({node})")]
    OtherNode {
        /// The node that it is for.
        node: NodeId,
    },
    /// The desired state is older than one that was seen.
    #[error(
        "the desired state is outdated: it has revision {found}, but revision {seen} was already seen"
    )]
    Older {
        /// The revision of the desired state.
        found: Revision,
        /// The newest revision that was seen.
        seen: Revision,
    },
}

/// A proof for a guest process that its guest may run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Proof {
    /// The guest.
    pub guest: GuestId,
    /// The epoch. The proof is valid only for the process with this epoch.
    pub epoch: Epoch,
    /// When the proof ends, by this machine's monotonic clock.
    pub until: Duration,
}

impl Agent {
    /// Creates the agent of a daemon that has just started, from the ledger on disk. The ledger is
    /// empty if there is none.
    #[must_use]
    pub fn new(node: NodeId, bound: ClockBound, ledger: &Ledger) -> Self {
        let pledges = ledger.pledges.iter();
        Self {
            node,
            lease: NodeLease::new(bound),
            longest_grant: None,
            desired: None,
            ledger: pledges.map(|pledge| (pledge.guest, *pledge)).collect(),
            seen: ledger.seen,
            due: BTreeSet::new(),
            informed: BTreeSet::new(),
            prepared: BTreeSet::new(),
            served: BTreeMap::new(),
            first_decision: None,
            peers: MigrationPeers::default(),
            proposals: Proposals::default(),
            broken_streams: BrokenStreams::default(),
            shutting_down: false,
        }
    }

    /// The last desired state that the agent accepted.
    #[must_use]
    pub const fn desired(&self) -> Option<&DesiredState> {
        self.desired.as_ref()
    }

    /// The heartbeat to send to the leader. The caller must remember when it was sent until the
    /// answer arrives.
    #[must_use]
    pub fn heartbeat(&self, sequence: u64) -> Heartbeat {
        let desired = self.desired.as_ref();
        let incarnation = desired.and_then(|desired| desired.incarnation);
        Heartbeat {
            node: self.node,
            sequence,
            incarnation: incarnation.unwrap_or(Incarnation::new(0)),
            seen: desired.map_or(Revision::new(0), |desired| desired.revision),
            extended: self.lease.extension(),
        }
    }

    /// Handles the leader's answer to a heartbeat that was sent at `asked`.
    ///
    /// # Errors
    /// The desired state in the answer is ignored. The lease may be renewed all the same.
    pub fn answered(
        &mut self,
        asked: Duration,
        answer: &HeartbeatAnswer,
    ) -> Result<(), LearnError> {
        if let LeaseAnswer::Renewed {
            incarnation,
            valid_for_ms,
        } = answer.lease
        {
            let valid_for = Duration::from_millis(valid_for_ms.into());
            let grant = Grant {
                incarnation,
                valid_for,
            };
            self.lease.renewed(asked, grant);
            self.longest_grant = self.longest_grant.max(Some(valid_for));
            let pause = self.desired.as_ref().and_then(|desired| desired.ha_pause);
            if let Some(extension) = answer.extension.filter(|it| Some(it.request) == pause) {
                self.lease.extended(asked, incarnation, extension);
            }
        }
        self.informed.extend(&answer.informed);
        match &answer.desired {
            Some(desired) => self.learn(desired),
            None => Ok(()),
        }
    }

    /// Takes over a desired state.
    ///
    /// # Errors
    /// The desired state is for another node, or older than one that was seen.
    pub fn learn(&mut self, desired: &DesiredState) -> Result<(), LearnError> {
        if desired.node != self.node {
            return Err(LearnError::OtherNode { node: desired.node });
        }
        if desired.revision < self.seen {
            return Err(LearnError::Older {
                found: desired.revision,
                seen: self.seen,
            });
        }
        self.seen = desired.revision;
        self.lease.keep_extension_for(desired.ha_pause);
        let moves = desired.guests.iter().filter_map(|guest| match &guest.role {
            Role::Owner => None,
            Role::Standby => Some(Standby::session(guest.id, guest.epoch)),
            Role::Source(moving) | Role::Target(moving) => Some(moving.migration),
        });
        let moves: BTreeSet<MigrationId> = moves.collect();
        self.informed.retain(|migration| moves.contains(migration));
        self.prepared.retain(|migration| moves.contains(migration));
        self.desired = Some(desired.clone());
        Ok(())
    }

    /// During an HA pause, renews the lease without the leader. Returns whether there are new [proofs](Self::proofs).
    pub fn renew_from_extension(&mut self, now: Duration) -> bool {
        let before = self.lease.until();
        self.lease.renew_from_extension(now);
        self.lease.until() != before
    }

    /// The proofs for this node's guest processes. The daemon passes them on after each renewal and
    /// each new desired state. A desired state proves ownership only while this node holds the same
    /// lease as when that state was made (CLU-13).
    pub fn proofs(&self) -> impl Iterator<Item = Proof> {
        let until = self.lease.until();
        let desired = self.desired.as_ref();
        let desired = desired.filter(|desired| {
            desired.incarnation == Some(self.lease.incarnation()) && until.is_some()
        });
        let guests = desired.into_iter().flat_map(|desired| &desired.guests);
        let owned = guests.filter(|guest| match &guest.role {
            Role::Owner | Role::Source(_) => true,
            Role::Target(moving) => moving.window == Window::Open,
            // Like a target, it also needs the handover, and then does not have to wait for a proof.
            Role::Standby => guest
                .controls
                .standby
                .as_ref()
                .is_some_and(|it| it.is_armed),
        });
        owned.filter_map(move |guest| {
            Some(Proof {
                guest: guest.id,
                epoch: guest.epoch,
                until: until?,
            })
        })
    }

    /// Updates what the agent knows about the other ends of migrations. Call this before each decision.
    pub fn set_peers(&mut self, peers: MigrationPeers) {
        self.peers = peers;
    }

    /// Tells the agent that this ledger is on disk.
    pub fn recorded(&mut self, ledger: &Ledger) {
        let before = std::mem::take(&mut self.ledger);
        for pledge in &ledger.pledges {
            let begun = before.get(&pledge.guest).map(|before| before.begun);
            if begun.unwrap_or_default() < pledge.begun {
                self.due.insert((pledge.guest, pledge.begun));
            }
            self.ledger.insert(pledge.guest, *pledge);
        }
    }
}
