//! A model checker for the migration of a guest from node A to node B.
//!
//! The cluster's state, the agents of three nodes and the runners of the guest's processes are the
//! production code. The following may happen at any moment and in any order:
//!
//! - A node receives its desired state, late or never, and acts on it.
//! - The source process asks to switch, gives the guest up or keeps it. The handover message
//!   arrives or is lost.
//! - The target gives up waiting.
//! - A process crashes.
//! - A node's lease lapses, its guests are started elsewhere, and the node returns.
//!
//! The model has no time: when a lease lapses, it has already run out at its node. [Another
//! model](crate::ownership) checks that this holds. It also has no sequences of migrations and no
//! crashing daemons: `godwit-simulation` covers both, but not exhaustively.

use std::fmt::Write as _;
use std::time::Duration;

use godwit_proto::cluster::{
    AbortCause, Command, FailoverPolicy, HeartbeatAnswer, Labels, LeaseAnswer, LeaseState, Ledger,
    MigrationPhase, NodeState, ObservedState, Owner, Pledge, Window,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{Epoch, GuestId, MigrationId, NodeId, Revision};
use xxhash_rust::xxh3::xxh3_64;

use super::proposals::Proposals;
use super::{Action, Agent, Doing, End, Found, Launch, MigrationPeers, Sending, Stage};
use crate::controller::desired;
use crate::lease::ClockBound;
use crate::ownership::{Origin, RunCommand, RunEvent, Runner};
use crate::plan;
use crate::state::tests::commands;
use crate::workload::Workload;

mod search;

const MIGRATION: MigrationId = MigrationId::from_bytes([7; 16]);
/// Longer than any lease.
const LONG: Duration = Duration::from_secs(100);

/// The faults that may still occur.
#[derive(Clone, Copy, Debug, Hash)]
struct Faults {
    crashes: u8,
    lapses: u8,
}

/// Which rule to break on purpose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Broken {
    Nothing,
    /// The source hands the guest over, but keeps the right to run it.
    KeepsRight,
}

#[derive(Clone, Debug)]
struct Process {
    epoch: Epoch,
    runner: Runner,
    leased: bool,
    /// The copy of the guest in this process; each run creates a new copy. `None` if the guest
    /// boots from its disks.
    copy: Option<u32>,
    receiving: bool,
    sending: Option<Stage>,
    successor: Epoch,
    /// The target has confirmed that it has the guest.
    taken: bool,
    ran: bool,
    ended: Option<End>,
}

#[derive(Clone, Debug)]
struct Host {
    id: NodeId,
    agent: Agent,
    now: Duration,
    processes: Vec<Process>,
}

#[derive(Clone, Debug)]
struct World {
    cluster: Workload,
    guest: GuestId,
    hosts: Vec<Host>,
    faults: Faults,
    broken: Broken,
    /// The newest copy of the guest: the last one that ran.
    newest: u32,
    /// The handover message in flight, as (epoch of the source, epoch of the target).
    word: Option<(Epoch, Epoch)>,
    /// The revision at which the window was opened.
    opened: Option<Revision>,
    wrong: Option<String>,
}

fn error() -> CodedError {
    CodedError::new(ErrorCode::Other, "so it happened")
}

impl Process {
    /// Only the target of a migration has [`Origin::Moved`].
    fn new(epoch: Epoch, leased: bool, origin: Origin) -> Self {
        Self {
            epoch,
            runner: Runner::new(epoch, leased, origin),
            leased,
            copy: None,
            receiving: origin == Origin::Moved,
            sending: None,
            successor: Epoch::new(0),
            taken: false,
            ran: false,
            ended: None,
        }
    }

    fn runs(&self) -> bool {
        let switches = self.sending == Some(Stage::MaySwitch);
        self.runner.is_running() && !switches && self.ended.is_none()
    }

    fn is_serving(&self) -> bool {
        let stage = self.sending.as_ref();
        matches!(stage, Some(Stage::Relinquished { serving: true, .. }))
    }

    fn found(&self, guest: GuestId) -> Found {
        let doing = match &self.ended {
            Some(end) => Doing::Ended(end.clone()),
            None if self.receiving => Doing::Receiving {
                migration: MIGRATION,
                token: Some("token".into()),
            },
            None if self.runner.is_running() => Doing::Running,
            None if self.copy.is_none() => Doing::Starting,
            None => Doing::Paused,
        };
        let sending = self.sending.clone().map(|stage| Sending {
            migration: MIGRATION,
            stage,
        });
        Found {
            guest,
            epoch: self.epoch,
            leased: self.leased,
            doing,
            is_unread: false,
            sending,
            receipt: None,
            standby: None,
        }
    }
}

impl World {
    /// The guest runs on the first node and is to move to the second.
    fn new(failover: FailoverPolicy, faults: Faults, broken: Broken) -> Self {
        let mut cluster = Workload::of_nodes(0, 3);
        let nodes = [1, 2, 3].map(|number| NodeId::from_bytes([number; 16]));
        for (number, node) in (1..).zip(nodes) {
            let mut report = Workload::of_nodes(0, 9).node(0);
            (report.id, report.name) = (node, format!("n{number}"));
            cluster.apply(commands::join(report, false)).unwrap();
            cluster.apply(commands::grant_lease(node)).unwrap();
        }
        let mut new = cluster.guest();
        new.template.volumes.clear();
        new.template.networks.clear();
        new.template.node_selector = Labels::none();
        new.labels = Labels::none();
        new.failover = failover;
        let guest = new.id;
        cluster.make(new);
        cluster.apply(commands::start(guest, nodes[0])).unwrap();
        cluster.report(guest, ObservedState::Running).unwrap();
        let hosts = nodes.iter().map(|node| {
            let begun = Epoch::new(u64::from(*node == nodes[0]));
            let ledger = Ledger {
                seen: Revision::new(0),
                pledges: vec![Pledge {
                    guest,
                    begun,
                    spent: Epoch::new(0),
                }],
            };
            Host {
                id: *node,
                agent: Agent::new(*node, ClockBound::DEFAULT, &ledger),
                now: Duration::ZERO,
                processes: Vec::new(),
            }
        });
        let mut world = Self {
            guest,
            hosts: hosts.collect(),
            faults,
            broken,
            newest: 0,
            word: None,
            opened: None,
            wrong: None,
            cluster,
        };
        let leased = failover != FailoverPolicy::Never;
        let first = Process::new(Epoch::new(1), leased, Origin::Fresh);
        world.hosts[0].processes.push(first);
        world.hear(0);
        world.tell(0, Epoch::new(1), RunEvent::Tick);
        world.commit(commands::prepare(MIGRATION, guest, nodes[1]));
        world
    }

    fn commit(&mut self, command: Command) {
        let opens = command == commands::open_window(MIGRATION);
        // Outdated commands are refused.
        if let Ok(applied) = self.cluster.apply(command)
            && opens
        {
            self.opened = Some(applied.revision);
        }
    }

    fn process(&mut self, host: usize, epoch: Epoch) -> Option<&mut Process> {
        let mut processes = self.hosts[host].processes.iter_mut();
        processes.find(|process| process.epoch == epoch && process.ended.is_none())
    }

    fn tell(&mut self, host: usize, epoch: Epoch, event: RunEvent) {
        let now = self.hosts[host].now;
        if let Some(process) = self.process(host, epoch)
            && process.runner.handle(event, now) == Some(RunCommand::Destroy)
        {
            process.ended = Some(End::Stopped);
        }
        self.look();
    }

    /// Checks that at most one process runs the guest, and only with the newest copy.
    fn look(&mut self) {
        let mut running = 0;
        for host in &mut self.hosts {
            for process in &mut host.processes {
                let runs = process.runs();
                running += u32::from(runs);
                if runs && !process.ran {
                    if process.copy.is_some_and(|copy| copy != self.newest) {
                        self.wrong = Some(format!("an old copy runs under {}", process.epoch));
                    }
                    self.newest += 1;
                    process.copy = Some(self.newest);
                }
                process.ran = runs;
            }
        }
        if running > 1 {
            self.wrong = Some(format!("{running} run at once"));
        }
    }

    /// A node gets an answer from the leader.
    fn hear(&mut self, host: usize) {
        let state = &self.cluster.state;
        let id = self.hosts[host].id;
        let lease = state.lease(id).unwrap();
        let held = lease.state == LeaseState::Held;
        let wanted = desired(state, id);
        // Whether the target has received the open window, which the leader knows from its
        // heartbeat.
        let target = self.hosts[1].agent.desired();
        let knows = self
            .opened
            .zip(target)
            .is_some_and(|(opened, told)| told.revision >= opened);
        let answer = HeartbeatAnswer {
            sequence: 1,
            lease: match held {
                true => LeaseAnswer::Renewed {
                    incarnation: lease.incarnation,
                    valid_for_ms: lease.profile.duration_ms,
                },
                false => LeaseAnswer::NotHeld,
            },
            renew_ms: 1000,
            desired: Some(wanted),
            silent: Vec::new(),
            informed: Vec::from_iter((knows && host == 0).then_some(MIGRATION)),
            extension: None,
        };
        let Host { agent, now, .. } = &mut self.hosts[host];
        agent.answered(*now, &answer).unwrap();
        self.prove(host);
    }

    fn prove(&mut self, host: usize) {
        let proofs: Vec<_> = self.hosts[host].agent.proofs().collect();
        for proof in proofs {
            let (epoch, until) = (proof.epoch, proof.until);
            self.tell(host, epoch, RunEvent::NodeLease { epoch, until });
        }
    }

    /// A node carries out the actions of its agent.
    fn act(&mut self, host: usize) {
        for _ in 0..4 {
            let Host {
                agent,
                now,
                processes,
                ..
            } = &mut self.hosts[host];
            let found = processes.iter().map(|process| process.found(self.guest));
            let found: Vec<_> = found.collect();
            // Forget past proposals, because each may have been lost.
            agent.proposals = Proposals::default();
            let peers = MigrationPeers::read(&self.cluster.state, agent.node, &found);
            agent.set_peers(peers);
            let actions = agent.decide(*now, &found);
            let mut again = false;
            for action in actions {
                match action {
                    Action::Record(ledger) => {
                        self.hosts[host].agent.recorded(&ledger);
                        again = true;
                    }
                    Action::Propose(command) => self.commit(command),
                    action => self.carry_out(host, action),
                }
            }
            if !again {
                return;
            }
        }
    }

    fn carry_out(&mut self, host: usize, action: Action) {
        match action {
            Action::Start(launch) => {
                self.launch(host, &launch);
                self.tell(host, launch.epoch, RunEvent::Tick);
            }
            Action::PrepareReceive { launch, .. } => self.launch(host, &launch),
            Action::Stop { epoch, .. } => self.end(host, epoch, End::Stopped),
            Action::Destroy { epoch, .. } => {
                let processes = &mut self.hosts[host].processes;
                processes.retain(|process| process.epoch != epoch);
            }
            Action::SetLeased { epoch, leased, .. } => {
                self.tell(host, epoch, RunEvent::Leased(leased));
            }
            Action::Revive { from, epoch, .. } => {
                if let Some(process) = self.process(host, from) {
                    process.runner = Runner::new(epoch, process.leased, Origin::Fresh);
                    process.epoch = epoch;
                    process.sending = None;
                    process.taken = false;
                }
                self.tell(host, epoch, RunEvent::Tick);
                self.prove(host);
            }
            Action::BeginSend {
                epoch, successor, ..
            } => {
                if let Some(process) = self.process(host, epoch) {
                    process.sending = Some(Stage::Copying);
                    process.successor = successor;
                }
            }
            Action::AllowSwitch { .. } => {
                self.each_sending(host, |stage| {
                    (*stage == Stage::WantsWindow).then_some(Stage::MaySwitch)
                });
            }
            Action::CancelSend { .. } => self.each_sending(host, |stage| {
                let before = matches!(
                    stage,
                    Stage::Copying | Stage::WantsWindow | Stage::MaySwitch
                );
                before.then(|| Stage::Kept(error()))
            }),
            Action::Record(_) | Action::Propose(_) => {}
            action => unreachable!("there is no standby: {action:?}"),
        }
        self.look();
    }

    fn launch(&mut self, host: usize, launch: &Launch) {
        let process = Process::new(launch.epoch, launch.leased, launch.origin);
        self.hosts[host].processes.push(process);
        self.prove(host);
    }

    fn each_sending(&mut self, host: usize, next: impl Fn(&Stage) -> Option<Stage>) {
        for process in &mut self.hosts[host].processes {
            if process.ended.is_none()
                && let Some(next) = process.sending.as_ref().and_then(&next)
            {
                process.sending = Some(next);
            }
        }
        self.look();
    }

    fn end(&mut self, host: usize, epoch: Epoch, end: End) {
        if let Some(process) = self.process(host, epoch) {
            process.runner.relinquish();
            process.ended = Some(end);
        }
        self.look();
    }

    /// The host of the target process that waits for this epoch.
    fn target_of(&self, successor: Epoch) -> Option<usize> {
        let waits = |host: &Host| {
            let mut processes = host.processes.iter();
            processes.any(|process| {
                process.epoch == successor && process.receiving && process.ended.is_none()
            })
        };
        self.hosts.iter().position(waits)
    }

    /// All successor states. The first ones are free of faults.
    fn next(&self) -> Vec<World> {
        let mut next = Vec::new();
        let mut try_out = |change: &dyn Fn(&mut World)| {
            let mut world = self.clone();
            change(&mut world);
            next.push(world);
        };
        for host in 0..self.hosts.len() {
            try_out(&|world| world.hear(host));
            try_out(&|world| world.act(host));
            for process in &self.hosts[host].processes {
                if process.ended.is_none() {
                    self.next_of(host, process, &mut try_out);
                }
            }
            self.next_lease(host, &mut try_out);
        }
        if let Some((from, to)) = self.word
            && let Some(host) = self.target_of(to)
        {
            try_out(&|world| world.hand_over(host, from, to));
        }
        for step in plan::fail_over(&self.cluster.state).steps {
            try_out(&|world| world.commit(Command::Guest(step.to_fail_over())));
        }
        let state = &self.cluster.state;
        let migration = state.migration(MIGRATION).unwrap();
        let lost = |id| state.node(id).unwrap().state == NodeState::Lost;
        if migration.phase == MigrationPhase::Prepared
            && (lost(migration.source) || lost(migration.target))
        {
            let abort = commands::abort(MIGRATION, AbortCause::NotOpened, error());
            try_out(&|world| world.commit(abort.clone()));
        }
        next
    }

    /// The steps that a process may take on its own.
    fn next_of(
        &self,
        host: usize,
        process: &Process,
        try_out: &mut impl FnMut(&dyn Fn(&mut World)),
    ) {
        let epoch = process.epoch;
        let mut becomes = |stage: Stage| {
            try_out(&|world| {
                if let Some(process) = world.process(host, epoch) {
                    process.sending = Some(stage.clone());
                }
                world.look();
            });
        };
        match &process.sending {
            Some(Stage::Copying) => {
                becomes(Stage::WantsWindow);
                becomes(Stage::Kept(error()));
            }
            Some(Stage::WantsWindow) => becomes(Stage::Kept(error())),
            Some(Stage::MaySwitch) => {
                becomes(Stage::Kept(error()));
                if self.target_of(process.successor).is_some() {
                    try_out(&|world| world.give_up(host, epoch));
                }
            }
            Some(Stage::Relinquished {
                serving: true,
                lost: None,
            }) => becomes(Stage::Relinquished {
                serving: false,
                // The target has all memory, or it did not answer for too long.
                lost: (!process.taken).then(error),
            }),
            _ => {}
        }
        if process.receiving {
            try_out(&|world| world.end(host, epoch, End::NeverRan(error())));
        }
        if self.faults.crashes > 0 {
            try_out(&|world| {
                world.faults.crashes -= 1;
                world.crash(host, epoch);
            });
        }
    }

    fn next_lease(&self, host: usize, try_out: &mut impl FnMut(&dyn Fn(&mut World))) {
        let node = self.hosts[host].id;
        let state = &self.cluster.state;
        let lease = state.lease(node).unwrap();
        match lease.state {
            // Nothing depends on the third node's lease.
            LeaseState::Held if self.faults.lapses > 0 && host < 2 => try_out(&|world| {
                world.faults.lapses -= 1;
                world.hosts[host].now += LONG;
                let processes = world.hosts[host].processes.iter();
                let epochs: Vec<_> = processes.map(|process| process.epoch).collect();
                for epoch in epochs {
                    world.tell(host, epoch, RunEvent::Tick);
                }
                world.commit(commands::lapse(state, node));
            }),
            LeaseState::Held => {}
            LeaseState::Lapsed => try_out(&|world| world.commit(commands::grant_lease(node))),
        }
    }

    /// The target has the complete guest: the source gives it up and sends the handover message.
    fn give_up(&mut self, host: usize, epoch: Epoch) {
        let broken = self.broken;
        let Some(process) = self.process(host, epoch) else {
            return;
        };
        let successor = process.successor;
        if broken != Broken::KeepsRight {
            process.runner.relinquish();
        }
        process.sending = Some(Stage::Relinquished {
            serving: true,
            lost: None,
        });
        self.word = Some((epoch, successor));
        self.look();
    }

    fn hand_over(&mut self, host: usize, from: Epoch, to: Epoch) {
        let mut copy = None;
        for process in self.hosts.iter_mut().flat_map(|host| &mut host.processes) {
            if process.epoch == from {
                process.taken = true;
                copy = process.copy;
            }
        }
        self.word = None;
        if let Some(process) = self.process(host, to) {
            process.receiving = false;
            process.copy = copy;
        }
        self.tell(host, to, RunEvent::HandedOver);
    }

    fn crash(&mut self, host: usize, epoch: Epoch) {
        let process = self.process(host, epoch).unwrap();
        let (needed, successor) = (process.is_serving() && process.taken, process.successor);
        self.end(host, epoch, End::Failed(error()));
        for other in 0..self.hosts.len() {
            if needed {
                // The target's guest needs memory that is lost with this process.
                self.end(other, successor, End::Failed(error()));
            }
        }
    }

    /// A digest of what distinguishes states. Times are left out.
    fn digest(&self) -> u64 {
        let state = &self.cluster.state;
        let guest = state.guest(self.guest).unwrap();
        let migration = state.migration(MIGRATION).unwrap();
        let mut text = format!(
            "{:?}{:?}{:?}{:?}{:?}{}{:?}",
            guest.ownership,
            guest.intent,
            std::mem::discriminant(&guest.observed.state),
            std::mem::discriminant(&migration.phase),
            migration.token,
            migration.memory_follows,
            (self.faults, self.word),
        );
        for host in &self.hosts {
            let lease = state.lease(host.id).unwrap();
            let told = host.agent.desired().map(|told| {
                let guests = told.guests.iter();
                let guests = guests.map(|guest| {
                    let observed = std::mem::discriminant(&guest.observed);
                    (guest.epoch, guest.revives, &guest.role, observed)
                });
                (guests.collect::<Vec<_>>(), told.incarnation, &told.serves)
            });
            let _ = write!(text, "{:?}{}", lease.state, lease.incarnation);
            let _ = write!(text, "{told:?}{:?}", host.agent.informed);
            let _ = write!(text, "{:?}{:?}", host.agent.ledger, host.agent.due);
            let proofs = host.agent.proofs().filter(|proof| proof.until > host.now);
            let _ = write!(text, "{}", proofs.count());
            for process in &host.processes {
                let is_newest = process.copy.map(|copy| copy == self.newest);
                let deadline = process.runner.deadline().is_some_and(|at| at > host.now);
                let ended = process.ended.as_ref().map(std::mem::discriminant);
                let stage = process.sending.as_ref().map(std::mem::discriminant);
                let right = (process.runs(), process.runner.is_running(), deadline);
                let copy = (is_newest, process.receiving, process.taken, ended);
                let all = (process.epoch, right, copy, stage, process.is_serving());
                let _ = write!(text, "{all:?}");
            }
        }
        xxh3_64(text.as_bytes())
    }

    /// Whether the guest runs, or is known to have failed.
    fn is_settled(&self) -> bool {
        let guest = self.cluster.state.guest(self.guest).unwrap();
        let runs = self.hosts.iter().flat_map(|host| &host.processes);
        let runs = runs.filter(|process| process.runs()).count() == 1;
        let failed = matches!(guest.observed.state, ObservedState::Failed(_));
        let moves = matches!(guest.ownership.owner, Owner::Moving(handoff) if handoff.window == Window::Open);
        (runs || failed) && !moves
    }
}
