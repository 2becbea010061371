//! The controller, which runs on the leader and manages the cluster.
//!
//! ```text
//! heartbeats, rounds that a quorum answered, the state ──> Controller ──> commands to propose
//!                                                              └────────> answers: lease, desired state
//! ```
//!
//! A new [`Controller`] is created from the state at each election, and dropped when its reign
//! ends. A reign is the period of one leader, begun by a committed
//! [`Lead`](godwit_proto::cluster::ClusterCommand::Lead) command. The controller holds nothing that
//! its successor needs. It only remembers when it last heard from each node, which of its proposals
//! have not taken effect yet, and when it began to wait before a retry.
//!
//! The controller only proposes commands. [`State::apply`] checks each one, so an outdated command
//! does no harm. Only one command depends on knowledge that is not in the state: that a lease has
//! lapsed. It therefore carries the leader's reign (CLU-05).
//!
//! A lease counts as lapsed only when [`LeaseTable`] says so, and for no other reason. The
//! controller migrates guests only for a drain, a restore, a rebalance or an evacuation, and stops none.
//!
//! The rules are in `docs/spec/cluster.md`.

mod boot_order;
mod desired;
mod drains;
mod evacuation;
mod failover;
mod ha_pause;
mod in_flight;
mod jobs;
mod migrations;
mod parking;
mod patience;
mod preparations;
mod rebalance;
mod replicas;
mod restarts;
mod scrubs;
mod standbys;
mod switchovers;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use godwit_proto::cluster::{
    Command, DesiredState, Heartbeat, HeartbeatAnswer, LeaseAnswer, LeaseProfile, LeaseState,
    NodeCommand, Owner, Window,
};
use godwit_proto::id::{GuestId, Incarnation, MigrationId, NodeId, OperationId, Revision};

use crate::lease::{ClockBound, LeaseTable, RenewError};
use crate::scheduler::Space;
use crate::state::State;
use in_flight::{InFlight, Subject};
use patience::Patience;

pub use desired::{desired, machine};
pub use drains::needs_space;
pub use failover::LeaseReading;
pub use jobs::JobWatch;

/// The maximum number of commands that one [`Controller::tick`] returns.
pub const MAX_COMMANDS: usize = 256;

/// The controller of one leader, from its election to the next one.
#[derive(Clone, Debug)]
pub struct Controller {
    /// The revision at which this leader's reign began.
    reign: Revision,
    elected_at: Duration,
    table: LeaseTable,
    bound: ClockBound,
    /// The longest time between two rounds with a quorum that does not count as an outage.
    max_quorum_gap: Duration,
    ha_pause: Option<ha_pause::PauseTimer>,
    /// The disk leases of the VMs on silent nodes.
    disk_leases: BTreeMap<GuestId, failover::LeaseWatch>,
    /// When the first postponed failover is due.
    failover_at: Option<Duration>,
    /// Members that have sent a heartbeat to this leader.
    heard: BTreeMap<NodeId, Heard>,
    in_flight: InFlight,
    /// The last revision for which the controller made plans.
    acted_on: Option<Revision>,
    /// The earliest time for the next plans.
    plan_again: Duration,
    /// Guests that should run and have no owner, as of revision `read`.
    unowned: BTreeSet<GuestId>,
    read: Option<Revision>,
    restarts: Patience<GuestId>,
    boots: boot_order::BootOrder,
    moves: Patience<GuestId>,
    /// When each migration began to wait for its target to become ready.
    unready: BTreeMap<MigrationId, Duration>,
    /// When each migration that is copying disks times out.
    copy_deadlines: BTreeMap<MigrationId, Duration>,
    /// When each post-copy migration stops waiting for its lost source.
    source_deadlines: BTreeMap<MigrationId, Duration>,
    repairs: replicas::Repairs,
    standbys: standbys::Standbys,
    evacuations: evacuation::Evacuations,
    expiries: preparations::Expiries,
    switchovers: switchovers::Deadlines,
    /// When each drain's blockers were last reported.
    blockers_told: BTreeMap<OperationId, Duration>,
    /// Since when each VM has blocked a drain that may shut it down.
    blocked_since: BTreeMap<OperationId, BTreeMap<GuestId, Duration>>,
    /// When blockers that had to wait can be reported or shut down.
    tell_at: Option<Duration>,
    /// The space in local pools; `None` while it is being measured.
    space: Option<Space>,
    /// Why no VM with local volumes may migrate, if none may.
    volume_blocker: Option<godwit_proto::codes::CodedError>,
}

/// The inputs of one [`Controller::tick`], and its commands so far.
struct Tick<'a> {
    now: Duration,
    state: &'a State,
    commands: Vec<Command>,
}

#[derive(Clone, Copy, Debug)]
struct Heard {
    at: Duration,
    /// The revision of the desired state that the node had.
    seen: Revision,
}

impl Controller {
    /// Creates the controller of a newly elected leader. `state` must include the leader's
    /// committed [`Lead`](godwit_proto::cluster::ClusterCommand::Lead) command. `now` is this
    /// machine's monotonic clock, as in all methods.
    #[must_use]
    pub fn elected(now: Duration, bound: ClockBound, state: &State) -> Self {
        let table = LeaseTable::elected(now, bound, held(state));
        let mut controller = Self {
            reign: state.reign(),
            max_quorum_gap: max_quorum_gap(&table),
            table,
            bound,
            ha_pause: None,
            elected_at: now,
            disk_leases: BTreeMap::new(),
            failover_at: None,
            heard: BTreeMap::new(),
            in_flight: InFlight::default(),
            acted_on: None,
            plan_again: now,
            unowned: BTreeSet::new(),
            read: None,
            restarts: Patience::new(restarts::FIRST, restarts::LONGEST),
            boots: boot_order::BootOrder::default(),
            moves: Patience::new(drains::FIRST, drains::LONGEST),
            unready: BTreeMap::new(),
            copy_deadlines: BTreeMap::new(),
            source_deadlines: BTreeMap::new(),
            repairs: replicas::Repairs::default(),
            standbys: standbys::Standbys::default(),
            evacuations: evacuation::Evacuations::default(),
            expiries: preparations::Expiries::default(),
            switchovers: BTreeMap::new(),
            blockers_told: BTreeMap::new(),
            blocked_since: BTreeMap::new(),
            tell_at: None,
            space: Some(Space::default()),
            volume_blocker: None,
        };
        controller.adopt_ha_pause(now, state);
        controller
    }

    /// Tells a new leader that its own node has not been renewed for `outage`. If that outlasted a lease, the whole network
    /// may have been down, and the other nodes get time to reconnect.
    pub fn elected_after(&mut self, outage: Duration) {
        if self.table.shortest().is_some_and(|lease| outage > lease) {
            // Its leases count from the election, so only the time to reconnect is missing.
            self.table.postpone(outage.min(MAX_ELECTION_GRACE) / 2);
        }
    }

    /// Whether this leader's reign continues, according to the state.
    #[must_use]
    pub fn reigns(&self, state: &State) -> bool {
        state.reign() == self.reign
    }

    /// Records that a quorum answered a round that began at `began`, in the term of this election:
    /// no newer leader was elected before that. To be called before each [`Controller::tick`].
    pub fn confirmed(&mut self, began: Duration) {
        let gap = began.saturating_sub(self.table.last_confirmed());
        self.table.confirmed(began);
        if gap > self.max_quorum_gap {
            self.table.postpone(gap);
        }
    }

    /// Whether a heartbeat reports the same desired state as the node's last one. Then there is
    /// nothing to do except to renew its lease.
    #[must_use]
    pub fn knows(&self, heartbeat: &Heartbeat) -> bool {
        let heard = self.heard.get(&heartbeat.node);
        heard.is_some_and(|heard| heard.seen == heartbeat.seen)
    }

    /// Handles a node's heartbeat. The answer renews the node's lease or refuses to, and contains
    /// the node's desired state if the node does not have it yet.
    pub fn heard(
        &mut self,
        now: Duration,
        heartbeat: &Heartbeat,
        state: &State,
    ) -> HeartbeatAnswer {
        let id = heartbeat.node;
        let mut answer = HeartbeatAnswer {
            sequence: heartbeat.sequence,
            lease: LeaseAnswer::NotMember,
            renew_ms: state.settings().lease.renew_ms,
            desired: None,
            informed: Vec::new(),
            extension: None,
            silent: Vec::new(),
        };
        let Some(lease) = state.lease(id) else {
            answer.desired = self.farewell(heartbeat, state);
            return answer;
        };
        let seen = heartbeat.seen;
        if seen == Revision::new(0) && state.standby_guests().next().is_some() {
            self.standbys.restarted.insert(id, state.now());
            self.standbys.wake_at = Some(now);
        }
        self.heard.insert(id, Heard { at: now, seen });
        answer.lease = self.renew(now, heartbeat, state);
        if matches!(answer.lease, LeaseAnswer::Renewed { .. }) {
            answer.extension = self.extend_lease(now, heartbeat, state);
        }
        answer.renew_ms = lease.profile.renew_ms;
        answer.desired = self.push(id, state);
        answer.informed = self.informed(id, state);
        answer
    }

    /// The desired state of a removed node, which lists no guests: what the node still runs does
    /// not belong to it. Sent until the node confirms it.
    fn farewell(&self, heartbeat: &Heartbeat, state: &State) -> Option<DesiredState> {
        let former = state.former_node(heartbeat.node)?;
        let knows = heartbeat.seen >= former.removed;
        (self.reigns(state) && !knows).then(|| desired(state, heartbeat.node))
    }

    fn renew(&mut self, now: Duration, heartbeat: &Heartbeat, state: &State) -> LeaseAnswer {
        if !self.reigns(state) {
            return LeaseAnswer::Unconfirmed;
        }
        let (node, incarnation) = (heartbeat.node, heartbeat.incarnation);
        let committed = state.lease(node);
        let committed = committed.filter(|lease| lease.state == LeaseState::Held);
        match committed {
            Some(lease) if lease.incarnation == incarnation => {
                if !self.table.counts(node, incarnation) {
                    let profile = lease.profile;
                    self.table.granted(node, incarnation, profile, now);
                }
            }
            _ => return LeaseAnswer::NotHeld,
        }
        match self.table.renew(node, incarnation, now) {
            Ok(grant) => LeaseAnswer::Renewed {
                incarnation,
                valid_for_ms: u32::try_from(grant.valid_for.as_millis()).unwrap_or(u32::MAX),
            },
            Err(RenewError::NotHeld { .. }) => LeaseAnswer::NotHeld,
            Err(RenewError::Unconfirmed { .. }) => LeaseAnswer::Unconfirmed,
        }
    }

    /// The desired state of a node, unless the node has confirmed it. To be sent without waiting
    /// for a heartbeat as soon as the state has changed.
    #[must_use]
    pub fn push(&self, node: NodeId, state: &State) -> Option<DesiredState> {
        let heard = self.heard.get(&node)?;
        let current = heard.seen > Revision::new(0) && heard.seen >= state.told_at(node);
        (!current).then(|| desired(state, node))
    }

    /// Nodes that have sent a heartbeat but do not have their current desired state.
    pub fn outdated(&self, state: &State) -> impl Iterator<Item = NodeId> {
        let heard = self.heard.iter();
        let outdated = heard.filter(|(node, heard)| heard.seen < state.told_at(**node));
        outdated.map(|(node, _)| *node)
    }

    /// Migrations away from `node` whose target knows that the window is open.
    fn informed(&self, node: NodeId, state: &State) -> Vec<MigrationId> {
        let informed = state.guests_on(node).filter_map(|guest| {
            let Owner::Moving(handoff) = guest.ownership.owner else {
                return None;
            };
            let opened = state.migration(handoff.migration)?.meta.revision;
            let target = self.heard.get(&handoff.target)?;
            let knows = handoff.window == Window::Open && target.seen >= opened;
            (handoff.source == node && knows).then_some(handoff.migration)
        });
        informed.collect()
    }

    /// Returns the commands to propose, in this order. They must be proposed on this node and in
    /// this leader's term, never through another leader. To be called when the state has changed,
    /// after heartbeats, and at [`Controller::next_wake`].
    pub fn tick(&mut self, now: Duration, state: &State) -> Vec<Command> {
        if !self.reigns(state) {
            return Vec::new();
        }
        self.in_flight.settle(now, state);
        let commands = Vec::new();
        let mut tick = Tick {
            now,
            state,
            commands,
        };
        let is_news = self.acted_on != Some(state.revision());
        if is_news {
            self.table.follow(now, held(state));
            self.max_quorum_gap = max_quorum_gap(&self.table);
        }
        // Without a quorum, silence says nothing about a node, and the command would be committed when the quorum is back.
        if now <= self.table.last_confirmed() + self.max_quorum_gap {
            self.run_ha_pause(&mut tick);
            self.lapse(&mut tick);
        }
        self.grant(&mut tick);
        if (is_news || self.is_due(now)) && now >= self.plan_again {
            self.plan_again = now + PLAN_EVERY;
            self.acted_on = Some(state.revision());
            self.in_flight.looked();
            self.heard.retain(|node, _| state.node(*node).is_some());
            self.read_changes(state);
            self.end_migrations(&mut tick);
            self.fail_over(&mut tick);
            self.restart(&mut tick);
            self.repair(&mut tick);
            self.evacuate(&mut tick);
            self.drain(&mut tick);
            self.prepare_drains(&mut tick);
            self.rebalance(&mut tick);
            self.assign_standbys(&mut tick);
        }
        tick.commands
    }

    /// When to call [`Controller::tick`] next if nothing else happens.
    #[must_use]
    pub fn next_wake(&self, now: Duration, state: &State) -> Duration {
        let is_news = self.acted_on != Some(state.revision());
        // A lapse in the past is already proposed, or was held back by a limit: check again after a
        // while.
        let lapse = self.table.deadline();
        let lapse = lapse.map(|at| if at > now { at } else { now + in_flight::RETRY });
        let deadlines = [
            lapse,
            self.in_flight.deadline(),
            self.restarts.deadline(now),
            self.moves.deadline(now),
            self.unready_deadline(now),
            self.tell_at,
            self.next_plan_at().map(|at| at.max(self.plan_again)),
            is_news.then_some(self.plan_again),
        ];
        let first = deadlines.into_iter().flatten().min();
        // Often enough that a gap between two confirmations means that there was no quorum.
        let longest = now + self.max_quorum_gap / 4;
        first.map_or(longest, |first| first.min(longest).max(now))
    }

    /// When the first timer of a planner expires.
    fn next_plan_at(&self) -> Option<Duration> {
        let timers = [
            self.failover_at,
            self.repairs.wake_at,
            self.standbys.wake_at,
            self.evacuations.wake_at,
            self.expiries.wake_at,
            self.boots.wake_at,
        ];
        timers.into_iter().flatten().min()
    }

    /// Whether a retry is due, or something has timed out.
    fn is_due(&self, now: Duration) -> bool {
        // Called for each heartbeat, so it must be cheap: nothing here looks at guests.
        let waited = [&self.restarts, &self.moves];
        waited.iter().any(|patience| patience.is_any_due(now))
            || self.in_flight.expired()
            || self.next_plan_at().is_some_and(|at| now >= at)
            || self.tell_at.is_some_and(|at| now >= at)
            || self
                .unready_deadline(Duration::ZERO)
                .is_some_and(|at| now >= at)
    }

    /// Adds a command, unless one with the same subject is in flight or a limit is reached.
    fn propose(&mut self, tick: &mut Tick<'_>, subject: Subject, command: Command) {
        if tick.commands.len() < MAX_COMMANDS && self.in_flight.begin(subject, tick.now, tick.state)
        {
            tick.commands.push(command);
        }
    }

    /// Proposes the lapse of leases that have run out.
    fn lapse(&mut self, tick: &mut Tick<'_>) {
        let now = tick.now;
        for (node, incarnation) in self.table.lapsed(now) {
            let lapse = NodeCommand::LapseLease {
                node,
                incarnation,
                reign: self.reign,
            };
            let subject = Subject::Lease(node);
            self.propose(tick, subject, Command::Node(lapse));
        }
    }

    /// Proposes leases for members that send heartbeats but hold none.
    fn grant(&mut self, tick: &mut Tick<'_>) {
        let (now, state) = (tick.now, tick.state);
        let alive = |heard: &Heard, profile: LeaseProfile| {
            // A lease counts from the last quorum round, so it can expire less than its duration after a dead node's last
            // heartbeat. A new one would double the time to failover.
            let silence_ms = profile.renew_ms.midpoint(profile.duration_ms);
            now < heard.at + Duration::from_millis(silence_ms.into())
        };
        let without: Vec<NodeId> = state
            .leases()
            .filter(|lease| lease.state == LeaseState::Lapsed)
            .filter(|lease| {
                let heard = self.heard.get(&lease.node);
                heard.is_some_and(|heard| alive(heard, lease.profile))
            })
            .map(|lease| lease.node)
            .collect();
        for node in without {
            let grant = Command::Node(NodeCommand::GrantLease { node });
            self.propose(tick, Subject::Lease(node), grant);
        }
    }
}

/// The minimum time between plans. Plans look at all guests and nodes, so they are not made for
/// every single change.
const PLAN_EVERY: Duration = Duration::from_millis(20);

/// The most time that a new leader adds to the leases after an outage.
const MAX_ELECTION_GRACE: Duration = Duration::from_secs(10);

/// A third of a lease: a node that misses renewals for that long still has time for another one.
fn max_quorum_gap(table: &LeaseTable) -> Duration {
    let default = Duration::from_millis(LeaseProfile::DEFAULT.duration_ms.into());
    table.shortest().unwrap_or(default) / 3
}

/// The leases that are committed as held.
fn held(state: &State) -> impl Iterator<Item = (NodeId, Incarnation, LeaseProfile)> {
    let held = state
        .leases()
        .filter(|lease| lease.state == LeaseState::Held);
    held.map(|lease| (lease.node, lease.incarnation, lease.profile))
}
