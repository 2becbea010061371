//! A node's daemon: passes messages to the controller and the agent, and carries out what they
//! decide.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use godwit_control_plane::agent::{Action, Agent, Found, MigrationPeers};
use godwit_proto::cluster::{
    Command, DesiredState, Heartbeat, HeartbeatAnswer, Ledger, NodeCommand,
};
use godwit_proto::id::{JobId, Revision};

use super::Broken;
use super::log::{Leader, pretend_quorum};
use super::process::Timer;
use super::world::{Event, Message, World};

/// How often a leader asks a quorum whether it still leads.
const PING: Duration = Duration::from_millis(300);
/// The range of intervals at which a daemon polls, in milliseconds.
const POLL_MS: (u64, u64) = (80, 240);
/// The minimum time before the same desired state is sent again.
const PUSH_AGAIN: Duration = Duration::from_millis(500);

pub(super) enum Role {
    Follower,
    Candidate { term: u64, votes: BTreeSet<usize> },
    Leader(Box<Leader>),
}

pub(super) struct Daemon {
    pub(super) agent: Agent,
    pub(super) role: Role,
    /// The last known leader.
    pub(super) leader: Option<usize>,
    pub(super) election_at: Duration,
    ping_at: Duration,
    heartbeat_at: Duration,
    sequence: u64,
    /// When each heartbeat was sent, by this host's clock.
    asked: BTreeMap<u64, Duration>,
    /// The ledger that is being written.
    writing: Option<Ledger>,
    pub(super) attempts: BTreeMap<JobId, super::jobs::Attempt>,
    pub(super) changes: BTreeMap<super::host::Key, super::hot_plug::Attempt>,
}

impl Daemon {
    pub(super) fn as_leader(&mut self) -> Option<&mut Leader> {
        match &mut self.role {
            Role::Leader(leader) => Some(leader),
            _ => None,
        }
    }
}

impl World {
    /// Starts a daemon, with only its disk and the existing guest processes.
    pub(super) fn start_daemon(&mut self, host: usize) {
        if self.hosts[host].daemon.is_some() {
            return;
        }
        let clock = self.clock(host);
        let election_at = self.election_time(host);
        let bound = self.setup.bound();
        let found = &mut self.hosts[host];
        found.boot += 1;
        found.stopped_until = None;
        let ledger = match self.setup.broken {
            Broken::NoLedger => Ledger::default(),
            _ => found.disk.ledger.clone(),
        };
        found.daemon = Some(Daemon {
            agent: Agent::new(found.id, bound, &ledger),
            role: Role::Follower,
            leader: None,
            election_at,
            ping_at: clock,
            heartbeat_at: clock,
            sequence: 0,
            asked: BTreeMap::new(),
            writing: None,
            attempts: BTreeMap::new(),
            changes: BTreeMap::new(),
        });
        for process in found.processes.values_mut() {
            process.unread = true;
        }
        for key in self.keys(host) {
            let delay = self.between(1, 600);
            self.timer(host, key, delay, Timer::Adopted);
        }
        self.note(|| format!("host {host}: daemon starts"));
        self.poll_again(host);
    }

    /// Kills a daemon. The ledger that it was writing may be on the disk or not.
    pub(super) fn kill_daemon(&mut self, host: usize) {
        let Some(daemon) = self.hosts[host].daemon.take() else {
            return;
        };
        self.note(|| format!("host {host}: daemon dies"));
        let written = self.random.one_in(2);
        let found = &mut self.hosts[host];
        found.boot += 1;
        if let Some(ledger) = daemon.writing.filter(|_| written) {
            found.disk.ledger = ledger;
        }
        for key in self.keys(host) {
            if self.process(host, key).is_none() {
                self.end_unseen(host, key);
            }
        }
    }

    fn poll_again(&mut self, host: usize) {
        let boot = self.hosts[host].boot;
        let delay = self.between(POLL_MS.0, POLL_MS.1);
        self.after(delay, Event::Poll { host, boot });
    }

    pub(super) fn daemon_event(&mut self, host: usize, event: Event) {
        match event {
            Event::Poll { .. } => {
                self.poll(host);
                self.poll_again(host);
            }
            Event::Synced { term, id, .. } => self.synced(host, term, id),
            Event::Recorded { ledger, .. } => self.recorded(host, &ledger),
            Event::Deliver { from, message, .. } => self.message(host, from, message),
            _ => {}
        }
    }

    fn message(&mut self, host: usize, from: usize, message: Message) {
        match message {
            Message::Vote { term } => self.asked_for_vote(host, from, term),
            Message::Voted { term } => self.voted(host, from, term),
            Message::Append { term, id } => self.append(host, from, term, id),
            Message::Appended { term, id } => self.appended(host, from, term, id),
            Message::Ping { term, began } => self.pinged(host, from, term, began),
            Message::Pong { term, began } => self.ponged(host, from, term, began),
            Message::Higher { term } => self.see_term(host, term),
            Message::Heartbeat(heartbeat) => self.heard(host, from, &heartbeat),
            Message::Answer(answer) => self.answered(host, &answer),
            Message::Push(desired) => self.learn(host, &desired),
            Message::Propose(command, request) => {
                if self.leader(host).is_some() && self.passes_level_gate(host, &command) {
                    self.propose(host, command, request);
                }
            }
            Message::Query(key, query) => self.queried(host, from, key, query),
            Message::Finding(key, finding) => self.record_finding(host, key, finding),
            Message::ToProcess(..) => {}
        }
    }

    fn poll(&mut self, host: usize) {
        let clock = self.clock(host);
        let is_voter = host < self.setup.voters;
        let Some(daemon) = &mut self.hosts[host].daemon else {
            return;
        };
        match daemon.role {
            Role::Leader(_) => {
                if clock >= daemon.ping_at {
                    daemon.ping_at = clock + PING;
                    self.ping(host);
                }
                self.raise_level(host);
                self.read_disk_leases(host);
                self.lead(host);
            }
            Role::Follower | Role::Candidate { .. } => {
                if is_voter && clock >= daemon.election_at {
                    self.campaign(host);
                }
            }
        }
        let daemon = self.hosts[host].daemon.as_mut();
        if daemon.is_some_and(|daemon| daemon.agent.renew_from_extension(clock)) {
            self.prove(host);
        }
        let due = self.hosts[host].daemon.as_ref();
        if due.is_some_and(|daemon| clock >= daemon.heartbeat_at) {
            self.beat(host);
        }
        self.advance_view(host, 0);
        if self.setup.has_standbys {
            self.supervise_replicas(host);
        }
        if self.setup.has_jobs {
            self.work_on_jobs(host);
        }
        if self.setup.changes_hardware() {
            self.apply_controls(host);
        }
        if self.random.one_in(8) {
            let more = self.random.below(20) as usize;
            self.advance_view(host, more);
        }
        self.act(host);
    }

    /// Advances the state that a host decides on to that of its desired state, and then by up to `more` entries.
    pub(super) fn advance_view(&mut self, host: usize, more: usize) {
        let host = &mut self.hosts[host];
        let desired = host.daemon.as_ref().and_then(|it| it.agent.desired());
        let wanted = desired.map(|desired| desired.revision).unwrap_or_default();
        let (view, applied) = &mut host.view;
        let at_least = *applied + more;
        while let Some(entry) = self.log.entries.get(*applied)
            && (view.revision() < wanted || *applied < at_least)
        {
            view.apply(entry);
            *applied += 1;
        }
    }

    /// The leader's work when something has changed or time has passed.
    pub(super) fn lead(&mut self, host: usize) {
        let clock = self.clock(host);
        let found = &mut self.hosts[host];
        let Some(leader) = found.daemon.as_mut().and_then(Daemon::as_leader) else {
            return;
        };
        let Some(controller) = &mut leader.controller else {
            return;
        };
        let mut commands = controller.tick(clock, &found.replica);
        if self.setup.broken == Broken::ForwardedLapse
            && found.replica.reign() != self.truth.reign()
        {
            let mut deposed = controller.clone();
            pretend_quorum(&mut deposed, clock);
            let more = deposed.tick(clock, &found.replica).into_iter();
            commands.extend(
                more.filter(|one| matches!(one, Command::Node(NodeCommand::LapseLease { .. }))),
            );
        }
        let mut pushes = Vec::new();
        let revision = found.replica.revision();
        for node in controller.outdated(&found.replica).collect::<Vec<_>>() {
            let pushed = leader.pushed.get(&node);
            let again =
                |(to, at): &(Revision, Duration)| *to < revision || clock >= *at + PUSH_AGAIN;
            if pushed.is_none_or(again)
                && let Some(desired) = controller.push(node, &found.replica)
            {
                leader.pushed.insert(node, (revision, clock));
                pushes.push((node, desired));
            }
        }
        for (node, desired) in pushes {
            let to = self.host_of(node);
            self.send(host, to, Message::Push(desired));
        }
        for command in commands {
            self.note(|| format!("host {host} decides {command:?}"));
            self.propose_own(host, command);
        }
    }

    fn heard(&mut self, host: usize, from: usize, heartbeat: &Heartbeat) {
        let clock = self.clock(host);
        let found = &mut self.hosts[host];
        let Some(leader) = found.daemon.as_mut().and_then(Daemon::as_leader) else {
            return;
        };
        let Some(controller) = &mut leader.controller else {
            return;
        };
        let answer = controller.heard(clock, heartbeat, &found.replica);
        self.send(host, from, Message::Answer(answer));
    }

    /// Sends a heartbeat to the presumed leader.
    fn beat(&mut self, host: usize) {
        let clock = self.clock(host);
        let Some(daemon) = &mut self.hosts[host].daemon else {
            return;
        };
        daemon.heartbeat_at = clock + Duration::from_millis(super::LEASE.renew_ms.into());
        daemon.sequence += 1;
        let heartbeat = daemon.agent.heartbeat(daemon.sequence);
        daemon.asked.insert(daemon.sequence, clock);
        while daemon.asked.len() > 32 {
            daemon.asked.pop_first();
        }
        self.send_to_leader(host, Message::Heartbeat(heartbeat));
    }

    fn send_to_leader(&mut self, host: usize, message: Message) {
        let daemon = self.hosts[host].daemon.as_ref();
        let leader = daemon.and_then(|daemon| match daemon.role {
            Role::Leader(_) => Some(host),
            _ => daemon.leader,
        });
        if let Some(leader) = leader {
            self.send(host, leader, message);
        }
    }

    fn answered(&mut self, host: usize, answer: &HeartbeatAnswer) {
        let clock = self.clock(host);
        let broken = self.setup.broken;
        let found = self.found(host);
        let Some(daemon) = &mut self.hosts[host].daemon else {
            return;
        };
        let Some(mut asked) = daemon.asked.get(&answer.sequence).copied() else {
            return;
        };
        if broken == Broken::FromArrival {
            asked = clock;
        }
        let seen = daemon.agent.heartbeat(0).seen;
        let mut answer = answer.clone();
        if let (Some(desired), Broken::StaleCopy) = (&mut answer.desired, broken) {
            revive_any(desired, &found);
        }
        let learned = daemon.agent.answered(asked, &answer);
        let is_news = learned.is_ok() && daemon.agent.heartbeat(0).seen > seen;
        if learned.is_err() {
            self.count("older desired states");
        }
        self.after_news(host, is_news);
    }

    fn learn(&mut self, host: usize, desired: &DesiredState) {
        let found = self.found(host);
        let broken = self.setup.broken;
        let Some(daemon) = &mut self.hosts[host].daemon else {
            return;
        };
        let mut desired = desired.clone();
        if broken == Broken::StaleCopy {
            revive_any(&mut desired, &found);
        }
        let is_news = daemon.agent.learn(&desired).is_ok();
        if !is_news {
            self.count("older desired states");
        }
        self.after_news(host, is_news);
    }

    fn after_news(&mut self, host: usize, is_news: bool) {
        if is_news {
            self.beat(host);
        }
        self.prove(host);
        self.act(host);
    }

    /// Lets the agent decide, and carries out its actions.
    pub(super) fn act(&mut self, host: usize) {
        let clock = self.clock(host);
        let found = self.found(host);
        let peers = MigrationPeers::read(&self.hosts[host].view.0, self.hosts[host].id, &found);
        let Some(daemon) = &mut self.hosts[host].daemon else {
            return;
        };
        daemon.agent.set_peers(peers);
        for action in daemon.agent.decide(clock, &found) {
            self.take_up(host, action);
        }
    }

    pub(super) fn take_up(&mut self, host: usize, action: Action) {
        if !matches!(action, Action::Record(_)) {
            self.note(|| format!("host {host}: {}", shortly(&action)));
        }
        match action {
            Action::Record(ledger) => {
                let boot = self.hosts[host].boot;
                let hang = self.hosts[host].ledger_hangs_until.saturating_sub(self.now);
                let delay = hang + self.between(1, 20);
                let Some(daemon) = &mut self.hosts[host].daemon else {
                    return;
                };
                if daemon.writing.is_none() {
                    daemon.writing = Some(ledger.clone());
                    self.after(delay, Event::Recorded { host, boot, ledger });
                }
            }
            Action::Propose(command) => self.send_to_leader(host, Message::Propose(command, None)),
            action => self.ask_process(host, action),
        }
    }

    fn recorded(&mut self, host: usize, ledger: &Ledger) {
        self.hosts[host].disk.ledger = ledger.clone();
        if let Some(daemon) = &mut self.hosts[host].daemon {
            daemon.writing = None;
            daemon.agent.recorded(ledger);
        }
        self.act(host);
    }
}

/// Breaks a rule: any existing copy may continue.
fn revive_any(desired: &mut DesiredState, found: &[Found]) {
    for guest in &mut desired.guests {
        let copy = found.iter().find(|process| process.guest == guest.id);
        guest.revives = copy.map(|process| process.epoch);
    }
}

fn shortly(action: &Action) -> String {
    match action {
        Action::Start(launch) => format!("start {} at {}", launch.name, launch.epoch),
        Action::PrepareReceive { launch, .. } => {
            format!("prepare to receive {} at {}", launch.name, launch.epoch)
        }
        Action::PrepareStandby(launch, _) => {
            format!("prepare the standby of {} at {}", launch.name, launch.epoch)
        }
        action => format!("{action:?}"),
    }
}
