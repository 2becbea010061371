//! The tasks of the leader: it renews leases, and proposes what the controller decides.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use godwit_control_plane::controller::{Controller, LeaseReading};
use godwit_control_plane::feature_level::Reports;
use godwit_control_plane::lease::ClockBound;
use godwit_control_plane::scheduler::Space;
use godwit_control_plane::state::State;
use godwit_network::NatNetwork;
use godwit_proto::cluster::{
    ClusterCommand, Command, Desired, Entry, Heartbeat, HeartbeatAnswer, LeaseAnswer, LeaseProfile,
    Response,
};
use godwit_proto::id::{GuestId, NodeId, Revision};
use godwit_raft::{Committed, ProposeError, Replica, Role};
use tokio::sync::Notify;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use crate::config::NewCluster;
use crate::consensus::cluster_log::new_entry;
use crate::consensus::defaults;
use crate::consensus::feature_level::LevelGate;
use crate::host::clock::boot_time;
use crate::host::suspend::Sleep;
use crate::threads::locked;

/// The actor of the controller's entries in the log.
const ACTOR: &str = "controller";
/// Checking all nodes takes this long only in clusters of thousands. The leader then pauses for
/// [`BETWEEN_LOOKS`] times the duration of the check, to have time for other work.
const LONG_LOOK: Duration = Duration::from_millis(1);
const BETWEEN_LOOKS: u32 = 4;
/// The pause before a node is woken again if it has not asked for its new desired state.
const WAKE_AGAIN: Duration = Duration::from_millis(200);
/// The pause after a failed attempt to begin to lead.
const RETRY: Duration = Duration::from_millis(50);

/// How long another voter may take to take over from this node.
const HAND_OVER_TIME: Duration = Duration::from_secs(1);

/// The leader's part of a node. It is idle while another node leads.
pub(crate) struct Leadership {
    me: NodeId,
    replica: Replica,
    pub(crate) levels: Arc<LevelGate>,
    reign: Mutex<Option<Reign>>,
    /// A heartbeat brought something new for the controller.
    looked: Notify,
    /// Signaled when [`Leadership::awaits_space`] may have become true.
    pub(crate) space_requested: Notify,
    /// When any leader last renewed the lease of this node.
    renewed_at: Mutex<Option<Duration>>,
    /// The settings for a new cluster.
    new: Option<NewCluster>,
}

struct Reign {
    term: u64,
    controller: Controller,
    /// Nodes that were woken recently, with the revision of their desired state and the time.
    woken: BTreeMap<NodeId, (Revision, Instant)>,
    sleep: Sleep,
}

impl Leadership {
    pub(crate) fn new(
        me: NodeId,
        replica: Replica,
        levels: Arc<LevelGate>,
        new: Option<NewCluster>,
    ) -> Arc<Self> {
        Arc::new(Self {
            me,
            replica,
            levels,
            reign: Mutex::default(),
            looked: Notify::new(),
            space_requested: Notify::new(),
            renewed_at: Mutex::default(),
            new,
        })
    }

    /// Answers a heartbeat. Returns `None` if this node does not lead.
    pub(crate) fn heard(&self, heartbeat: &Heartbeat) -> Option<HeartbeatAnswer> {
        let mut reign = self.reign();
        let reign = reign.as_mut()?;
        self.confirm(reign);
        let now = boot_time();
        let is_known = reign.controller.knows(heartbeat);
        let heard = |state: &_| reign.controller.heard(now, heartbeat, state);
        let answer = self.replica.with_state(heard);
        // In a cluster of thousands, a check of everything after each heartbeat would take all of the
        // leader's time.
        if !is_known || !matches!(answer.lease, LeaseAnswer::Renewed { .. }) {
            self.looked.notify_one();
        }
        Some(answer)
    }

    /// Records that a leader has renewed the lease of this node.
    pub(crate) fn lease_renewed(&self) {
        *locked(&self.renewed_at) = Some(boot_time());
    }

    /// Whether the controller needs a measurement to place a replica.
    pub(crate) fn awaits_space(&self) -> bool {
        self.reign()
            .as_ref()
            .is_some_and(|reign| reign.controller.awaits_space())
    }

    /// Gives the controller the measured space in local pools, if this node leads.
    pub(crate) fn set_space(&self, space: Option<Space>) {
        let is_measured = space.is_some();
        if let Some(reign) = self.reign().as_mut() {
            reign.controller.set_space(space);
        }
        if is_measured {
            self.looked.notify_one();
        }
    }

    /// The VMs whose disk leases the controller watches. Empty if this node does not lead.
    pub(crate) fn disk_leases_to_read(&self) -> BTreeSet<GuestId> {
        self.reign().as_mut().map_or_else(BTreeSet::new, |reign| {
            self.replica
                .with_state(|state| reign.controller.disk_leases_to_read(boot_time(), state))
        })
    }

    pub(crate) fn disk_lease_read(&self, guest: GuestId, reading: LeaseReading) {
        if let Some(reign) = self.reign().as_mut() {
            reign
                .controller
                .disk_lease_read(boot_time(), guest, reading);
        }
    }

    /// Nodes that have not seen their newest desired state, and were not woken for it a moment ago.
    fn outdated(&self) -> Vec<NodeId> {
        let mut reign = self.reign();
        let Some(reign) = reign.as_mut() else {
            return Vec::new();
        };
        let now = Instant::now();
        reign.woken.retain(|_, (_, at)| now - *at < WAKE_AGAIN);
        let outdated = |state: &State| -> Vec<_> {
            let outdated = reign.controller.outdated(state);
            outdated.map(|id| (id, state.told_at(id))).collect()
        };
        let mut outdated = self.replica.with_state(outdated);
        outdated.retain(|(id, news)| {
            let is_told = reign.woken.get(id).is_some_and(|(told, _)| told == news);
            if !is_told {
                reign.woken.insert(*id, (*news, now));
            }
            !is_told
        });
        outdated.into_iter().map(|(id, _)| id).collect()
    }

    /// Leads whenever this node is elected, as long as the daemon runs. `wake` tells a node to ask for its
    /// new desired state.
    pub(crate) async fn run(self: Arc<Self>, wake: impl Fn(NodeId)) {
        let (mut role, mut changes) = (self.replica.role(), self.replica.changes());
        loop {
            let glance = |role: &Role| (role.am_leader, role.term);
            let (leads, term) = glance(&role.borrow_and_update());
            changes.borrow_and_update();
            if !leads {
                *self.reign() = None;
                if role.changed().await.is_err() {
                    return;
                }
                continue;
            }
            if self.reign().as_ref().is_none_or(|reign| reign.term != term) {
                *self.reign() = None;
                if let Err(error) = self.begin(term).await {
                    tracing::info!(%error, term, "this node was elected leader but cannot take over yet; retrying");
                    sleep(RETRY).await;
                    continue;
                }
            }
            let begin = Instant::now();
            let (commands, wait) = self.tick();
            let outdated = self.outdated();
            let looking = begin.elapsed();
            outdated.into_iter().for_each(&wake);
            self.propose(commands).await;
            if looking >= LONG_LOOK {
                sleep(looking * BETWEEN_LOOKS).await;
            }
            tokio::select! {
                () = sleep(wait) => {}
                () = self.looked.notified() => {}
                changed = role.changed() => if changed.is_err() { return },
                changed = changes.changed() => if changed.is_err() { return },
            }
        }
    }

    /// Hands over to another voter before the daemon ends, so that the cluster does not wait for an election.
    pub(crate) async fn hand_over(&self) {
        let role = self.replica.role().borrow().clone();
        if !role.am_leader {
            return;
        }
        let next = role.voters.iter().find(|voter| **voter != self.me);
        if let Some(next) = next {
            let moved = self.replica.transfer_leader(*next);
            if let Ok(Err(error)) = timeout(HAND_OVER_TIME, moved).await {
                tracing::info!(%error, "cannot transfer leadership before shutdown; the voters will elect a new leader");
            }
        }
    }

    /// Begins this leader's reign. From here on, commands of earlier leaders are refused.
    async fn begin(&self, term: u64) -> Result<(), ProposeError> {
        let lead = Command::Cluster(ClusterCommand::Lead { node: self.me });
        self.commit(lead).await?;
        let is_new =
            |state: &State| (state.nodes().next().is_none()).then(|| state.settings().clone());
        if let (Some(new), Some(settings)) = (&self.new, self.replica.with_state(is_new)) {
            // Without members, nothing holds the level back.
            if let Some(raise) = self
                .replica
                .with_state(|state| Reports::default().raise(state, &BTreeSet::new()))
                && !super::feature_level::is_held()
            {
                self.commit(Command::RaiseLevel(raise)).await?;
            }
            let settings = Desired {
                name: new.name.clone(),
                lease: match new.fast_leases {
                    true => LeaseProfile::FAST,
                    false => LeaseProfile::DEFAULT,
                },
                ..settings.unchanged()
            };
            let configure = ClusterCommand::Configure {
                settings,
                expected: None,
            };
            self.commit(Command::Cluster(configure)).await?;
            let range = spawn_blocking(NatNetwork::free_range)
                .await
                .unwrap_or_default();
            match self
                .replica
                .with_state(|state| defaults::missing(state, range))
            {
                Ok(commands) => {
                    for command in commands {
                        self.commit(command).await?;
                    }
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot create the default pool and network for the new cluster");
                }
            }
        }
        let elected = |state: &_| Controller::elected(boot_time(), ClockBound::DEFAULT, state);
        let mut controller = self.replica.with_state(elected);
        controller.set_space(None);
        if let Some(at) = *locked(&self.renewed_at) {
            controller.elected_after(boot_time().saturating_sub(at));
        }
        tracing::info!(term, "this node is now the cluster leader");
        *self.reign() = Some(Reign {
            term,
            controller,
            woken: BTreeMap::new(),
            sleep: Sleep::new(),
        });
        Ok(())
    }

    /// Returns the commands to propose, and the wait until the next check.
    fn tick(&self) -> (Vec<Command>, Duration) {
        let mut reign = self.reign();
        let Some(reign) = reign.as_mut() else {
            return (Vec::new(), RETRY);
        };
        self.confirm(reign);
        reign
            .controller
            .set_volume_blocker(self.levels.volume_blocker());
        let now = boot_time();
        self.replica.with_state(|state| {
            let commands = reign.controller.tick(now, state);
            if reign.controller.awaits_space() {
                self.space_requested.notify_one();
            }
            let wake = reign.controller.next_wake(now, state);
            (commands, wake.saturating_sub(now))
        })
    }

    /// Tells the controller when a quorum last answered. Answers from before the host was suspended prove
    /// nothing about the present.
    fn confirm(&self, reign: &mut Reign) {
        let heard = self.quorum_heard(&self.replica.role().borrow(), reign.term);
        let (now, instant) = (boot_time(), Instant::now());
        // Check this last, to notice a suspension between the readings above.
        reign.sleep.look();
        if let Some(at) = heard.filter(|at| reign.sleep.has_counted_since(*at)) {
            let ago = instant.saturating_duration_since(at);
            reign.controller.confirmed(now.saturating_sub(ago));
        }
    }

    /// When a majority of the voters last answered in this term, if this node leads it.
    fn quorum_heard(&self, role: &Role, term: u64) -> Option<Instant> {
        if !role.am_leader || role.term != term {
            return None;
        }
        // A single voter is its own majority, and gets no answers.
        if role.voters.len() == 1 && role.voters.contains(&self.me) && role.becoming.is_none() {
            return Some(Instant::now());
        }
        role.confirmed_at
    }

    async fn propose(&self, mut commands: Vec<Command>) {
        // The controller proposes a command again if it does not take effect.
        commands.retain(|command| {
            let checked = self.levels.check_reported(command);
            let log = |error: &_| tracing::warn!(%error, "postponed a controller command");
            checked.inspect_err(log).is_ok()
        });
        if commands.is_empty() {
            return;
        }
        let shown: Vec<String> = commands.iter().map(|c| format!("{c:?}")).collect();
        let entries = commands.into_iter().map(entry).collect();
        let outcomes = self.replica.propose_all(entries).await;
        for (command, outcome) in shown.into_iter().zip(outcomes) {
            match outcome.map(told) {
                Ok(()) => {}
                // The controller repeats its commands throughout an outage, which the agent logs once.
                Err(ProposeError::NoQuorum) => {
                    tracing::debug!(command, "no quorum for a controller command");
                }
                Err(error) => {
                    tracing::info!(%error, command, "controller command was not committed");
                }
            }
        }
    }

    async fn commit(&self, command: Command) -> Result<(), ProposeError> {
        self.replica.propose(entry(command)).await.map(told)
    }

    fn reign(&self) -> MutexGuard<'_, Option<Reign>> {
        locked(&self.reign)
    }
}

pub(crate) fn entry(command: Command) -> Entry {
    new_entry(ACTOR.into(), command)
}

/// Logs a command that the state refused.
fn told(committed: Committed) {
    if let Response::Refused(error) = committed.response {
        tracing::debug!(%error, "the cluster's state refused a command of the controller");
    }
}
