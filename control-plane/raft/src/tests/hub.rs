//! Replicas in one process, connected by a network that can be cut.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use godwit_control_plane::workload::{Size, Workload};
use godwit_proto::cluster::{Command, Entry, EntryHeader, NodeCommand, ResourceCommand, Response};
use godwit_proto::id::{ClusterId, NetworkId, NodeId, RequestId, Timestamp};
use godwit_proto::raft::{Member, RaftCall, RaftReply, RaftRequest, Vote};
use godwit_proto::record::Record;
use tempfile::TempDir;
use tokio::time::{Instant, sleep, timeout};

use crate::{
    BoxFuture, ChangeError, Committed, HandleError, Limits, LinkError, PeerLink, ProposeError,
    Replica, ReplicaConfig, Role, Timing,
};

pub(super) const CLUSTER: ClusterId = ClusterId::from_bytes([0xc1; 16]);
/// Longer than any step takes, even on a busy machine.
pub(super) const LONG: Duration = Duration::from_secs(30);
pub(super) const EMPTY: Size = Size {
    nodes: 0,
    guests: 0,
    services: 0,
};
/// With the default timing, a stall of 280 ms causes an election. Most tests rely on their leader.
const RELAXED: Timing = Timing {
    heartbeat: Duration::from_millis(80),
    election_min: Duration::from_millis(500),
    election_max: Duration::from_millis(900),
    deadline: Duration::from_secs(5),
};

pub(super) fn node(number: u8) -> NodeId {
    NodeId::from_bytes([number; 16])
}

pub(super) fn member(number: u8) -> Member {
    Member {
        id: node(number),
        address: format!("node-{number}"),
    }
}

pub(super) fn vote(term: u64, number: u8, committed: bool) -> Vote {
    Vote {
        term,
        node: node(number),
        committed,
    }
}

/// The number of the leader that this replica knows.
pub(super) fn leader_of(replica: &Replica) -> u8 {
    let leader = replica.role().borrow().leader.clone();
    leader.unwrap().id.as_bytes()[0]
}

/// Of the replicas 1 to 3.
pub(super) fn others(number: u8) -> Vec<u8> {
    [1, 2, 3].into_iter().filter(|n| *n != number).collect()
}

/// An entry that creates the network with this number.
pub(super) fn entry(number: u64) -> Entry {
    let mut id = [0; 16];
    id[..8].copy_from_slice(&number.to_le_bytes());
    Entry {
        header: EntryHeader {
            now: Timestamp::from_millis(number),
            actor: "test".into(),
            request: Some(RequestId::from_bytes(id)),
            identity: None,
        },
        command: Command::Resource(ResourceCommand::CreateNetwork {
            id: NetworkId::from_bytes(id),
            name: format!("net-{number}"),
            bridge: format!("br{number}"),
            subnet: None,
            vlan: None,
            nat: godwit_proto::cluster::NatOptions::default(),
        }),
    }
}

#[derive(Default)]
struct Wires {
    replicas: Mutex<BTreeMap<NodeId, Replica>>,
    /// Cut links, as (sender, receiver).
    cut: Mutex<BTreeSet<(NodeId, NodeId)>>,
    /// How many of a thousand messages are lost.
    lost_per_mille: AtomicU64,
    delay_millis: AtomicU64,
    random: AtomicU64,
    /// The number of messages sent.
    sent: AtomicU64,
}

/// Replicas with their stores, and the network between them.
pub(super) struct Hub {
    directory: TempDir,
    wires: Arc<Wires>,
    timing: Timing,
    pub(super) limits: Limits,
}

struct Link {
    wires: Arc<Wires>,
    me: NodeId,
}

impl Wires {
    fn is_cut(&self, from: NodeId, to: NodeId) -> bool {
        self.cut.lock().unwrap().contains(&(from, to))
    }

    fn is_lost(&self) -> bool {
        let seed = self
            .random
            .fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::Relaxed);
        let mixed = (seed ^ (seed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        (mixed >> 33) % 1000 < self.lost_per_mille.load(Ordering::Relaxed)
    }

    fn delay(&self) -> Duration {
        Duration::from_millis(self.delay_millis.load(Ordering::Relaxed))
    }
}

impl PeerLink for Link {
    fn call(
        &self,
        to: &Member,
        request: Vec<u8>,
        within: Duration,
    ) -> BoxFuture<'static, Result<Vec<u8>, LinkError>> {
        let (wires, from, to) = (Arc::clone(&self.wires), self.me, to.id);
        wires.sent.fetch_add(1, Ordering::Relaxed);
        let exchange = async move {
            sleep(wires.delay()).await;
            if wires.is_cut(from, to) || wires.is_lost() {
                std::future::pending::<()>().await;
            }
            let replica = wires.replicas.lock().unwrap().get(&to).cloned();
            let Some(replica) = replica else {
                return Err(LinkError::Unreachable("it is down".into()));
            };
            // The receiver finishes the request even if the sender stops waiting.
            let answer = tokio::spawn(async move { replica.handle(from, &request).await });
            let answer = answer.await.unwrap();
            if wires.is_cut(to, from) || wires.is_lost() {
                std::future::pending::<()>().await;
            }
            answer.map_err(|error| LinkError::Refused(error.to_string()))
        };
        Box::pin(async move {
            let answer = timeout(within, exchange).await;
            answer.unwrap_or(Err(LinkError::TimedOut(within)))
        })
    }
}

impl Hub {
    pub(super) fn new() -> Self {
        Self {
            directory: TempDir::new().unwrap(),
            wires: Arc::default(),
            timing: RELAXED,
            limits: Limits::default(),
        }
    }

    /// A cluster with replica 1 as the only voter.
    pub(super) async fn of_one() -> Self {
        let hub = Self::new();
        hub.begin().await;
        hub
    }

    /// Three voters; the first one created the cluster.
    pub(super) async fn of_three() -> Self {
        Self::of_three_with(RELAXED).await
    }

    pub(super) async fn of_three_with(timing: Timing) -> Self {
        let mut hub = Self::new();
        hub.timing = timing;
        hub.begin().await;
        hub.join(2).await;
        hub.join(3).await;
        hub.set_voters(&[1, 2, 3]).await;
        hub
    }

    /// One voter with 400 networks. Its log holds only the last of them; a snapshot covers at least
    /// 300.
    pub(super) async fn with_a_short_log() -> Self {
        let mut hub = Self::new();
        hub.limits.snapshot_entries = 50;
        hub.limits.kept_entries = 5;
        hub.begin().await;
        for number in 0..400 {
            hub.propose(number).await;
        }
        role_where(&hub.leader().await, |role| role.snapshot > Some(300)).await;
        hub
    }

    /// Creates the cluster with replica 1 as the only voter.
    pub(super) async fn begin(&self) {
        let replica = self.open(1).await;
        replica.initialize(member(1)).await.unwrap();
        self.leader().await;
    }

    /// Adds a learner and waits until it has the complete log.
    pub(super) async fn join(&self, number: u8) {
        self.open(number).await;
        // The leader may lose its lead meanwhile.
        let learns = async || self.leader().await.add_learners(vec![member(number)]).await;
        eventually(async || learns().await.ok()).await;
        self.caught_up(number).await;
    }

    /// Adds a node to the cluster that is outside of the Raft group.
    pub(super) async fn admit(&self, number: u8) {
        let joined = async || self.leader().await.propose(joins(number)).await.ok();
        let joined = eventually(joined).await;
        assert!(is_applied(&joined), "{joined:?}");
        for voter in self.numbers() {
            let replica = self.replica(voter);
            let knows = async || replica.with_state(|state| state.node(node(number)).map(drop));
            eventually(knows).await;
        }
    }

    /// Makes these replicas the voters, once they have the log.
    pub(super) async fn set_voters(&self, numbers: &[u8]) {
        let voters: BTreeSet<NodeId> = numbers.iter().copied().map(node).collect();
        eventually(
            async || match self.leader().await.set_voters(voters.clone()).await {
                Ok(()) => Some(()),
                Err(ChangeError::Lagging { .. } | ChangeError::NotLeader { .. }) => None,
                Err(error) => panic!("{error}"),
            },
        )
        .await;
    }

    /// Opens a replica, also after it was stopped.
    pub(super) async fn open(&self, number: u8) -> Replica {
        let link = self.link(number);
        let replica = Replica::open(self.config(number), link).await.unwrap();
        let mut replicas = self.wires.replicas.lock().unwrap();
        replicas.insert(node(number), replica.clone());
        replica
    }

    pub(super) fn link(&self, number: u8) -> Arc<dyn PeerLink> {
        let (wires, me) = (Arc::clone(&self.wires), node(number));
        Arc::new(Link { wires, me })
    }

    pub(super) fn config(&self, number: u8) -> ReplicaConfig {
        ReplicaConfig {
            node: node(number),
            cluster: CLUSTER,
            directory: self.directory.path().join(number.to_string()),
            first: self
                .numbers()
                .into_iter()
                .filter(|n| *n != number)
                .map(member)
                .collect(),
            timing: self.timing,
            limits: self.limits,
        }
    }

    /// Stops a replica. It can be opened again.
    pub(super) async fn stop(&self, number: u8) {
        let replica = self.wires.replicas.lock().unwrap().remove(&node(number));
        replica.unwrap().shutdown().await;
    }

    /// Deletes the data of a stopped replica.
    pub(super) fn wipe(&self, number: u8) {
        std::fs::remove_dir_all(self.config(number).directory).unwrap();
    }

    pub(super) fn replica(&self, number: u8) -> Replica {
        let replicas = self.wires.replicas.lock().unwrap();
        replicas.get(&node(number)).unwrap().clone()
    }

    pub(super) fn numbers(&self) -> Vec<u8> {
        let replicas = self.wires.replicas.lock().unwrap();
        replicas.keys().map(|id| id.as_bytes()[0]).collect()
    }

    /// Sends a request in the name of a node, which need not run, and returns the reply.
    pub(super) async fn say(
        &self,
        from: u8,
        to: u8,
        call: RaftCall,
    ) -> Result<RaftReply, HandleError> {
        let request = RaftRequest {
            cluster: CLUSTER,
            from: node(from),
            to: node(to),
            call,
        };
        let request = request.encode().unwrap();
        let answer = self.replica(to).handle(node(from), &request).await;
        answer.map(|reply| RaftReply::decode(&reply).unwrap())
    }

    /// Cuts these replicas off from the rest.
    pub(super) fn part(&self, some: &[u8]) {
        let (here, there): (Vec<u8>, Vec<u8>) =
            self.numbers().into_iter().partition(|n| some.contains(n));
        let mut cut = self.wires.cut.lock().unwrap();
        for (a, b) in here
            .iter()
            .flat_map(|a| there.iter().map(move |b| (*a, *b)))
        {
            cut.extend([(node(a), node(b)), (node(b), node(a))]);
        }
    }

    pub(super) fn cut_one_way(&self, from: u8, to: u8) {
        self.wires
            .cut
            .lock()
            .unwrap()
            .insert((node(from), node(to)));
    }

    pub(super) fn heal(&self) {
        self.wires.cut.lock().unwrap().clear();
        self.lose(0);
    }

    /// Loses this many of a thousand messages.
    pub(super) fn lose(&self, per_mille: u64) {
        self.wires
            .lost_per_mille
            .store(per_mille, Ordering::Relaxed);
    }

    /// The number of messages that replicas have sent to each other.
    pub(super) fn messages(&self) -> u64 {
        self.wires.sent.load(Ordering::Relaxed)
    }

    pub(super) fn delay(&self, millis: u64) {
        self.wires.delay_millis.store(millis, Ordering::Relaxed);
    }

    /// The leader, once a majority has confirmed it.
    pub(super) async fn leader(&self) -> Replica {
        self.leader_among(&self.numbers()).await
    }

    pub(super) async fn leader_among(&self, some: &[u8]) -> Replica {
        eventually(async || {
            let mut replicas = Vec::from_iter(some.iter().map(|number| self.replica(*number)));
            // A replaced leader in a partition takes the whole deadline to fail.
            replicas.sort_by_cached_key(|replica| Reverse(replica.role().borrow().term));
            for replica in replicas {
                if replica.role().borrow().am_leader && replica.linearize().await.is_ok() {
                    return Some(replica);
                }
            }
            None
        })
        .await
    }

    /// Makes this voter the leader.
    pub(super) async fn have_lead(&self, number: u8) {
        eventually(async || {
            // An election may intervene.
            let _ = self.leader().await.transfer_leader(node(number)).await;
            self.replica(number).role().borrow().am_leader.then_some(())
        })
        .await;
    }

    /// Waits until a replica has applied everything that its leader has.
    pub(super) async fn caught_up(&self, number: u8) {
        let leader = self.leader().await;
        let wanted = leader.with_state(godwit_control_plane::state::State::revision);
        let replica = self.replica(number);
        eventually(async || {
            let found = replica.with_state(godwit_control_plane::state::State::revision);
            // The leader must also know that the replica has the log.
            let known = leader.role().borrow().progress.get(&node(number)).copied();
            let has_it = found >= wanted && !replica.role().borrow().members.is_empty();
            (has_it && known.flatten().is_some()).then_some(())
        })
        .await;
    }

    /// Proposes at the leader, and again if the outcome is unknown.
    pub(super) async fn propose(&self, number: u64) -> Committed {
        let end = Instant::now() + 2 * LONG;
        while Instant::now() < end {
            for at in self.numbers() {
                match self.replica(at).propose(entry(number)).await {
                    Ok(committed) => return committed,
                    Err(ProposeError::Storage(why)) => panic!("{why}"),
                    Err(_) => {}
                }
            }
            sleep(Duration::from_millis(5)).await;
        }
        panic!("nobody takes a proposal");
    }
}

/// Calls `ask` until it returns a value.
pub(super) async fn eventually<T>(mut ask: impl AsyncFnMut() -> Option<T>) -> T {
    let end = Instant::now() + LONG;
    loop {
        if let Some(answer) = ask().await {
            return answer;
        }
        assert!(Instant::now() < end, "it never came to be");
        sleep(Duration::from_millis(5)).await;
    }
}

/// Waits until the role meets a condition.
pub(super) async fn role_where(replica: &Replica, is_so: impl Fn(&Role) -> bool) -> Role {
    let role = replica.role();
    eventually(async || {
        let role = role.borrow().clone();
        is_so(&role).then_some(role)
    })
    .await
}

pub(super) fn networks(replica: &Replica) -> Vec<String> {
    replica.with_state(|state| state.networks().map(|n| n.meta.name.clone()).collect())
}

pub(super) fn is_applied(committed: &Committed) -> bool {
    matches!(committed.response, Response::Applied(_))
}

/// An entry that the state machine refuses.
pub(super) fn refused_entry() -> Entry {
    let (node, plan) = (node(77), None);
    about(u64::MAX, NodeCommand::Uncordon { node, plan })
}

fn about(number: u64, command: NodeCommand) -> Entry {
    Entry {
        command: Command::Node(command),
        ..entry(number)
    }
}

/// An entry with which this node joins.
pub(super) fn joins(number: u8) -> Entry {
    let mut report = Workload::new(EMPTY, 1).node(number.into());
    report.id = node(number);
    // The pools and networks that the node reaches do not matter here.
    (report.pools, report.networks) = Default::default();
    let join = NodeCommand::Join {
        report: Box::new(report),
        lower_baseline: true,
    };
    about(1000 + u64::from(number), join)
}

/// An entry that removes this node.
pub(super) fn removal(number: u8) -> Entry {
    let node = node(number);
    let force = false;
    about(2000, NodeCommand::Remove { node, force })
}
