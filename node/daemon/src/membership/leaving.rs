//! How this node leaves its cluster: it is drained, removed from the state, loses its vote, and ends.
//!
//! ```text
//! asked ──> Leaving, on disk ──> drained ──> removed ──> no vote, no lead ──> Left, on disk ──> ends
//!                 └── uncordoned meanwhile: a member as before
//! ```
//!
//! The cluster's state decides: once the node is removed there, there is no way back, and the leader
//! takes its vote (CLU-26). Before that, each step can be refused or undone without loss. A daemon that
//! was killed continues from what the state and its disk say.

use std::sync::Arc;
use std::time::{Duration, Instant};

use godwit_control_plane::plan::check_room_to_drain;
use godwit_control_plane::state::State;
use godwit_proto::cluster::{Command, NodeCommand, Scheduling};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{NodeId, OperationId};
use godwit_raft::Replica;

use crate::consensus::cluster_log::ClusterLog;
use crate::history::Archive;
use crate::host::poll::next_poll;
use crate::membership::ca_key::CaKey;
use crate::membership::record::MembershipRecord;
use crate::membership::status::Membership;
use godwit_system::random;

/// How often the progress of a step is checked.
const LOOK: Duration = Duration::from_millis(200);
/// The pause before a refused step is tried again.
const AGAIN: Duration = Duration::from_secs(2);
/// How long a removed node waits until the leader has taken its vote.
const VOTE_TIME: Duration = Duration::from_secs(30);
/// How long the API still reports that the node has left, for the client that asked it to.
const FAREWELL: Duration = Duration::from_secs(1);

/// How far this node has left, according to the cluster's state.
enum Stage {
    /// The node is schedulable, or is cordoned and still has guests.
    InUse,
    /// The node is being drained; the text says what blocks that, if anything.
    Draining(Option<String>),
    /// The node is cordoned and has no guests.
    Empty,
    Removed,
}

/// Takes this node out of its cluster, if that is asked for.
pub(crate) struct Leaving {
    pub(crate) me: NodeId,
    /// The name of this node.
    pub(crate) name: String,
    pub(crate) replica: Replica,
    pub(crate) log: Arc<ClusterLog>,
    pub(crate) membership: Arc<Membership>,
    pub(crate) key: Arc<CaKey>,
    pub(crate) archive: Arc<Archive>,
}

impl Leaving {
    /// Begins to leave the cluster. [`Leaving::run`] does the rest.
    ///
    /// # Errors
    /// The node cannot leave: it is the last host, or has volumes that no other node has.
    pub(crate) async fn leave(&self) -> Result<(), CodedError> {
        self.log.linearize().await?;
        let obstacle = self.replica.with_state(|state| self.obstacle(state));
        if let Some(error) = obstacle {
            return Err(error);
        }
        if self.membership.recorded() != MembershipRecord::Left {
            self.membership.record(MembershipRecord::Leaving)?;
            tracing::info!("this node is leaving the cluster");
        }
        Ok(())
    }

    fn stage(&self) -> Stage {
        if self.membership.was_removed() {
            return Stage::Removed;
        }
        self.replica.with_state(|state| {
            if state.former_node(self.me).is_some() {
                return Stage::Removed;
            }
            let is_empty = state.guests_on(self.me).next().is_none();
            match state.node(self.me).map(|node| &node.scheduling) {
                Some(Scheduling::Draining { operation }) => {
                    let first = state.operation(*operation).and_then(|drain| {
                        let volume = drain.volume_blockers.first().map(|one| &one.error);
                        drain.blockers.first().map(|one| &one.error).or(volume)
                    });
                    Stage::Draining(first.map(ToString::to_string))
                }
                Some(Scheduling::Cordoned { .. }) if is_empty => Stage::Empty,
                _ => Stage::InUse,
            }
        })
    }

    async fn drain(&self) -> Result<(), CodedError> {
        let drain = NodeCommand::Drain {
            node: self.me,
            operation: OperationId::from_bytes(random::id()?),
            plan: None,
            use_reserve: false,
            stopped_vms: false,
            move_replicas: false,
            stop_blocked_s: None,
        };
        self.log
            .propose_as_node(Command::Node(drain))
            .await
            .map(drop)
    }

    async fn take_out(&self) -> Result<(), CodedError> {
        if let Some(warning) = self.archive.prepare_removal(self.me).await {
            tracing::warn!("{warning}");
        }
        let remove = NodeCommand::Remove {
            node: self.me,
            force: false,
        };
        self.log
            .propose_as_node(Command::Node(remove))
            .await
            .map(drop)
    }

    /// Waits until this node neither votes nor leads.
    async fn give_up_the_vote(&self) {
        let mut role = self.replica.role();
        let is_out = role.wait_for(|role| !role.am_leader && !role.voters.contains(&self.me));
        if tokio::time::timeout(VOTE_TIME, is_out).await.is_err() {
            tracing::warn!(
                "this node has left the cluster but is still a voter: timed out waiting for the leader to demote it"
            );
        }
    }

    /// What prevents the node from leaving even when all its guests have moved.
    fn obstacle(&self, state: &State) -> Option<CodedError> {
        if state.node(self.me).is_none() {
            let text = "this node is not a member of the cluster";
            return Some(CodedError::new(ErrorCode::NotMember, text));
        }
        if state.nodes().len() == 1 {
            let text = format!("node {} is the last node in the cluster", self.name);
            return Some(
                CodedError::new(ErrorCode::WrongState, text).with_fix(
                    "to delete the cluster, stop the daemon and remove its data directory",
                ),
            );
        }
        if let Err(refusal) = state.check_host_remains(self.me, false) {
            return Some(refusal.to_coded_error());
        }
        if let Some(volume) = state.last_copies_on(self.me).next() {
            let text = format!(
                "the current data of volume {} exists only on this node",
                volume.meta.name
            );
            return Some(CodedError::new(ErrorCode::InUse, text).with_fix(
                "move it with `godwit node drain --move-replicas`, delete the volume, or stop the daemon and remove the \
                 node and its volumes with `godwit node remove --force`",
            ));
        }
        let refused = check_room_to_drain(state, self.me, false).err()?;
        let name = &self.name;
        Some(refused.with_fix(format!(
            "add a node, or force a drain of this node before it leaves with `godwit node drain {name} --force`"
        )))
    }

    /// Carries out the steps of leaving when that was asked for, and returns when this node has left.
    pub(crate) async fn run(self: Arc<Self>) {
        // Whether this daemon has started the drain, or seen it.
        let mut has_begun = false;
        loop {
            next_poll(LOOK).await;
            if self.membership.recorded() != MembershipRecord::Leaving {
                has_begun = false;
                continue;
            }
            let stepped = match self.stage() {
                Stage::InUse if has_begun => {
                    has_begun = false;
                    tracing::info!(
                        "this node is staying in the cluster: it was uncordoned while leaving"
                    );
                    self.membership.record(MembershipRecord::Member)
                }
                Stage::InUse => match self.drain().await {
                    // A worker's copy of the state lags, and would look uncordoned.
                    Ok(()) => self.log.linearize().await.inspect(|()| has_begun = true),
                    Err(error) => Err(error),
                },
                Stage::Draining(why) => {
                    has_begun = true;
                    self.membership.hold_up(why);
                    Ok(())
                }
                Stage::Empty => {
                    has_begun = true;
                    self.take_out()
                        .await
                        .inspect(|()| self.membership.note_removal())
                }
                Stage::Removed => break,
            };
            if let Err(error) = stepped {
                tracing::warn!(%error, "this node cannot leave the cluster yet; retrying");
                self.membership.hold_up(Some(error.to_string()));
                tokio::time::sleep(AGAIN).await;
            }
        }
        self.give_up_the_vote().await;
        self.key.hand_on(VOTE_TIME).await;
        let deadline = Instant::now() + VOTE_TIME;
        while let Err(error) = self.membership.record(MembershipRecord::Left) {
            tracing::error!(%error, "cannot record on disk that this node has left the cluster");
            if Instant::now() >= deadline {
                return;
            }
            tokio::time::sleep(AGAIN).await;
        }
        tracing::info!("this node has left the cluster");
        tokio::time::sleep(FAREWELL).await;
    }
}
