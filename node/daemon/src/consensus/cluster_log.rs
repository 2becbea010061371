//! The cluster's log, as the other parts of a node use it: commits through the leader, reads of the latest state, and
//! heartbeats.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use godwit_control_plane::feature_level::requirement;
use godwit_control_plane::state::State;
use godwit_proto::cluster::{
    Applied, Command, Entry, EntryHeader, FeatureLevel, Heartbeat, HeartbeatAnswer, LeaseAnswer,
    NodeCommand, Released, Response,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{IdentityId, NodeId, RequestId};
use godwit_proto::peer::{LeaderRequest, PeerResponse};
use godwit_proto::record::{Record, RecordReader, RecordWriter};
use godwit_raft::{ProposeError, ReadError, Replica, SLOW_DISK};
use tokio::time::{Instant, timeout};

use crate::consensus::contact::Contact;
use crate::consensus::ha_reserve::RoomCheck;
use crate::consensus::leader::Leadership;
use crate::consensus::leader_client::{HEARTBEAT_TIME, LeaderClient};
use crate::consensus::log_fetch::Following;
use crate::host::clock::{boot_time, now_millis};
use crate::membership::status::Membership;
use crate::rpc::peer::{peer, wrong_answer};
use crate::threads::locked;
use godwit_system::random;

/// How long a write or a read may take to find a leader.
const ANSWER_TIME: Duration = Duration::from_secs(3);

/// Commits to the log and reads from it, on whichever node the leader is.
pub(crate) struct ClusterLog {
    me: NodeId,
    /// The actor of this node's own commands.
    actor: String,
    replica: Replica,
    leader_client: Arc<LeaderClient>,
    leadership: Arc<Leadership>,
    membership: Arc<Membership>,
    following: Arc<Following>,
    room_check: RoomCheck,
    /// Until when a majority of the voters is believed to be there.
    majority: Mutex<Option<Instant>>,
    contact: Mutex<Contact>,
}

impl ClusterLog {
    /// `name` is the name of this node.
    pub(crate) fn new(
        me: NodeId,
        name: &str,
        replica: Replica,
        leader_client: Arc<LeaderClient>,
        leadership: Arc<Leadership>,
        membership: Arc<Membership>,
        following: Arc<Following>,
    ) -> Self {
        Self {
            me,
            actor: format!("node {name}"),
            replica,
            leader_client,
            leadership,
            membership,
            following,
            room_check: RoomCheck::default(),
            majority: Mutex::default(),
            contact: Mutex::default(),
        }
    }

    /// Calls `read` with the state of this node's replica, which may be outdated.
    pub(crate) fn with_state<R>(&self, read: impl FnOnce(&State) -> R) -> R {
        self.replica.with_state(read)
    }

    /// Whether the leader has a majority, as far as this node knows without asking.
    pub(crate) fn sees_majority(&self) -> bool {
        let until = *locked(&self.majority);
        until.is_some_and(|until| Instant::now() < until)
    }

    /// Checks whether the log makes progress. `has_unlogged_fault` says that this node keeps failing to commit that of its disk.
    pub(crate) fn sample_commits(&self, has_unlogged_fault: bool) {
        let role = self.replica.role().borrow().clone();
        // Otherwise the entries may be committed, and only wait for this node's disk.
        let has_entries = role.last_log > role.applied && !self.replica.is_store_stalled();
        let position = (has_entries || has_unlogged_fault)
            .then(|| (self.with_state(State::revision), role.applied));
        self.contact()
            .note_waiting(position, boot_time(), now_millis());
    }

    /// Whether the log has committed nothing for long, although it should have.
    pub(crate) fn is_stuck(&self) -> bool {
        self.contact().stuck_since(boot_time()).is_some()
    }

    /// How recently this node's replica was confirmed.
    pub(crate) fn freshness(&self, has_quorum: bool) -> godwit_api::Freshness {
        self.contact().freshness(boot_time(), has_quorum)
    }

    /// Taken after the state's lock, never before it.
    fn contact(&self) -> MutexGuard<'_, Contact> {
        locked(&self.contact)
    }

    /// Records that a leader with a majority has renewed this node's lease, and will do so again after `renewal`.
    fn has_majority(&self, renewal: Duration) {
        self.leadership.lease_renewed();
        let until = Instant::now() + 2 * renewal + HEARTBEAT_TIME;
        *locked(&self.majority) = Some(until);
    }

    /// Commits `command` through the leader, on whichever node that is. The roles of `identity` must allow it.
    pub(crate) async fn propose(
        &self,
        command: Command,
        actor: String,
        identity: Option<IdentityId>,
        request: Option<RequestId>,
    ) -> Result<Applied, CodedError> {
        // With an id, a request that is repeated because an answer was lost is applied only once.
        let request = match request {
            Some(request) => request,
            None => RequestId::from_bytes(random::id()?),
        };
        let mut entry = new_entry(actor, command);
        entry.header.request = Some(request);
        entry.header.identity = identity;
        let committed = self.commit(entry).await;
        committed.map_err(|error| self.membership.explained(error))
    }

    /// Commits a command about this node or its guests through the leader.
    pub(crate) async fn propose_as_node(&self, command: Command) -> Result<Applied, CodedError> {
        self.propose_once(command, self.actor.clone()).await
    }

    /// The actor of this node's own commands.
    pub(crate) fn actor(&self) -> &str {
        &self.actor
    }

    /// As [`ClusterLog::propose_as_node`], with another actor.
    pub(crate) async fn propose_once(
        &self,
        command: Command,
        actor: String,
    ) -> Result<Applied, CodedError> {
        self.commit(new_entry(actor, command)).await
    }

    /// As [`Self::propose_once`], but turns to each new leader without waiting for the old one. The command must be repeatable.
    pub(crate) async fn propose_urgently(&self, command: Command) -> Result<Applied, CodedError> {
        loop {
            tokio::select! {
                () = self.leader_client.next_leader() => {}
                result = self.propose_once(command.clone(), self.actor().to_owned()) => return result,
            }
        }
    }

    async fn commit(&self, entry: Entry) -> Result<Applied, CodedError> {
        let bytes = entry
            .encode_proposal(self.with_state(State::feature_level))
            .map_err(|error| CodedError::from_error(ErrorCode::RequestInvalid, &error))?;
        let deadline = Instant::now() + ANSWER_TIME;
        let request = LeaderRequest::Propose(bytes);
        let here = || self.commit_here(entry.clone());
        let once = entry.header.request.is_none();
        let overtime = if once { Duration::ZERO } else { SLOW_DISK };
        let answer = self
            .leader_client
            .ask(&request, once, deadline, overtime, here);
        let answer = answer.await?;
        match answer {
            PeerResponse::Proposed(bytes) => read_record::<Response>(&bytes)?.into_result(),
            PeerResponse::Error(error) => Err(self.explain_unreadable(&entry.command, error)),
            _ => Err(wrong_answer()),
        }
    }

    /// A leader with an older version cannot decode a new command, so it cannot name the missing feature level.
    fn explain_unreadable(&self, command: &Command, error: CodedError) -> CodedError {
        match self.with_state(|state| requirement(state, command)) {
            Some(needed) if error.message.starts_with("malformed log entry") => {
                let text = format!(
                    "{} requires feature level {} on every node",
                    needed.feature, needed.level
                );
                CodedError::new(ErrorCode::FeatureLevel, text).with_fix(
                    "upgrade and start all nodes (`godwit doctor` lists them), then try again",
                )
            }
            _ => error,
        }
    }

    /// Commits `entry` if this node leads. Users and nodes go through [`ClusterLog::propose`].
    pub(crate) async fn commit_here(&self, entry: Entry) -> PeerResponse {
        self.commit_for(FeatureLevel::SUPPORTED, entry).await
    }

    /// As [`ClusterLog::commit_here`], for a node that supports up to the feature level `proposer`.
    pub(crate) async fn commit_for(
        &self,
        proposer: FeatureLevel,
        mut entry: Entry,
    ) -> PeerResponse {
        let _joining = match self.leadership.levels.check(&entry.command, proposer).await {
            Ok(guard) => guard,
            Err(error) => return PeerResponse::Error(error),
        };
        let _turn = match self.room_check.check(&self.replica, &entry).await {
            Ok(turn) => turn,
            Err(error) => return PeerResponse::Error(error),
        };
        // All entries get their time from the leader's clock. A node's clock could be far off, and the state's
        // time would jump.
        entry.header.now = now_millis();
        self.stand_in_for_removal(&entry).await;
        // A client's request is not given up because of a slow disk. A node's report is soon repeated.
        let committed = match entry.header.request {
            Some(_) => self.replica.propose_patiently(entry).await,
            None => self.replica.propose(entry).await,
        };
        match committed {
            Ok(committed) => sequence(&committed.response)
                .map_or_else(PeerResponse::Error, PeerResponse::Proposed),
            Err(ProposeError::NotLeader { leader }) => {
                PeerResponse::NotLeader(leader.as_ref().map(peer))
            }
            Err(error @ ProposeError::Entry(_)) => {
                PeerResponse::Error(CodedError::from_error(ErrorCode::RequestInvalid, &error))
            }
            Err(error @ (ProposeError::NoQuorum | ProposeError::Undecided)) => {
                PeerResponse::Error(no_quorum(&error))
            }
            Err(error) => PeerResponse::Error(
                CodedError::from_error(ErrorCode::NoQuorum, &error).with_fix(
                    "check the daemon log on the leader; try again after a new leader is elected",
                ),
            ),
        }
    }

    /// Checks that this node's replica works.
    ///
    /// # Errors
    /// Its store has failed.
    pub(crate) fn sound(&self) -> Result<(), CodedError> {
        self.replica.fault().map_or(Ok(()), Err)
    }

    /// Waits until this node has applied all entries that were committed when this was called.
    pub(crate) async fn linearize(&self) -> Result<(), CodedError> {
        self.sound()?;
        let deadline = Instant::now() + ANSWER_TIME;
        let here = || self.read_revision();
        let request = LeaderRequest::ReadRevision;
        let answer = self
            .leader_client
            .ask(&request, false, deadline, Duration::ZERO, here);
        let answer = answer.await?;
        let wanted = match answer {
            PeerResponse::Revision(revision) => revision,
            PeerResponse::Error(error) => return Err(self.membership.explained(error)),
            _ => return Err(wrong_answer()),
        };
        let mut changes = self.replica.changes();
        if *changes.borrow() < wanted {
            self.following.fetch_now();
        }
        let caught_up = changes.wait_for(|revision| *revision >= wanted);
        match timeout(deadline - Instant::now(), caught_up).await {
            Ok(Ok(_)) => {
                self.contact().confirm(boot_time(), now_millis());
                Ok(())
            }
            Ok(Err(_)) => Err(CodedError::new(
                ErrorCode::NoQuorum,
                "the daemon on this node is shutting down",
            )),
            Err(_) => {
                let text = format!("this node's replica has not reached revision {wanted} yet");
                Err(CodedError::new(ErrorCode::NoQuorum, text).with_fix("try again"))
            }
        }
    }

    pub(crate) async fn read_revision(&self) -> PeerResponse {
        match self.replica.linearize().await {
            Ok(()) => PeerResponse::Revision(self.replica.with_state(State::revision)),
            Err(ReadError::NotLeader { leader }) => {
                PeerResponse::NotLeader(leader.as_ref().map(peer))
            }
            Err(error) => PeerResponse::Error(no_quorum(&error)),
        }
    }

    /// Sends a heartbeat to the leader.
    pub(crate) async fn heartbeat(
        &self,
        heartbeat: &Heartbeat,
    ) -> Result<HeartbeatAnswer, CodedError> {
        let request = LeaderRequest::Heartbeat(sequence(heartbeat)?);
        let here = || async { self.answer_heartbeat(heartbeat) };
        let answer = loop {
            tokio::select! {
                () = self.leader_client.next_leader() => {}
                answer = self.leader_client.heartbeat(&request, here) => break answer?,
            }
        };
        let answer: HeartbeatAnswer = match answer {
            PeerResponse::Heartbeat(bytes) => read_record(&bytes)?,
            PeerResponse::Error(error) => return Err(error),
            _ => return Err(wrong_answer()),
        };
        if matches!(answer.lease, LeaseAnswer::Renewed { .. }) {
            self.has_majority(Duration::from_millis(answer.renew_ms.into()));
            // A replica that knows no leader gets no new entries, although its lease is renewed.
            if self.replica.role().borrow().leader.is_some() {
                self.contact().confirm(boot_time(), now_millis());
            }
            self.contact().learn(&answer.silent);
        }
        Ok(answer)
    }

    pub(crate) fn answer_heartbeat(&self, heartbeat: &Heartbeat) -> PeerResponse {
        match self.leadership.heard(heartbeat) {
            Some(mut answer) => {
                answer.silent = self.silent_nodes(heartbeat.node);
                sequence(&*answer.at_level(self.with_state(State::feature_level)))
                    .map_or_else(PeerResponse::Error, PeerResponse::Heartbeat)
            }
            None => {
                let role = self.replica.role();
                let leader = role.borrow().leader.as_ref().map(peer);
                PeerResponse::NotLeader(leader.filter(|leader| leader.id != self.me))
            }
        }
    }

    /// Records a heartbeat on the leader, and returns the nodes that have stopped sending theirs.
    fn silent_nodes(&self, from: NodeId) -> Vec<(NodeId, godwit_proto::id::Timestamp)> {
        let term = self.replica.role().borrow().term;
        self.with_state(|state| {
            let holders = state.nodes().filter(|node| state.holds_lease(node.id));
            let leases = holders.filter_map(|node| {
                let interval_ms = state.lease(node.id)?.profile.renew_ms;
                Some((node.id, Duration::from_millis(interval_ms.into())))
            });
            let now = (boot_time(), now_millis());
            self.contact().heard(term, from, now, leases)
        })
    }

    /// Makes a machine that is removed before it has joined a member for a moment: all builds refuse former members.
    /// Failures show when the machine is removed.
    async fn stand_in_for_removal(&self, entry: &Entry) {
        let Command::Node(NodeCommand::Remove { node, .. }) = entry.command else {
            return;
        };
        if let Some(command) = self.replica.with_state(|state| state.stand_in(node)) {
            let header = EntryHeader {
                now: now_millis(),
                request: None,
                ..entry.header.clone()
            };
            let _ = self.replica.propose(Entry { header, command }).await;
        }
    }

    /// Waits until this node's replica shows a state that `is_known` accepts, for at most `within`.
    pub(crate) async fn learn(&self, within: Duration, is_known: impl Fn(&State) -> bool) {
        let mut changes = self.replica.changes();
        self.following.fetch_now();
        let learned =
            async { while !self.with_state(&is_known) && changes.changed().await.is_ok() {} };
        let _ = timeout(within, learned).await;
    }
}

fn sequence(record: &impl Record) -> Result<Vec<u8>, CodedError> {
    let mut writer = RecordWriter::new();
    let written = writer.push(record).and_then(|()| writer.finish());
    written.map_err(|error| CodedError::from_error(ErrorCode::Other, &error))
}

/// Decodes the single record that a peer has sent.
pub(crate) fn read_record<T: Record>(bytes: &[u8]) -> Result<T, CodedError> {
    let record = RecordReader::new(bytes).and_then(|mut reader| reader.one());
    record.map_err(|error| CodedError::from_error(ErrorCode::PeerProtocol, &error))
}

/// An entry with the current time, and without an idempotency key or an identity.
pub(crate) fn new_entry(actor: String, command: Command) -> Entry {
    let header = EntryHeader {
        now: now_millis(),
        actor,
        request: None,
        identity: None,
    };
    Entry { header, command }
}

fn no_quorum(error: &dyn std::error::Error) -> CodedError {
    CodedError::from_error(ErrorCode::NoQuorum, error)
        .with_fix("start the voters, or check their disks and the network between them")
}
