//! True time and the queue of events.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, VecDeque};
use std::fmt::Display;
use std::time::Duration;

use godwit_control_plane::state::State;
use godwit_control_plane::workload::Random;
use godwit_proto::cluster::{
    Applied, Command, DesiredState, DiskLease, Entry, Heartbeat, HeartbeatAnswer, Ledger,
};
use godwit_proto::id::{GuestId, MigrationId, NodeId, RequestId};
use godwit_proto::peer::{StandbyFinding, StandbyQuery};

use super::checks::Checks;
use super::faults::Fault;
use super::hardware::Request;
use super::host::{Host, Key};
use super::log::Log;
use super::process::Timer;
use super::standby::Standbys;
use super::{Broken, FAULTS, HEALING, Setup};

/// The maximum number of lines in a trace.
const TRACE: usize = 1_000;
/// The maximum number of steps in a run.
const MAX_STEPS: u64 = 2_000_000;

/// A message between two machines.
#[derive(Clone, Debug)]
pub(super) enum Message {
    Vote { term: u64 },
    Voted { term: u64 },
    Append { term: u64, id: u64 },
    Appended { term: u64, id: u64 },
    Ping { term: u64, began: Duration },
    Pong { term: u64, began: Duration },
    Higher { term: u64 },
    Heartbeat(Heartbeat),
    Answer(HeartbeatAnswer),
    Push(DesiredState),
    Propose(Command, Option<RequestId>),
    Query(Key, StandbyQuery),
    Finding(Key, StandbyFinding),
    ToProcess(Key, Signal),
}

/// A message between two guest processes.
#[derive(Clone, Copy, Debug)]
pub(super) enum Signal {
    /// The source has sent the complete guest.
    Switch { migration: MigrationId, from: Key },
    /// The target has the complete guest.
    Ready { migration: MigrationId },
    /// The source will never run the guest again.
    Relinquish {
        migration: MigrationId,
        from: Key,
        memory: u64,
    },
    /// The target runs the guest.
    Taken { migration: MigrationId },
    /// The source died with memory that the target still needs.
    PagesLost,
}

#[derive(Clone, Debug)]
#[expect(clippy::large_enum_variant, reason = "most events are messages")]
pub(super) enum Event {
    /// A message arrives.
    Deliver {
        from: usize,
        to: usize,
        message: Message,
    },
    /// The daemon polls.
    Poll { host: usize, boot: u64 },
    /// A log entry is on a voter's disk.
    Synced {
        host: usize,
        boot: u64,
        term: u64,
        id: u64,
    },
    /// The ledger is on the disk.
    Recorded {
        host: usize,
        boot: u64,
        ledger: Ledger,
    },
    /// A timer fires in the guest process with this host, key and birth.
    Process(usize, Key, u64, Timer),
    /// A stopped process continues.
    Continue { host: usize, key: Key, birth: u64 },
    /// A daemon starts, unless it runs.
    StartDaemon { host: usize },
    /// A guest process reads the sector of its guest's lease.
    ReadSector { host: usize, key: Key, birth: u64 },
    /// A write to that sector ends. It has its record unless that is lost, and whether the process is told.
    WriteSector(usize, Key, Option<DiskLease>, bool),
    /// A request that the daemon no longer waits for arrives at the process with this host, key and birth.
    Request(usize, Key, u64, Request),
    /// A guest process is killed.
    Kill { host: usize, key: Key },
    /// VMs with a standby take a step.
    StepVms,
    /// A fault begins or ends.
    Fault(Fault),
}

pub(super) struct World {
    pub(super) setup: Setup,
    pub(super) random: Random,
    pub(super) now: Duration,
    pub(super) queue: BinaryHeap<Reverse<(Duration, u64)>>,
    pub(super) events: BTreeMap<u64, Event>,
    next_event: u64,
    pub(super) hosts: Vec<Host>,
    /// Cut links, in both directions.
    pub(super) cut: BTreeSet<(usize, usize)>,
    /// How many of a thousand messages are lost.
    pub(super) loss_permille: u64,
    pub(super) log: Log,
    /// The state that results from the committed log.
    pub(super) truth: State,
    /// The answers that users got, each with its entry.
    pub(super) acknowledged: Vec<(Entry, Applied)>,
    /// How often each guest's disks changed hands. The memory of a running guest must match.
    pub(super) disks: BTreeMap<GuestId, u64>,
    /// The sectors of guests' leases on shared disks.
    pub(super) sectors: BTreeMap<GuestId, DiskLease>,
    pub(super) checks: Checks,
    pub(super) standbys: Standbys,
    pub(super) births: u64,
    pub(super) requests: u64,
    pub(super) healing: bool,
    trace: VecDeque<String>,
    /// The first violation found.
    pub(super) wrong: Option<String>,
    /// Counts of events, to prove that a run covered them.
    pub(super) seen: BTreeMap<&'static str, u64>,
}

impl World {
    pub(super) fn at(&mut self, at: Duration, event: Event) {
        let number = self.next_event;
        self.next_event += 1;
        self.queue.push(Reverse((at.max(self.now), number)));
        self.events.insert(number, event);
    }

    pub(super) fn after(&mut self, delay: Duration, event: Event) {
        self.at(self.now + delay, event);
    }

    /// A random duration between two bounds, in milliseconds.
    pub(super) fn between(&mut self, least: u64, most: u64) -> Duration {
        let micros = least * 1000 + self.random.below((most - least) * 1000 + 1);
        Duration::from_micros(micros)
    }

    pub(super) fn send(&mut self, from: usize, to: usize, message: Message) {
        if self.random.below(1000) < self.loss_permille && from != to {
            return;
        }
        // When the broken rule is about late answers, answers are late.
        let is_late =
            self.setup.broken == Broken::FromArrival && matches!(message, Message::Answer(_));
        let delay = match self.random.below(200) {
            _ if from == to => Duration::ZERO,
            _ if is_late => self.between(500, 2500),
            0..3 => self.between(100, 2500),
            3..10 => self.between(5, 100),
            _ => self.between(0, 3),
        };
        let delay = delay + self.retransmissions(from, to);
        self.after(delay, Event::Deliver { from, to, message });
    }

    pub(super) fn is_cut(&self, a: usize, b: usize) -> bool {
        self.cut.contains(&(a.min(b), a.max(b)))
    }

    pub(super) fn host_of(&self, id: NodeId) -> usize {
        let position = self.hosts.iter().position(|host| host.id == id);
        position.expect("every node is a host here")
    }

    pub(super) fn clock(&self, host: usize) -> Duration {
        self.hosts[host].clock(self.now)
    }

    pub(super) fn count(&mut self, what: &'static str) {
        *self.seen.entry(what).or_insert(0) += 1;
    }

    pub(super) fn note(&mut self, what: impl FnOnce() -> String) {
        if !self.setup.trace {
            return;
        }
        if self.trace.len() == TRACE {
            self.trace.pop_front();
        }
        let line = format!("{:>10.4} {}", self.now.as_secs_f64(), what());
        self.trace.push_back(line);
    }

    pub(super) fn note_process(&mut self, host: usize, key: Key, what: impl Display) {
        self.note(|| format!("host {host}: {} at {} {what}", key.0, key.1));
    }

    pub(super) fn fail(&mut self, what: String) {
        if self.wrong.is_none() {
            self.note(|| format!("WRONG {what}"));
            self.wrong = Some(what);
        }
    }

    /// Runs until `end`, or until a violation is found.
    pub(super) fn until(&mut self, end: Duration) {
        let mut steps = 0;
        while let Some(Reverse((at, number))) = self.queue.peek().copied() {
            if at > end || self.wrong.is_some() {
                break;
            }
            self.queue.pop();
            steps += 1;
            if steps > MAX_STEPS {
                self.fail(format!("{MAX_STEPS} steps by {at:?}"));
            }
            self.now = at;
            let event = self.events.remove(&number);
            self.happen(event.expect("each number has an event"));
        }
    }

    /// Runs the whole simulation and returns the counts of events.
    pub(super) fn run(mut self) -> Result<BTreeMap<&'static str, u64>, Failure> {
        let end = FAULTS + HEALING;
        let mut next = FAULTS + Duration::from_secs(30);
        loop {
            self.until(next);
            self.now = next;
            if self.wrong.is_some() || next == end || self.unhealed().is_empty() {
                break;
            }
            next = (next + Duration::from_secs(10)).min(end);
        }
        if self.wrong.is_none()
            && matches!(self.setup.broken, Broken::Nothing | Broken::SingleReport)
        {
            self.check_acknowledged();
            self.check_healed();
            self.check_upgraded();
        }
        match self.wrong.take() {
            None => Ok(self.seen),
            Some(what) => Err(Failure {
                setup: self.setup,
                what,
                trace: self.shown(),
            }),
        }
    }

    /// The trace, with names instead of ids.
    fn shown(&self) -> String {
        let mut shown = String::from_iter(self.trace.iter().flat_map(|line| [line.as_str(), "\n"]));
        for (number, host) in self.hosts.iter().enumerate() {
            shown = shown.replace(&format!("{:?}", host.id), &format!("n{number}"));
            shown = shown.replace(&host.id.to_string(), &format!("n{number}"));
        }
        for guest in self.truth.guests() {
            shown = shown.replace(&format!("{:?}", guest.id), &guest.meta.name);
            shown = shown.replace(&guest.id.to_string(), &guest.meta.name);
        }
        shown
    }

    fn happen(&mut self, event: Event) {
        match event {
            Event::Deliver { from, to, message } => {
                if self.is_cut(from, to) {
                    return;
                }
                match message {
                    Message::ToProcess(key, signal) => self.signalled(from, to, key, signal),
                    message => self.for_daemon(Event::Deliver { from, to, message }, to, None),
                }
            }
            Event::Poll { host, boot }
            | Event::Synced { host, boot, .. }
            | Event::Recorded { host, boot, .. } => self.for_daemon(event, host, Some(boot)),
            Event::Process(host, key, birth, timer) => self.process_timer(host, key, birth, timer),
            Event::Continue { host, key, birth } => self.go_on(host, key, birth),
            Event::StartDaemon { host } => self.start_daemon(host),
            Event::Request(host, key, birth, request) => {
                self.serve_late(host, key, birth, &request);
            }
            Event::Kill { host, key } => self.crash(host, key),
            Event::ReadSector { host, key, birth } => self.read_sector(host, key, birth),
            Event::WriteSector(host, key, record, told) => {
                self.write_sector(host, key, record, told);
            }
            Event::StepVms => self.step_vms(),
            Event::Fault(fault) => self.strike(fault),
        }
    }

    /// Handles an event for a daemon, now or when the daemon continues.
    fn for_daemon(&mut self, event: Event, host: usize, boot: Option<u64>) {
        let found = &self.hosts[host];
        if found.daemon.is_none() || boot.is_some_and(|boot| boot != found.boot) {
            return;
        }
        match found.stopped_until {
            Some(until) if until > self.now => self.at(until, event),
            _ => {
                self.hosts[host].stopped_until = None;
                self.daemon_event(host, event);
            }
        }
    }

    pub(super) fn empty(setup: Setup, hosts: Vec<Host>, truth: State) -> Self {
        Self {
            setup,
            random: Random::new(setup.seed),
            now: Duration::ZERO,
            queue: BinaryHeap::new(),
            events: BTreeMap::new(),
            next_event: 0,
            hosts,
            cut: BTreeSet::new(),
            loss_permille: 0,
            log: Log::default(),
            truth,
            acknowledged: Vec::new(),
            disks: BTreeMap::new(),
            sectors: BTreeMap::new(),
            checks: Checks::default(),
            standbys: Standbys::default(),
            births: 0,
            requests: 0,
            healing: false,
            trace: VecDeque::new(),
            wrong: None,
            seen: BTreeMap::new(),
        }
    }
}

/// The violation found in a run.
#[derive(Debug)]
pub(super) struct Failure {
    pub(super) setup: Setup,
    pub(super) what: String,
    pub(super) trace: String,
}
