//! Faults, and the requests of users in the meantime.

use std::time::Duration;

use godwit_control_plane::scheduler::{Demand, Purpose, Scheduler};
use godwit_proto::cluster::{
    AbortCause, ClusterCommand, Command, FailoverPolicy, Guest, GuestCommand, GuestControl,
    GuestOptions, Labels, MigrationCommand, MigrationReason, MoveOutcome, MoveReason, Node,
    NodeCommand, Owner, RebalanceCommand, RebalanceMove, RunIntent, Scheduling,
};
use godwit_proto::id::{MigrationId, NodeId, OperationId, RebalanceId, RequestId};
use godwit_proto::migrate::Terms;

use super::commands::{abort, control, start, stop, stop_blocked_s, uncordon};
use super::host::Key;
use super::process::Timer;
use super::world::{Event, Message, World};
use super::{FAULTS, Setup};

/// A fault, or the end of one.
#[derive(Clone, Copy, Debug)]
pub(super) enum Fault {
    /// Injects a random fault and schedules the next one.
    Some,
    /// Makes a random user request and schedules the next one.
    User,
    /// The same for a request to pause, reboot or change a VM.
    Control,
    /// Cuts the link between two hosts for a while.
    Cut(usize, usize, Duration),
    /// Cuts the power of a host for a while.
    PowerCut(usize, Duration),
    /// Ends a host's shutdown, also while the faults heal.
    PowerOff(usize, Duration),
    /// Kills a host's daemon for a while.
    KillDaemon(usize, Duration),
    /// Restores a cut link.
    Mend(usize, usize),
    /// Ends a period of lost messages.
    LoseLess,
    /// Ends all faults for good.
    Heal,
    /// Uncordons nodes, resumes VMs and unblocks drains, as an operator would.
    Tidy,
}

/// The duration of faults, in milliseconds. It can outlast a lease, and often also the time for
/// which the source and the target of a migration wait for each other.
const LONG_MS: (u64, u64) = (300, 15_000);

impl World {
    pub(super) fn schedule_faults(&mut self) {
        self.after(Duration::from_secs(4), Event::Fault(Fault::Some));
        self.after(Duration::from_secs(2), Event::Fault(Fault::User));
        if self.setup.changes_hardware() {
            self.after(Duration::from_secs(3), Event::Fault(Fault::Control));
        }
        self.at(FAULTS, Event::Fault(Fault::Heal));
    }

    pub(super) fn strike(&mut self, fault: Fault) {
        match fault {
            Fault::Cut(a, b, length) if !self.healing => self.cut_link(a, b, length),
            Fault::PowerCut(host, length) if !self.healing => {
                self.strike(Fault::PowerOff(host, length));
            }
            Fault::PowerOff(host, length) => {
                self.cut_power(host);
                self.after(length, Event::StartDaemon { host });
            }
            Fault::Cut(..) | Fault::PowerCut(..) => {}
            Fault::KillDaemon(host, length) => {
                self.kill_daemon(host);
                self.after(length, Event::StartDaemon { host });
            }
            Fault::Mend(a, b) => {
                self.cut.remove(&(a, b));
            }
            Fault::LoseLess => self.loss_permille = 0,
            Fault::Heal => self.heal(),
            Fault::Tidy => self.tidy(),
            Fault::Some if !self.healing => {
                self.one_of_many();
                let delay = self.between(200, 6_000);
                self.after(delay, Event::Fault(Fault::Some));
            }
            Fault::User if !self.healing => {
                if let Some(command) = self.wish() {
                    self.user(command);
                }
                let delay = self.between(100, if self.setup.has_jobs { 600 } else { 2_500 });
                // Most requests remove a standby.
                let delay = delay * if self.setup.has_standbys { 4 } else { 1 };
                self.after(delay, Event::Fault(Fault::User));
            }
            Fault::Control if !self.healing => {
                if self.setup.has_project() && self.random.one_in(4) {
                    // Each of them may fit the quota alone.
                    for _ in 0..2 {
                        let command = self.member_wish();
                        self.user(command);
                    }
                } else {
                    let command = self.control_wish();
                    self.user(command);
                }
                let delay = self.between(50, 1_200);
                self.after(delay, Event::Fault(Fault::Control));
            }
            Fault::Some | Fault::User | Fault::Control => {}
        }
    }

    fn heal(&mut self) {
        self.healing = true;
        self.cut.clear();
        self.loss_permille = 0;
        for host in &mut self.hosts {
            host.disks_out_until = Duration::ZERO;
        }
        self.note(|| "all is well from now on".into());
        self.tidy();
    }

    fn tidy(&mut self) {
        let is_cordoned = |node: &&Node| matches!(node.scheduling, Scheduling::Cordoned { .. });
        let nodes = Vec::from_iter(self.truth.nodes().filter(is_cordoned).map(|node| node.id));
        let leader = (0..self.setup.voters).find(|voter| self.leader(*voter).is_some());
        for node in nodes {
            let leader = leader.unwrap_or(0);
            self.send(leader, leader, Message::Propose(uncordon(node), None));
        }
        let paused = self.truth.guests().filter(|guest| guest.controls.is_paused);
        for guest in Vec::from_iter(paused.map(|guest| guest.id)) {
            self.user(control(guest, GuestControl::Resume));
        }
        if let Some(command) = self.unpublish_blocking_port() {
            self.user(command);
        }
        self.after(Duration::from_secs(3), Event::Fault(Fault::Tidy));
    }

    /// All VMs publish the same port. Once it is in use on every other node, a drain correctly waits for the operator.
    fn unpublish_blocking_port(&self) -> Option<Command> {
        let state = &self.truth;
        let publishes = |guest: &&Guest| guest.published_ports().next().is_some();
        let is_in_use = |id: NodeId| {
            state.guests().filter(publishes).any(
                |guest| matches!(guest.ownership.owner, Owner::Node { node, .. } if node == id),
            )
        };
        let mut targets = state.nodes().filter(|node| !is_draining(node));
        if !targets.all(|node| is_in_use(node.id)) {
            return None;
        }
        let guest = state
            .operations()
            .filter(|operation| !operation.state.is_finished())
            .flat_map(|operation| &operation.blockers)
            .filter_map(|blocker| state.guest(blocker.guest))
            .find(publishes)?;
        Some(Command::Guest(GuestCommand::SetPolicy {
            guest: guest.id,
            labels: Labels::none(),
            failover: guest.failover,
            expected: None,
            options: GuestOptions::default(),
        }))
    }

    fn a_host(&mut self) -> usize {
        self.random.below(self.hosts.len() as u64) as usize
    }

    /// A random host, but in one of three cases the leader, where faults do the most damage.
    fn a_victim(&mut self) -> usize {
        let host = self.a_host();
        let leader = (0..self.setup.voters).find(|voter| self.leader(*voter).is_some());
        match leader {
            Some(leader) if self.random.one_in(3) => leader,
            _ => host,
        }
    }

    fn a_process(&mut self) -> Option<(usize, Key)> {
        let of_host = |host| self.keys(host).into_iter().map(move |key| (host, key));
        let all = Vec::from_iter((0..self.hosts.len()).flat_map(of_host));
        (!all.is_empty()).then(|| self.random.one_of(&all))
    }

    fn one_of_many(&mut self) {
        let length = self.between(LONG_MS.0, LONG_MS.1);
        let victim = self.a_victim();
        match self.random.below(21) {
            0..3 => {
                self.note(|| format!("host {victim} is cut off for {length:?}"));
                for other in 0..self.hosts.len() {
                    self.cut_link(victim, other, length);
                }
                self.count("hosts cut off");
            }
            3..5 => {
                let sides: Vec<bool> = self.hosts.iter().map(|_| self.random.one_in(2)).collect();
                self.note(|| format!("the network is split for {length:?}: {sides:?}"));
                for a in 0..sides.len() {
                    for b in (0..a).filter(|b| sides[*b] != sides[a]) {
                        self.cut_link(a, b, length);
                    }
                }
                self.count("networks split");
            }
            5 if self.random.one_in(2) => {
                self.note(|| format!("host {victim} does not reach the disks for {length:?}"));
                self.hosts[victim].disks_out_until = self.now + length;
                self.count("disks out of reach");
            }
            5 => {
                let other = self.a_host();
                self.note(|| format!("hosts {victim} and {other} are cut off for {length:?}"));
                self.cut_link(victim, other, length);
            }
            6..8 => {
                self.loss_permille = 20 + self.random.below(300);
                self.after(length, Event::Fault(Fault::LoseLess));
                self.count("losses");
            }
            8..11 => {
                self.strike(Fault::KillDaemon(victim, length));
                self.count("daemons killed");
            }
            11..13 => self.strike(Fault::PowerCut(victim, length)),
            13..15 => {
                if let Some((host, key)) = self.a_process() {
                    self.crash(host, key);
                    self.count("guests killed");
                }
            }
            15..17 => {
                if let Some((host, key)) = self.a_process() {
                    self.stop(host, key, length);
                    self.count("guests stopped from outside");
                }
            }
            20 => self.shut_down(victim, length),
            17 => {
                self.stop_daemon(victim, length);
                self.count("daemons stopped from outside");
            }
            _ => {
                // Stops the whole machine.
                self.stop_daemon(victim, length);
                for key in self.keys(victim) {
                    self.stop(victim, key, length);
                }
                self.count("hosts stopped");
            }
        }
    }

    /// Sometimes injects a fault within the few milliseconds in which a guest is handed over.
    pub(super) fn strike_handover(&mut self, source: (usize, Key), target: (usize, Key)) {
        if self.healing || !self.random.one_in(3) {
            return;
        }
        let moment = self.between(0, 12);
        let length = self.between(500, 40_000);
        let (host, key) = self.random.one_of(&[source, target]);
        self.note(|| format!("the handover of {} is struck", key.0));
        match self.random.below(8) {
            0 | 1 => {
                let cut = Fault::Cut(source.0, target.0, length);
                self.after(moment, Event::Fault(cut));
            }
            2 => self.after(moment, Event::Kill { host, key }),
            3 => self.stop(host, key, length),
            4 => self.after(moment, Event::Fault(Fault::PowerCut(host, length))),
            // The VM runs at the target, whose daemon cannot tell the log. Then one or both hosts lose power.
            5 | 6 => {
                self.strike(Fault::KillDaemon(target.0, length));
                for host in [host, target.0] {
                    let (moment, length) = (self.between(0, 1_500), self.between(500, 10_000));
                    self.after(moment, Event::Fault(Fault::PowerCut(host, length)));
                }
            }
            _ => self.strike(Fault::KillDaemon(host, length)),
        }
    }

    /// A host loses power: its daemon and its processes die.
    pub(super) fn cut_power(&mut self, host: usize) {
        self.kill_daemon(host);
        for key in self.keys(host) {
            self.crash(host, key);
        }
        self.count("power cuts");
    }

    /// Shuts down a host's VMs, and then cuts its power, whether or not they have finished.
    fn shut_down(&mut self, host: usize, length: Duration) {
        self.note(|| format!("host {host} shuts down for {length:?}"));
        if let Some(daemon) = &mut self.hosts[host].daemon {
            daemon.agent.set_shutting_down(true);
        }
        for key in self.keys(host) {
            let delay = self.between(10, 1_500);
            self.timer(host, key, delay, Timer::Interrupted);
        }
        let delay = self.between(500, 3_000);
        self.after(delay, Event::Fault(Fault::PowerOff(host, length)));
        self.count("host shutdowns");
    }

    fn stop_daemon(&mut self, host: usize, length: Duration) {
        self.note(|| format!("host {host}: daemon is stopped for {length:?}"));
        self.hosts[host].stopped_until = Some(self.now + length);
    }

    fn cut_link(&mut self, a: usize, b: usize, length: Duration) {
        let link = (a.min(b), a.max(b));
        if a != b && self.cut.insert(link) {
            self.after(length, Event::Fault(Fault::Mend(link.0, link.1)));
        }
    }

    /// A user sends a request to a random node.
    pub(super) fn user(&mut self, command: Command) {
        self.requests += 1;
        let mut bytes = [0xaa; 16];
        bytes[..8].copy_from_slice(&self.requests.to_le_bytes());
        let request = Some(RequestId::from_bytes(bytes));
        let host = self.a_host();
        let leader = self.hosts[host].daemon.as_ref().and_then(|d| d.leader);
        let leader = leader.unwrap_or(host);
        self.note(|| format!("a user at host {host} wants {command:?}"));
        // Some requests are sent twice. They must be executed only once.
        let times = 1 + self.random.below(2) as usize;
        for command in std::iter::repeat_n(command, times) {
            self.send(host, leader, Message::Propose(command, request));
        }
    }

    pub(super) fn id(&mut self) -> [u8; 16] {
        let mut bytes = [0xdd; 16];
        bytes[..8].copy_from_slice(&self.random.number().to_le_bytes());
        bytes
    }

    fn wish(&mut self) -> Option<Command> {
        // WRK-08 is about stopped VMs in shared pools, which are rare without a bias.
        if self.setup.has_workers && self.setup.has_jobs && self.random.one_in(16) {
            return Some(stop(self.truth.guest_named("g2")?.id));
        }
        if self.setup.has_jobs && self.random.one_in(2) {
            let id = self.id();
            return self.job_wish(id);
        }
        let guests: Vec<Guest> = self.truth.guests().cloned().collect();
        let guest = &guests[self.random.below(guests.len() as u64) as usize];
        let expected = None;
        let id = guest.id;
        match self.random.below(16) {
            0 => Some(stop(id)),
            1 => {
                let failover = match self.random.below(2) {
                    0 => FailoverPolicy::Never,
                    _ => FailoverPolicy::Restart { priority: 1 },
                };
                let options = [("image", "debian"), ("publish-tcp-8080", "80")];
                let (labels, options) = GuestOptions::split(options.into_iter().collect());
                Some(Command::Guest(GuestCommand::SetPolicy {
                    guest: id,
                    labels,
                    failover,
                    expected,
                    options,
                }))
            }
            2 => {
                let node = self.a_node();
                let operation = OperationId::from_bytes(self.id());
                // Only one drain at a time, because guests need other nodes to go to.
                (!self.truth.nodes().any(is_draining)).then_some(Command::Node(
                    NodeCommand::Drain {
                        node,
                        operation,
                        plan: None,
                        use_reserve: false,
                        stopped_vms: self.truth.supports_offline_migration(),
                        move_replicas: false,
                        stop_blocked_s: stop_blocked_s(&self.truth),
                    },
                ))
            }
            3 => {
                let mut nodes = self.truth.nodes();
                let busy = nodes.find(|node| node.scheduling != Scheduling::Enabled);
                busy.map(|node| uncordon(node.id))
            }
            // This command needs feature level 3.
            4 if self.setup.upgrades() => {
                let node = NodeId::from_bytes(self.id());
                Some(Command::Cluster(ClusterCommand::Revoke { node }))
            }
            4 => Some(Command::Cluster(ClusterCommand::Configure {
                settings: self.truth.settings().unchanged(),
                expected,
            })),
            12 => {
                let mut migrations = self.truth.migrations();
                let migration = migrations.find(|found| !found.phase.is_finished())?.id;
                Some(abort(migration, AbortCause::NotOpened))
            }
            13 | 14 => Some(Command::Migration(MigrationCommand::PrepareInPlace {
                migration: MigrationId::from_bytes(self.id()),
                guest: id,
            })),
            15 => self.rebalance_wish(&guests),
            5..8 => {
                let stopped = guests.iter().find(|guest| {
                    guest.intent == RunIntent::Stopped && guest.ownership.owner == Owner::Nobody
                })?;
                let node = self.place(stopped, Purpose::Start)?;
                Some(start(stopped.id, node))
            }
            _ => self.migration_wish(guest),
        }
    }

    pub(super) fn migration_wish(&mut self, guest: &Guest) -> Option<Command> {
        let target = self.place(guest, Purpose::Move)?;
        let prepare = MigrationCommand::Prepare {
            migration: MigrationId::from_bytes(self.id()),
            guest: guest.id,
            target,
            reason: MigrationReason::Asked,
            terms: Terms::default(),
            expected: None,
        };
        Some(Command::Migration(
            self.truth.with_own_volumes(guest.id, prepare),
        ))
    }

    /// Starts a rebalance of up to three random VMs, or aborts the one that is running.
    fn rebalance_wish(&mut self, guests: &[Guest]) -> Option<Command> {
        if let Some(active) = self.truth.active_rebalance() {
            return Some(Command::Rebalance(RebalanceCommand::Abort(active.id)));
        }
        let first = self.random.below(guests.len() as u64) as usize;
        let moves = guests[first..].iter().filter_map(|guest| {
            let Owner::Node { node: source, .. } = guest.ownership.owner else {
                return None;
            };
            Some(RebalanceMove {
                guest: guest.id,
                source,
                target: self.place(guest, Purpose::Move)?,
                reason: MoveReason::CpuWait,
                detail: String::new(),
                expected_gain: 0,
                wait_before: None,
                actual_gain: None,
                outcome: MoveOutcome::Pending,
            })
        });
        let moves = moves.take(3).collect();
        let id = RebalanceId::from_bytes(self.id());
        Some(Command::Rebalance(RebalanceCommand::Start {
            id,
            automatic: false,
            moves,
        }))
    }

    pub(super) fn a_node(&mut self) -> NodeId {
        let host = self.a_host();
        self.hosts[host].id
    }

    fn place(&self, guest: &Guest, purpose: Purpose) -> Option<NodeId> {
        let inventory = self.truth.inventory();
        let demand = Demand::new(&self.truth, inventory, guest, purpose);
        Scheduler::new().choose(inventory, &demand)
    }
}

const fn is_draining(node: &Node) -> bool {
    matches!(node.scheduling, Scheduling::Draining { .. })
}

impl Setup {
    /// A cluster of three to seven nodes, derived from the seed.
    pub(super) fn of_seed(seed: u64) -> Self {
        let mut random = godwit_control_plane::workload::Random::new(seed ^ 0x5eed);
        let nodes = 3 + random.below(5) as usize;
        Self {
            seed,
            nodes,
            voters: if nodes >= 5 && random.one_in(2) { 5 } else { 3 },
            broken: super::Broken::Nothing,
            has_jobs: false,
            has_workers: false,
            has_standbys: false,
            trace: false,
        }
    }
}
