//! A replica of the cluster's state.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use godwit_control_plane::state::State;
use godwit_proto::cluster::{Entry, Response};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{ClusterId, NodeId, Revision};
use godwit_proto::raft::{Member, StoreIdentity};
use openraft::alias::WatchReceiverOf;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{
    ChangeMembershipError, ClientWriteError, InitializeError as LibraryInitializeError,
    LinearizableReadError, RaftError,
};
use openraft::raft::ClientWriteResponse;
use openraft::{ChangeMembers, LinearizerOption, RaftMetrics};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::config::{MAX_LAG, ReplicaConfig, Timing};
use super::error::{
    ChangeError, HandleError, InitializeError, OpenError, ProposeError, ReadError, Stopped,
};
use super::fetch_server::Served;
use super::fetching::{self, FetchError};
use super::heartbeats;
use super::incoming::Incoming;
use super::link::{self, PeerLink};
use super::log::Log;
use super::outgoing::{Network, Stored};
use super::pace::{self, paced};
use super::read_ahead;
use super::retry::{Again, Patience, RETRY_AFTER};
use super::role::Role;
use super::senders::Senders;
use super::silence::Silence;
use super::state_machine::{Engine, ReplicatedState, Shared};
use super::types::{Address, Peer, TypeConfig};
use crate::store::{Command, Store, StoreConfig, StoreError};

/// How long a membership change may take.
const CHANGE_WITHIN: Duration = Duration::from_secs(30);
/// How long a write may take before the state advances without the store.
const STALL_TIME: Duration = Duration::from_secs(1);
/// How long [`Replica::propose_patiently`] waits for a commit beyond [`Timing::deadline`].
pub const SLOW_DISK: Duration = Duration::from_secs(20);

/// A replica of the cluster's state. Clones refer to the same replica.
///
/// Needs a tokio runtime with timers enabled. The store runs on its own thread.
#[derive(Clone, Debug)]
pub struct Replica {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    node: NodeId,
    cluster: ClusterId,
    timing: Timing,
    raft: Engine,
    store: Store,
    shared: Arc<Shared>,
    incoming: Incoming,
    network: Network,
    senders: Arc<Senders>,
    role: watch::Sender<Role>,
}

/// The result of a committed proposal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Committed {
    /// The state's revision after the entry was applied.
    pub revision: Revision,
    /// The state machine's response, which may be a refusal.
    pub response: Response,
}

impl Replica {
    /// Opens a replica with the content of its store, or creates a new one.
    ///
    /// # Errors
    /// The timing is invalid, or the store cannot be opened or read.
    pub fn open(
        config: ReplicaConfig,
        link: Arc<dyn PeerLink>,
    ) -> Pin<Box<dyn Future<Output = Result<Self, OpenError>> + Send>> {
        // Boxed, or every caller's crate would compile all of openraft again.
        Box::pin(async move {
            // Refuse an invalid configuration before any file is touched.
            config.to_library()?;
            let store = open_store(&config).await?;
            Self::on(config, store, link).await
        })
    }

    /// Starts a replica on an open store.
    pub(super) async fn on(
        config: ReplicaConfig,
        store: Store,
        link: Arc<dyn PeerLink>,
    ) -> Result<Self, OpenError> {
        let library_config = config.to_library()?;
        let snapshot_bytes = config.limits.snapshot_bytes;
        let opened = Self::with_store(config, library_config, store.clone(), link).await;
        match opened {
            Ok(replica) => {
                tokio::spawn(watch(
                    replica.inner.raft.metrics(),
                    Arc::downgrade(&replica.inner),
                    snapshot_bytes,
                ));
                Ok(replica)
            }
            Err(error) => {
                store.close().await;
                Err(error)
            }
        }
    }

    async fn with_store(
        config: ReplicaConfig,
        library_config: Arc<openraft::Config>,
        store: Store,
        link: Arc<dyn PeerLink>,
    ) -> Result<Self, OpenError> {
        let machine = ReplicatedState::open(store.clone()).await?;
        let shared = machine.shared();
        let role = watch::Sender::new(Role::default());
        let incoming = Incoming::new(store.clone(), Served::new(store.clone(), shared.clone()));
        let network = Network {
            link,
            cluster: config.cluster,
            me: config.node,
            stored: Stored::default(),
            silence: Silence::new(role.subscribe(), config.timing),
            role: role.subscribe(),
        };
        let log = Log(store.clone());
        let me = Peer(config.node);
        let raft = Engine::new(me, library_config, network.clone(), log, machine).await;
        let raft = raft.map_err(|error| OpenError::Content(error.to_string()))?;
        role.send_replace(Role::of(&raft.metrics().borrow_watched()));
        tokio::spawn(heartbeats::run(
            raft.clone(),
            role.subscribe(),
            config.timing,
        ));
        let senders = Senders::new(
            raft.clone(),
            store.clone(),
            shared.clone(),
            network.clone(),
            config.first,
        );
        Ok(Self {
            inner: Arc::new(Inner {
                node: config.node,
                cluster: config.cluster,
                timing: config.timing,
                raft,
                store,
                shared,
                incoming,
                network,
                senders,
                role,
            }),
        })
    }

    /// Creates a new cluster with this node as its first voter.
    ///
    /// # Errors
    /// The node belongs to a cluster already, `me` is another node, or the replica has stopped.
    pub async fn initialize(&self, me: Member) -> Result<(), InitializeError> {
        if me.id != self.inner.node {
            return Err(InitializeError::OtherNode(me.id));
        }
        let members = BTreeMap::from([(Peer(me.id), Address(me.address))]);
        match self.inner.raft.initialize(members).await {
            Ok(()) => Ok(()),
            Err(RaftError::APIError(LibraryInitializeError::NotAllowed(_))) => {
                Err(InitializeError::Exists)
            }
            Err(RaftError::APIError(
                LibraryInitializeError::NotInMembers(_)
                | LibraryInitializeError::InvalidMembership(_),
            )) => Err(InitializeError::OtherNode(self.inner.node)),
            Err(RaftError::Fatal(fatal)) => Err(Stopped::from(fatal).into()),
        }
    }

    /// Answers a request of another replica. `from` is the peer's id as authenticated by the
    /// transport.
    ///
    /// # Errors
    /// The request is malformed, too long, for another node, in another node's name, or not allowed
    /// for this peer; or the replica has stopped.
    pub async fn handle(&self, from: NodeId, request: &[u8]) -> Result<Vec<u8>, HandleError> {
        let inner = &self.inner;
        if let Some(stopped) = inner.role.borrow().stopped.clone() {
            return Err(stopped.into());
        }
        let call = link::decode_request(request, from, inner.node, inner.cluster)?;
        let reply = match inner.senders.check(from, &call).await? {
            None => inner.incoming.answer(&inner.raft, from, call).await?,
            Some(reply) => reply,
        };
        Ok(link::encode(&reply)?)
    }

    /// Never stands for election again, but keeps following. For a node that was removed.
    pub fn retire(&self) {
        self.inner.raft.runtime_config().elect(false);
    }

    /// Why the replica has failed: an error of its store or of an internal check. `None` after an
    /// ordinary shutdown.
    #[must_use]
    pub fn fault(&self) -> Option<CodedError> {
        if let Some(failure) = self.inner.store.failure() {
            return Some(failure.to_coded_error());
        }
        let stopped = self.inner.role.borrow().stopped.clone();
        let failed = stopped.filter(|why| *why != Stopped::Shutdown)?;
        Some(CodedError::from_error(ErrorCode::Store, &failed).with_fix("restart the node"))
    }

    /// Commits and applies an entry. Concurrent proposals share messages and disk writes.
    ///
    /// # Errors
    /// This replica does not lead, reaches no majority, or has stopped. The call returns within
    /// [`Timing::deadline`].
    pub async fn propose(&self, entry: Entry) -> Result<Committed, ProposeError> {
        self.propose_within(entry, Duration::ZERO).await
    }

    /// Like [`Replica::propose`], but waits up to [`SLOW_DISK`] longer while a majority answers:
    /// the entry is then delayed by slow disks, not lost.
    ///
    /// # Errors
    /// As [`Replica::propose`].
    pub async fn propose_patiently(&self, entry: Entry) -> Result<Committed, ProposeError> {
        self.propose_within(entry, SLOW_DISK).await
    }

    async fn propose_within(
        &self,
        entry: Entry,
        overtime: Duration,
    ) -> Result<Committed, ProposeError> {
        let command = Command::new(&entry, self.with_state(State::feature_level))?;
        let deadline = Instant::now() + self.inner.timing.deadline;
        let mut patience = self.patience(deadline);
        loop {
            let write = self.inner.raft.client_write(command.clone());
            let Some(outcome) = self.while_heard(deadline, overtime, write).await else {
                return Err(ProposeError::Undecided);
            };
            let forward = match outcome {
                Ok(written) => return Ok(committed(written)),
                Err(RaftError::Fatal(fatal)) => return Err(Stopped::from(fatal).into()),
                Err(RaftError::APIError(error)) => match error {
                    ClientWriteError::ForwardToLeader(forward) => forward,
                    ClientWriteError::LogEntryDiscarded(_) => return Err(ProposeError::Undecided),
                    // A proposal changes no members and sets no precondition.
                    ClientWriteError::ChangeMembershipError(_)
                    | ClientWriteError::PreconditionFailed(_) => {
                        return Err(ProposeError::Undecided);
                    }
                },
            };
            match patience.again(&forward).await {
                Again::Yes => {}
                Again::NoQuorum => return Err(ProposeError::NoQuorum),
                Again::NotLeader(leader) => return Err(ProposeError::NotLeader { leader }),
            }
        }
    }

    /// Waits for `work` until `deadline`, or up to `overtime` longer while this replica leads and a
    /// majority answers it.
    async fn while_heard<T>(
        &self,
        deadline: Instant,
        overtime: Duration,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        let mut work = pin!(work);
        let (mut until, last) = (deadline, deadline + overtime);
        loop {
            if let Ok(done) = timeout_at(until, &mut work).await {
                return Some(done);
            }
            if until >= last || !self.hears_majority() {
                return None;
            }
            until = (until + self.inner.timing.election_max).min(last);
        }
    }

    /// Whether this replica leads and a majority has answered it recently.
    fn hears_majority(&self) -> bool {
        let role = self.role_now();
        let lately = paced(self.inner.timing.election_max) * 2;
        let now = Instant::now().into_std();
        let heard = role
            .confirmed_at
            .is_some_and(|at| now.saturating_duration_since(at) <= lately);
        // A single voter gets no answers.
        let is_alone = role.voters.len() == 1 && role.voters.contains(&self.inner.node);
        role.am_leader && (heard || is_alone)
    }

    /// Proposes several entries at once, which share messages and disk writes. They enter the log
    /// in this order, except for entries that had to be retried.
    pub async fn propose_all(&self, entries: Vec<Entry>) -> Vec<Result<Committed, ProposeError>> {
        // `join_all` polls in order, so each entry is submitted before the next one.
        join_all(entries.into_iter().map(|entry| self.propose(entry))).await
    }

    /// Waits until this replica has applied everything that was committed at the time of this call.
    /// Asks a majority whether this replica still leads, and does not rely on clocks.
    ///
    /// # Errors
    /// This replica does not lead, reaches no majority, or has stopped.
    pub async fn linearize(&self) -> Result<(), ReadError> {
        let deadline = Instant::now() + self.inner.timing.deadline;
        let option = LinearizerOption::new(Some(Duration::ZERO), true)
            .with_wait_timeout(self.inner.timing.deadline);
        let mut patience = self.patience(deadline);
        loop {
            let read = self.inner.raft.ensure_linearizable(option.clone());
            let Ok(outcome) = timeout_at(deadline, read).await else {
                return Err(ReadError::NoQuorum);
            };
            let forward = match outcome {
                Ok(_) => return Ok(()),
                Err(RaftError::Fatal(fatal)) => return Err(Stopped::from(fatal).into()),
                Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => {
                    return Err(ReadError::NoQuorum);
                }
                Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward))) => {
                    forward
                }
            };
            match patience.again(&forward).await {
                Again::Yes => {}
                Again::NoQuorum => return Err(ReadError::NoQuorum),
                Again::NotLeader(leader) => return Err(ReadError::NotLeader { leader }),
            }
        }
    }

    /// Waits until this replica has applied every entry that was in its log at the time of this call, also those that were
    /// not committed yet.
    ///
    /// # Errors
    /// They are not applied within [`Timing::deadline`], or the replica has stopped.
    pub async fn settle(&self) -> Result<(), ReadError> {
        let last = self.inner.raft.metrics().borrow_watched().last_log_index;
        let nominal = self.inner.timing.deadline / pace::factor();
        let wait = self.inner.raft.wait(Some(nominal));
        let settled = wait.applied_index_at_least(last, "the log is applied");
        settled.await.map(drop).map_err(|_| ReadError::NoQuorum)
    }

    /// Reads the applied state, which may be behind the leader's. Nothing is applied while `read`
    /// runs: it must be short and must not block.
    pub fn with_state<R>(&self, read: impl FnOnce(&State) -> R) -> R {
        self.inner.shared.with_state(read)
    }

    /// The revision of the applied state, updated after each change.
    #[must_use]
    pub fn changes(&self) -> watch::Receiver<Revision> {
        self.inner.shared.changes()
    }

    /// Fetches everything from `from` that was committed there at the time of this call. For
    /// replicas outside of the Raft group, to which the leader does not replicate. `from` must be a
    /// voter: any voter could become leader, so its word counts as much as a leader's.
    ///
    /// # Errors
    /// `from` is not a voter as far as this node can find out, cannot be reached, knows no leader,
    /// follows one that is older than this replica's vote, or sends an invalid answer.
    pub async fn catch_up(&self, from: &Member) -> Result<(), FetchError> {
        let inner = &self.inner;
        if !inner.senders.may_be_followed(from.id).await {
            return Err(FetchError::of(
                from.id,
                HandleError::NotVoter(from.id).to_string(),
            ));
        }
        let stalled = async {
            while !self.is_store_stalled() {
                sleep(STALL_TIME).await;
            }
        };
        tokio::select! {
            biased;
            () = stalled => self.read_ahead(from).await,
            result = fetching::catch_up(&inner.raft, &inner.shared, &inner.network, from) => result,
        }
    }

    pub(crate) async fn read_ahead(&self, from: &Member) -> Result<(), FetchError> {
        read_ahead::run(&self.inner.shared, &self.inner.network, from).await
    }

    /// Whether the store has failed, or a write takes long. Only [`Replica::catch_up`] then advances the state.
    #[must_use]
    pub fn is_store_stalled(&self) -> bool {
        let store = &self.inner.store;
        store.failure().is_some() || store.write_time() >= STALL_TIME
    }

    /// The voters in the last applied membership, including this node if it votes.
    #[must_use]
    pub fn committed_voters(&self) -> Vec<Member> {
        self.inner.shared.voters()
    }

    /// This replica's role in the Raft group. Do not hold a borrow of the value across other calls:
    /// the task that updates the role would block, and every later reader behind it.
    #[must_use]
    pub fn role(&self) -> watch::Receiver<Role> {
        self.inner.role.subscribe()
    }

    /// Adds nodes as learners, and updates the addresses of nodes that are members already. The
    /// leader replicates its log to them from then on.
    ///
    /// # Errors
    /// This replica does not lead, reaches no majority, or has stopped.
    pub async fn add_learners(&self, members: Vec<Member>) -> Result<(), ChangeError> {
        let role = self.role_now();
        let (mut new, mut moved) = (BTreeMap::new(), BTreeMap::new());
        for member in members {
            let known = role.members.iter().find(|known| known.id == member.id);
            match known {
                None => new.insert(Peer(member.id), Address(member.address)),
                Some(known) if known.address == member.address => None,
                Some(_) => moved.insert(Peer(member.id), Address(member.address)),
            };
        }
        if !new.is_empty() {
            self.change(ChangeMembers::AddNodes(new), true).await?;
        }
        if !moved.is_empty() {
            self.change(ChangeMembers::SetNodes(moved), true).await?;
        }
        Ok(())
    }

    /// Makes exactly these members the voters. Voters that are not among them stay members as
    /// learners.
    ///
    /// # Errors
    /// A node is not a member or lacks too much of the log, `voters` is empty, another change is in
    /// progress, or this replica does not lead, reaches no majority, or has stopped.
    pub async fn set_voters(&self, voters: BTreeSet<NodeId>) -> Result<(), ChangeError> {
        let role = self.role_now();
        if !role.am_leader {
            return Err(ChangeError::NotLeader {
                leader: role.leader,
            });
        }
        if voters.is_empty() {
            return Err(ChangeError::LastVoter);
        }
        let end = |index: Option<u64>| index.map_or(0, |index| index + 1);
        for node in voters.difference(&role.voters).copied() {
            if !role.learners.contains(&node) {
                return Err(ChangeError::NotMember(node));
            }
            let found = end(role.progress.get(&node).copied().flatten());
            let missing = end(role.last_log).saturating_sub(found);
            // A new voter may have to vote for a candidate before it learns that the candidate is a
            // voter. It must at least know the candidate as a member.
            if missing > MAX_LAG || found == 0 || found < end(role.members_since) {
                return Err(ChangeError::Lagging { node, missing });
            }
        }
        if role.voters == voters && role.becoming.is_none() {
            return Ok(());
        }
        let voters = voters.into_iter().map(Peer).collect();
        self.change(ChangeMembers::ReplaceAllVoters(voters), true)
            .await
    }

    /// Removes a node from the Raft group. Its id must never be used again.
    ///
    /// # Errors
    /// The node is the last voter or not a member; or this replica does not lead, reaches no
    /// majority, or has stopped.
    pub async fn remove(&self, node: NodeId) -> Result<(), ChangeError> {
        let role = self.role_now();
        let peers = BTreeSet::from([Peer(node)]);
        if role.voters.contains(&node) {
            if role.voters.len() == 1 {
                return Err(ChangeError::LastVoter);
            }
            return self.change(ChangeMembers::RemoveVoters(peers), false).await;
        }
        if !role.learners.contains(&node) {
            return Err(ChangeError::NotMember(node));
        }
        self.change(ChangeMembers::RemoveNodes(peers), false).await
    }

    /// Hands the lead over to another voter. Returns once another node leads.
    ///
    /// # Errors
    /// This replica does not lead, `to` is not a voter, or no other node took the lead in time.
    pub async fn transfer_leader(&self, to: NodeId) -> Result<(), ChangeError> {
        let role = self.role_now();
        if !role.am_leader {
            return Err(ChangeError::NotLeader {
                leader: role.leader,
            });
        }
        if !role.voters.contains(&to) {
            return Err(ChangeError::NotMember(to));
        }
        if to == self.inner.node {
            return Ok(());
        }
        let deadline = Instant::now() + self.inner.timing.deadline;
        // Retry: the message may be lost, or the target's disk may be slightly behind.
        while Instant::now() < deadline {
            let begun = self.inner.raft.trigger().transfer_leader(Peer(to)).await;
            begun.map_err(Stopped::from)?;
            let other_leads = self.wait_for_other_leader();
            if let Ok(outcome) =
                timeout(paced(self.inner.timing.election_max) * 2, other_leads).await
            {
                return Ok(outcome?);
            }
        }
        Err(ChangeError::Undecided)
    }

    async fn wait_for_other_leader(&self) -> Result<(), Stopped> {
        let mut metrics = self.inner.raft.metrics();
        loop {
            let role = Role::of(&metrics.borrow_and_update());
            if let Some(stopped) = role.stopped {
                return Err(stopped);
            }
            if role
                .leader
                .is_some_and(|leader| leader.id != self.inner.node)
            {
                return Ok(());
            }
            metrics.changed().await.map_err(|_| Stopped::Shutdown)?;
        }
    }

    fn role_now(&self) -> Role {
        Role::of(&self.inner.raft.metrics().borrow_watched())
    }

    /// Stops the replica and all its clones, writes pending data and closes the store.
    pub async fn shutdown(self) {
        if let Err(error) = self.inner.raft.shutdown().await {
            tracing::error!(%error, "the Raft replica did not shut down cleanly");
        }
        self.inner.store.close().await;
    }

    async fn change(
        &self,
        change: ChangeMembers<Peer, Address>,
        retain: bool,
    ) -> Result<(), ChangeError> {
        let deadline = Instant::now() + CHANGE_WITHIN;
        let mut patience = self.patience(deadline);
        loop {
            let changed = self.inner.raft.change_membership(change.clone(), retain);
            let Ok(outcome) = timeout_at(deadline, changed).await else {
                return Err(ChangeError::Undecided);
            };
            let error = match outcome {
                Ok(changed) => {
                    let _ = timeout_at(deadline, self.wait_to_tell(changed.log_id.index)).await;
                    return Ok(());
                }
                Err(RaftError::Fatal(fatal)) => return Err(Stopped::from(fatal).into()),
                Err(RaftError::APIError(error)) => error,
            };
            let forward = match error {
                ClientWriteError::ForwardToLeader(forward) => forward,
                ClientWriteError::LogEntryDiscarded(_) => return Err(ChangeError::Undecided),
                ClientWriteError::ChangeMembershipError(error) => match error {
                    ChangeMembershipError::InProgress(_) => return Err(ChangeError::InProgress),
                    ChangeMembershipError::LearnerNotFound(found) => {
                        return Err(ChangeError::NotMember(found.node_id.0));
                    }
                    ChangeMembershipError::EmptyMembership(_) => {
                        return Err(ChangeError::LastVoter);
                    }
                    // A new leader must commit an entry of its own first.
                    ChangeMembershipError::UncommittedLeaderLog(_) => {
                        sleep(RETRY_AFTER).await;
                        continue;
                    }
                    error => return Err(ChangeError::Refused(error.to_string())),
                },
                ClientWriteError::PreconditionFailed(error) => {
                    return Err(ChangeError::Refused(error.to_string()));
                }
            };
            match patience.again(&forward).await {
                Again::Yes => {}
                Again::NoQuorum => return Err(ChangeError::NoQuorum),
                Again::NotLeader(leader) => return Err(ChangeError::NotLeader { leader }),
            }
        }
    }

    /// Waits until openraft's metrics include this entry. The next membership change is checked
    /// against the metrics, which may lag behind the response to this one.
    async fn wait_to_tell(&self, index: u64) {
        let mut metrics = self.inner.raft.metrics();
        while metrics.borrow_and_update().last_log_index < Some(index) {
            if metrics.changed().await.is_err() {
                return;
            }
        }
    }

    fn patience(&self, deadline: Instant) -> Patience {
        let until = Instant::now() + paced(self.inner.timing.election_max) * 2;
        Patience {
            me: self.inner.node,
            until: until.min(deadline),
        }
    }
}

fn committed(written: ClientWriteResponse<TypeConfig>) -> Committed {
    let outcome = written.data;
    Committed {
        revision: outcome.revision,
        response: outcome
            .response
            .expect("a command is answered by the state"),
    }
}

async fn open_store(config: &ReplicaConfig) -> Result<Store, OpenError> {
    let config = StoreConfig {
        directory: config.directory.clone(),
        identity: StoreIdentity {
            cluster: config.cluster,
            node: config.node,
        },
        window_bytes: config.limits.window_bytes,
    };
    let opened = tokio::task::spawn_blocking(move || Store::open(&config)).await;
    let opened = opened.unwrap_or(Err(StoreError::Closed));
    opened.map_err(|error| OpenError::Store(Arc::new(error)))
}

/// openraft's metrics.
type Metrics = WatchReceiverOf<TypeConfig, RaftMetrics<TypeConfig>>;

/// Updates the role, and triggers a snapshot when `snapshot_bytes` of commands were applied since
/// the last one. Ends with the replica.
async fn watch(mut metrics: Metrics, replica: Weak<Inner>, snapshot_bytes: usize) {
    let mut is_running = true;
    while is_running {
        is_running = metrics.changed().await.is_ok();
        let Some(replica) = replica.upgrade() else {
            return;
        };
        let role = Role::of(&metrics.borrow_and_update());
        is_running &= role.stopped.is_none();
        replica.role.send_if_modified(|told| {
            let differs = told.differs(&role);
            *told = role;
            differs
        });
        if replica.shared.unsaved_bytes() >= snapshot_bytes {
            // This only starts the snapshot, which resets the count.
            let _ = replica.raft.trigger().snapshot().await;
        }
    }
}
