//! Replicas on a virtual clock, all in one thread. openraft, the replicas, their messages and their
//! stores' records are real; time, the network and the disks are simulated.
//!
//! A machine that dies loses everything that was not synced, and every message that it has not sent
//! or not answered. Messages are delayed, some of them for long, and some are lost.
//!
//! Faults, delays and clients are derived from a seed. openraft draws its election timeouts itself,
//! so a seed reproduces the plan, but not always the run.

mod busy_disks;
mod clients;
mod histories;
mod lost_elections;
mod takeovers;
mod unanswered;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use godwit_control_plane::workload::Random;
use godwit_proto::id::NodeId;
use godwit_proto::raft::{Member, StoreIdentity};
use tokio::time::{Instant, sleep, timeout};

use super::hub::{CLUSTER, member, node};
use crate::store::tests::simulated::Disk;
use crate::{BoxFuture, ChangeError, Limits, LinkError, PeerLink, Replica, ReplicaConfig, Timing};

/// The slowest commit to a disk without other load.
const SLOWEST_DISK: Duration = Duration::from_millis(8);
/// In virtual time. Longer than any step takes without faults.
const LONG: Duration = Duration::from_secs(60);

/// Runs a future on a virtual clock, which advances when all tasks wait.
fn on_virtual_time<T>(run: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .unwrap();
    runtime.block_on(run)
}

/// Reads a number from an environment variable.
fn variable(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

/// Machines with one replica each, and the network between them. Clones refer to the same machines.
#[derive(Clone)]
struct Machines(Arc<Mutex<Inner>>);

struct Inner {
    random: Random,
    began: Instant,
    running: BTreeMap<NodeId, Running>,
    disks: BTreeMap<NodeId, Disk>,
    /// Cut links, as (sender, receiver).
    cut: BTreeSet<(NodeId, NodeId)>,
    lost_per_mille: u64,
    /// Whether no message is late enough to cause an election.
    is_punctual: bool,
    starts: u64,
}

#[derive(Clone)]
struct Running {
    replica: Replica,
    /// Which start this is, counted over all machines.
    start: u64,
}

struct Link {
    machines: Machines,
    me: NodeId,
    start: u64,
}

impl Machines {
    /// Creates `count` machines that all vote.
    async fn of(count: u8, seed: u64) -> Self {
        let mut random = Random::new(seed);
        let disks = (1..=count).map(|number| {
            let disk = Disk::new(random.number(), SLOWEST_DISK);
            (node(number), disk)
        });
        let machines = Self(Arc::new(Mutex::new(Inner {
            disks: disks.collect(),
            random,
            began: Instant::now(),
            running: BTreeMap::new(),
            cut: BTreeSet::new(),
            lost_per_mille: 0,
            is_punctual: false,
            starts: 0,
        })));
        machines.start(1).await;
        let first = machines.replica(1).unwrap();
        first.initialize(member(1)).await.unwrap();
        for number in 2..=count {
            machines.start(number).await;
            machines
                .leader()
                .await
                .add_learners(vec![member(number)])
                .await
                .unwrap();
        }
        let voters: BTreeSet<NodeId> = (1..=count).map(node).collect();
        loop {
            match machines.leader().await.set_voters(voters.clone()).await {
                Ok(()) => break,
                Err(ChangeError::Lagging { .. }) => sleep(Duration::from_millis(5)).await,
                Err(error) => panic!("{error}"),
            }
        }
        for number in 1..=count {
            machines.caught_up(number).await;
        }
        machines
    }

    /// Five voters for every third seed, and otherwise three. Also returns their leader.
    async fn with_leader(seed: u64) -> (Self, u8) {
        let voters = if seed.is_multiple_of(3) { 5 } else { 3 };
        let machines = Self::of(voters, seed).await;
        let leader = machines.leads().expect("somebody leads");
        (machines, leader)
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn below(&self, bound: u64) -> u64 {
        self.inner().random.below(bound)
    }

    /// A random duration between two bounds, in milliseconds.
    fn between(&self, least: u64, most: u64) -> Duration {
        Duration::from_micros(1000 * least + self.below(1000 * (most - least) + 1))
    }

    /// The time since the start of the run.
    fn now(&self) -> Duration {
        let began = self.inner().began;
        Instant::now() - began
    }

    /// Starts a machine with the content of its disk.
    async fn start(&self, number: u8) {
        let id = node(number);
        let (store, start) = {
            let mut inner = self.inner();
            inner.starts += 1;
            let identity = StoreIdentity {
                cluster: CLUSTER,
                node: id,
            };
            let store = inner.disks[&id].open(&identity).unwrap();
            (store, inner.starts)
        };
        let link = Arc::new(Link {
            machines: self.clone(),
            me: id,
            start,
        });
        let config = ReplicaConfig {
            node: id,
            cluster: CLUSTER,
            directory: "nowhere".into(),
            first: (number != 1).then(|| member(1)).into_iter().collect(),
            timing: Timing::default(),
            limits: Limits {
                snapshot_entries: 200,
                kept_entries: 50,
                ..Limits::default()
            },
        };
        let replica = Replica::on(config, store, link).await.unwrap();
        self.inner().running.insert(id, Running { replica, start });
    }

    /// Kills a machine at once.
    fn kill(&self, number: u8) {
        let mut inner = self.inner();
        if let Some(Running { replica, .. }) = inner.running.remove(&node(number)) {
            let disk = inner.disks.get_mut(&node(number));
            disk.expect("every machine has a disk").lose_power();
            // The rest of the replica can neither send nor write.
            tokio::spawn(replica.shutdown());
        }
    }

    fn replica(&self, number: u8) -> Option<Replica> {
        let inner = self.inner();
        let running = inner.running.get(&node(number));
        running.map(|running| running.replica.clone())
    }

    fn running_at(&self, id: NodeId) -> Option<Running> {
        self.inner().running.get(&id).cloned()
    }

    fn running(&self) -> Vec<u8> {
        let inner = self.inner();
        inner.running.keys().map(|id| id.as_bytes()[0]).collect()
    }

    /// The number of the machine's current start, if it runs.
    fn start_of(&self, id: NodeId) -> Option<u64> {
        self.inner().running.get(&id).map(|running| running.start)
    }

    /// A machine that considers itself the leader, if any.
    fn leads(&self) -> Option<u8> {
        let leads = |number: &u8| {
            let replica = self.replica(*number);
            replica.is_some_and(|replica| replica.role().borrow().am_leader)
        };
        self.running().into_iter().find(leads)
    }

    /// The leader, once a majority has confirmed it.
    async fn leader(&self) -> Replica {
        let found = async {
            loop {
                for number in self.running() {
                    let Some(replica) = self.replica(number) else {
                        continue;
                    };
                    let am_leader = replica.role().borrow().am_leader;
                    if am_leader && replica.linearize().await.is_ok() {
                        return replica;
                    }
                }
                sleep(Duration::from_millis(5)).await;
            }
        };
        timeout(LONG, found).await.expect("nobody leads")
    }

    /// Waits until a machine has everything that its leader has.
    async fn caught_up(&self, number: u8) {
        let wanted = self
            .leader()
            .await
            .with_state(godwit_control_plane::state::State::revision);
        let replica = self.replica(number).expect("it runs");
        let mut changes = replica.changes();
        let caught_up = changes.wait_for(|revision| *revision >= wanted);
        timeout(LONG, caught_up).await.expect("it lags").unwrap();
    }

    /// Cuts one machine off from the rest, in one direction or both.
    fn cut_off(&self, number: u8, inwards: bool, outwards: bool) {
        let mut inner = self.inner();
        let all: Vec<NodeId> = inner.disks.keys().copied().collect();
        for other in all.into_iter().filter(|other| *other != node(number)) {
            if inwards {
                inner.cut.insert((other, node(number)));
            }
            if outwards {
                inner.cut.insert((node(number), other));
            }
        }
    }

    /// From now on, disks lose synced data when the power fails.
    fn forget(&self) {
        for disk in self.inner().disks.values_mut() {
            disk.forget();
        }
    }

    /// From now on, a commit to a disk takes up to `slowest`.
    fn occupy_disks(&self, slowest: Duration) {
        for disk in self.inner().disks.values() {
            disk.occupy(slowest);
        }
    }

    fn lose(&self, per_mille: u64) {
        self.inner().lost_per_mille = per_mille;
    }

    fn mend(&self) {
        self.inner().cut.clear();
        self.occupy_disks(SLOWEST_DISK);
        self.lose(0);
    }

    /// The delay of the next message, or `None` if it is lost.
    fn delay(&self, from: NodeId, to: NodeId) -> Option<Duration> {
        let (is_cut, lost_per_mille) = {
            let inner = self.inner();
            (inner.cut.contains(&(from, to)), inner.lost_per_mille)
        };
        if is_cut || self.below(1000) < lost_per_mille {
            return None;
        }
        Some(match self.below(200) {
            0 if !self.inner().is_punctual => self.between(50, 600),
            1..5 => self.between(3, 50),
            _ => self.between(0, 2),
        })
    }
}

impl PeerLink for Link {
    fn call(
        &self,
        to: &Member,
        request: Vec<u8>,
        within: Duration,
    ) -> BoxFuture<'static, Result<Vec<u8>, LinkError>> {
        let (machines, from, to) = (self.machines.clone(), self.me, to.id);
        let start = self.start;
        let exchange = async move {
            let lives = || machines.start_of(from).is_none_or(|now| now == start);
            let Some(delay) = machines.delay(from, to).filter(|_| lives()) else {
                return std::future::pending().await;
            };
            sleep(delay).await;
            let Some(Running { replica, start: at }) = machines.running_at(to) else {
                return Err(LinkError::Unreachable("it is down".into()));
            };
            // The receiver finishes the request even if the sender stops waiting.
            let answer = tokio::spawn(async move { replica.handle(from, &request).await });
            let answer = answer.await.unwrap();
            let answers = machines.start_of(to) == Some(at);
            let Some(delay) = machines.delay(to, from).filter(|_| answers) else {
                return std::future::pending().await;
            };
            sleep(delay).await;
            answer.map_err(|error| LinkError::Refused(error.to_string()))
        };
        Box::pin(async move {
            let answer = timeout(within, exchange).await;
            answer.unwrap_or(Err(LinkError::TimedOut(within)))
        })
    }
}
