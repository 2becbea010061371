//! Guest processes: they run their guest as long as their runner permits, whatever happens to the
//! daemon.

use std::time::Duration;

use godwit_control_plane::agent::{Action, Doing, End, Found, Launch, Sending};
use godwit_control_plane::lease::DiskEvent;
use godwit_control_plane::ownership::{Origin, RunCommand, RunEvent, Runner};
use godwit_proto::cluster::Owner;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::MigrationId;

use super::disk::DiskEnd;
use super::handover::Move;
use super::hardware::Hardware;
use super::host::Key;
use super::standby::Vm;
use super::world::{Event, World};
use super::{Broken, MARGIN};

/// The events that a process waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Timer {
    /// A proof runs out.
    Deadline,
    /// The guest has booted.
    Booted,
    /// The guest has powered itself off, as requested.
    Stopped,
    /// The guest has powered itself off, because its host shuts down.
    Interrupted,
    /// A new daemon asks the process for its state.
    Adopted,
    /// The target process listens for the source.
    Listening,
    /// The guest was copied completely.
    Copied,
    /// The target's time to become ready is over.
    SwitchOver,
    /// Repeat that the guest was given up.
    Resend,
    /// The source stops waiting for the target's confirmation.
    RecoveryOver,
    /// The target stops waiting for the source.
    PatienceOver,
    /// The target has all memory.
    Served,
    /// An event of the lease on the disk.
    Disk(DiskEvent),
}

pub(super) struct Process {
    /// Distinguishes successive processes with the same key.
    pub(super) birth: u64,
    pub(super) runner: Runner,
    pub(super) leased: bool,
    pub(super) booted: bool,
    /// Whether the guest boots from its disks when it first runs.
    pub(super) fresh: bool,
    /// How often the guest's disks had changed hands when this process last used them.
    pub(super) memory: u64,
    /// Whether the vCPUs ran at the last check.
    pub(super) ran: bool,
    pub(super) ended: Option<End>,
    /// Set from a daemon's start until the process has responded to it.
    pub(super) unread: bool,
    /// Set while the process is stopped (SIGSTOP).
    pub(super) stopped_until: Option<Duration>,
    /// Events that arrived while the process was stopped.
    pub(super) inbox: Vec<RunEvent>,
    /// Set until a migrating guest is handed over to this process.
    pub(super) receiving: Option<Receiving>,
    pub(super) sending: Option<Move>,
    pub(super) disk: Option<DiskEnd>,
    pub(super) hardware: Hardware,
    /// Whether a user has paused the VM.
    pub(super) is_held: bool,
    pub(super) vm: Vm,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Receiving {
    pub(super) migration: MigrationId,
    pub(super) listens: bool,
    /// The process has the complete state of the guest.
    pub(super) ready: bool,
}

impl Process {
    /// Whether it runs the guest, and no standby has taken over from it.
    pub(super) fn runs_visibly(&self) -> bool {
        self.runs() && !self.vm.is_superseded
    }

    /// Whether the guest's vCPUs run at this moment.
    pub(super) fn runs(&self) -> bool {
        let switching = self.sending.as_ref().is_some_and(|sending| sending.paused);
        self.runner.is_running()
            && self.booted
            && !switching
            && !self.is_held
            && self.stopped_until.is_none()
            && self.ended.is_none()
    }
}

impl World {
    /// The guest processes of a host, as its daemon sees them.
    pub(super) fn found(&self, host: usize) -> Vec<Found> {
        let processes = self.hosts[host].processes.iter();
        let found = processes.map(|(key, process)| {
            let is_read = !process.unread || process.ended.is_some();
            let sending = process.sending.as_ref().filter(|_| is_read);
            Found {
                guest: key.0,
                epoch: key.1,
                leased: process.leased,
                doing: match is_read {
                    true => self.doing(host, *key, process),
                    false => Doing::Starting,
                },
                is_unread: !is_read && self.setup.broken != Broken::NoAdoptionWait,
                sending: sending.map(|sending| Sending {
                    migration: sending.migration,
                    stage: sending.stage.clone(),
                }),
                receipt: None,
                standby: process.vm.status(key.1).filter(|_| is_read),
            }
        });
        found.collect()
    }

    fn doing(&self, host: usize, key: Key, process: &Process) -> Doing {
        match (&process.ended, process.receiving) {
            (Some(end), _) => Doing::Ended(end.clone()),
            (None, Some(receiving)) => Doing::Receiving {
                migration: receiving.migration,
                token: receiving
                    .listens
                    .then(|| format!("{host} {} {}", key.0, key.1)),
            },
            (None, None) if !process.booted || process.vm.is_standby() => Doing::Starting,
            (None, None) if process.runner.is_running() && !process.is_held => Doing::Running,
            (None, None) if process.fresh => Doing::Starting,
            (None, None) => Doing::Paused,
        }
    }

    /// Carries out an agent's action on a guest process.
    pub(super) fn ask_process(&mut self, host: usize, action: Action) {
        // A stopped process receives nothing. The agent repeats the action.
        let to = match &action {
            Action::Stop { guest, epoch }
            | Action::SetLeased { guest, epoch, .. }
            | Action::Standby { guest, epoch, .. }
            | Action::BeginSend { guest, epoch, .. } => Some((*guest, *epoch)),
            Action::Revive { guest, from, .. } => Some((*guest, *from)),
            Action::AllowSwitch { guest, migration } | Action::CancelSend { guest, migration } => {
                self.key_of(host, *guest, *migration)
            }
            _ => None,
        };
        let process = to.and_then(|key| self.hosts[host].processes.get(&key));
        if process.is_some_and(|process| process.stopped_until.is_some()) {
            return;
        }
        match action {
            Action::Start(launch) => {
                let key = self.make(host, &launch, None);
                let delay = self.between(50, 400);
                self.timer(host, key, delay, Timer::Booted);
                self.count("starts");
            }
            Action::PrepareReceive {
                migration, launch, ..
            } => {
                let receiving = Receiving {
                    migration,
                    listens: false,
                    ready: false,
                };
                let key = self.make(host, &launch, Some(receiving));
                let delay = self.between(20, 300);
                self.timer(host, key, delay, Timer::Listening);
                let patience = self.between(10_000, 30_000);
                self.timer(host, key, patience, Timer::PatienceOver);
            }
            Action::Stop { guest, epoch } => {
                let delay = self.between(10, 800);
                self.timer(host, (guest, epoch), delay, Timer::Stopped);
            }
            Action::Destroy { guest, epoch } => {
                self.check_destroy(host, (guest, epoch));
                self.end(host, (guest, epoch), None);
            }
            Action::SetLeased {
                guest,
                epoch,
                leased,
            } => self.tell(host, (guest, epoch), RunEvent::Leased(leased)),
            Action::Revive { guest, from, epoch } => self.revive(host, (guest, from), epoch),
            Action::BeginSend {
                migration,
                guest,
                epoch,
                successor,
                token,
            } => self.begin_send(host, (guest, epoch), migration, successor, &token),
            Action::AllowSwitch { migration, guest } => self.switch(host, guest, migration),
            Action::CancelSend { migration, guest } => self.cancel(host, guest, migration),
            Action::Record(_) | Action::Propose(_) => {}
            Action::Arbitrate(guest, standby) => self.arbitrate(host, guest, &standby),
            Action::PrepareStandby(launch, standby) => {
                self.prepare_standby(host, &launch, &standby);
            }
            Action::Standby {
                guest,
                epoch,
                request,
            } => self.ask_standby(host, (guest, epoch), &request),
        }
    }

    pub(super) fn make(
        &mut self,
        host: usize,
        launch: &Launch,
        receiving: Option<Receiving>,
    ) -> Key {
        let key = (launch.guest, launch.epoch);
        self.births += 1;
        let slots = &launch.machine.slots;
        if !slots.is_implied() {
            self.count("launches with explicit slots");
        }
        // A launch that is outdated may lack later hardware changes.
        let guest = self.truth.guest(launch.guest);
        let guest = guest.filter(|guest| match guest.ownership.owner {
            Owner::Node { epoch, .. } => epoch == launch.epoch,
            Owner::Moving(handoff) => handoff.successor == launch.epoch,
            Owner::Nobody => false,
        });
        if guest.is_some_and(|guest| guest.template.slots != *slots) {
            self.fail(format!("VM {} starts with other PCI slots", launch.name));
        }
        let origin = match (self.setup.broken, launch.origin) {
            (Broken::NoDisk, Origin::FailedOver { .. }) => Origin::Fresh,
            (_, origin) => origin,
        };
        let process = Process {
            birth: self.births,
            runner: Runner::new(launch.epoch, launch.leased, origin),
            leased: launch.leased,
            booted: receiving.is_some(),
            fresh: receiving.is_none(),
            memory: 0,
            ran: false,
            ended: None,
            unread: false,
            stopped_until: None,
            inbox: Vec::new(),
            receiving,
            sending: None,
            disk: None,
            hardware: Hardware::of(&launch.machine),
            is_held: false,
            vm: Vm::default(),
        };
        self.hosts[host].processes.insert(key, process);
        self.check_begun(host, key);
        if launch.lease_pool.is_some() && receiving.is_none() {
            self.open_disk(host, key, None);
        }
        self.prove(host);
        key
    }

    fn revive(&mut self, host: usize, from: Key, epoch: godwit_proto::id::Epoch) {
        let Some(mut process) = self.hosts[host].processes.remove(&from) else {
            return;
        };
        self.count("revivals");
        // It has responded to the order, and the timer that would say so has its old key.
        process.unread = false;
        process.runner = Runner::new(epoch, process.leased, Origin::Fresh);
        process.sending = None;
        process.inbox.clear();
        let had_disk = process.disk.take().is_some();
        let key = (from.0, epoch);
        self.hosts[host].processes.insert(key, process);
        self.check_begun(host, key);
        self.look(host, key);
        self.tell(host, key, RunEvent::Tick);
        if had_disk {
            self.open_disk(host, key, Some(self.disk_owner(host, from)));
        }
        self.prove(host);
    }

    pub(super) fn timer(&mut self, host: usize, key: Key, delay: Duration, timer: Timer) {
        if let Some(process) = self.hosts[host].processes.get(&key) {
            self.after(delay, Event::Process(host, key, process.birth, timer));
        }
    }

    /// The keys of a host's processes, including those that have ended.
    pub(super) fn keys(&self, host: usize) -> Vec<Key> {
        self.hosts[host].processes.keys().copied().collect()
    }

    /// The process with this key, if it has not ended.
    pub(super) fn process(&mut self, host: usize, key: Key) -> Option<&mut Process> {
        let process = self.hosts[host].processes.get_mut(&key);
        process.filter(|process| process.ended.is_none())
    }

    pub(super) fn process_timer(&mut self, host: usize, key: Key, birth: u64, timer: Timer) {
        let Some(process) = self.process(host, key).filter(|p| p.birth == birth) else {
            return;
        };
        if let Some(until) = process.stopped_until {
            self.timer(host, key, until.saturating_sub(self.now), timer);
            return;
        }
        process.unread &= timer != Timer::Adopted;
        let is_migrating = process.receiving.is_some() || process.sending.is_some();
        match timer {
            Timer::Deadline => self.tell(host, key, RunEvent::Tick),
            Timer::Booted if self.random.one_in(40) => {
                let error = CodedError::new(ErrorCode::Disk, "not today");
                self.end(host, key, Some(&End::Failed(error)));
            }
            Timer::Booted => {
                if let Some(process) = self.process(host, key) {
                    process.booted = true;
                }
                self.tell(host, key, RunEvent::Tick);
            }
            Timer::Stopped => {
                self.release_disk(host, key);
                self.end(host, key, Some(&End::Stopped));
            }
            Timer::Adopted => {}
            // A process in a migration is left to the power cut that follows.
            Timer::Interrupted if is_migrating => {}
            Timer::Interrupted => {
                let error = CodedError::new(ErrorCode::NodeNotReady, "its host shut down");
                self.release_disk(host, key);
                self.end(host, key, Some(&End::Interrupted(error)));
            }
            Timer::Disk(event) => {
                self.disk_event(host, key, event);
                return;
            }
            timer => self.move_timer(host, key, timer),
        }
        self.act(host);
    }

    /// Ends a process. Without `end`, it disappears without a trace.
    pub(super) fn end(&mut self, host: usize, key: Key, end: Option<&End>) {
        if matches!(end, Some(End::Stopped | End::Interrupted(_))) {
            self.say_goodbye(host, key);
        }
        let is_seen = self.hosts[host].daemon.is_some();
        if let Some(process) = self.hosts[host].processes.get_mut(&key) {
            process.runner.relinquish();
            process.ended = Some(end.cloned().unwrap_or(End::Stopped));
        }
        self.look(host, key);
        if end.is_none() {
            self.hosts[host].processes.remove(&key);
        } else if !is_seen {
            self.end_unseen(host, key);
        }
    }

    /// The next daemon finds nothing of a process that has ended, or its end without the progress of its migration.
    pub(super) fn end_unseen(&mut self, host: usize, key: Key) {
        let processes = &mut self.hosts[host].processes;
        if self.random.one_in(2) {
            processes.remove(&key);
        } else if let Some(process) = processes.get_mut(&key) {
            process.sending = None;
        }
    }

    /// Passes the agent's proofs on to the guest processes.
    pub(super) fn prove(&mut self, host: usize) {
        let Some(daemon) = &self.hosts[host].daemon else {
            return;
        };
        let proofs: Vec<_> = daemon.agent.proofs().collect();
        for proof in proofs {
            let (epoch, until) = (proof.epoch, proof.until);
            let event = RunEvent::NodeLease { epoch, until };
            self.tell(host, (proof.guest, epoch), event);
        }
    }

    /// Sends an event to a process, which handles it now or when it continues.
    pub(super) fn tell(&mut self, host: usize, key: Key, event: RunEvent) {
        let clock = self.clock(host);
        let Some(process) = self.process(host, key) else {
            return;
        };
        if process.stopped_until.is_some() {
            process.inbox.push(event);
            return;
        }
        if let RunEvent::Leased(leased) = event {
            process.leased = leased;
        }
        let before = process.runner.deadline();
        let command = process.runner.handle(event, clock);
        let after = process.runner.deadline();
        let leased = process.leased;
        if command == Some(RunCommand::Pause) {
            self.check_pause(host, key, leased);
        }
        if command == Some(RunCommand::Destroy) {
            self.end(host, key, None);
            return;
        }
        if let Some(deadline) = after.filter(|_| after != before) {
            // The process reacts late, within the allowed margin.
            let lateness = self.between(0, MARGIN.as_millis() as u64 - 1);
            let at = self.hosts[host].true_time(deadline, self.now);
            self.timer(host, key, at - self.now + lateness, Timer::Deadline);
        }
        self.look(host, key);
    }

    /// Stops a process from outside.
    pub(super) fn stop(&mut self, host: usize, key: Key, length: Duration) {
        let until = self.now + length;
        let Some(process) = self.process(host, key) else {
            return;
        };
        if process.stopped_until.is_some() {
            return;
        }
        process.stopped_until = Some(until);
        let birth = process.birth;
        self.note_process(host, key, format_args!("is stopped for {length:?}"));
        self.look(host, key);
        self.at(until, Event::Continue { host, key, birth });
    }

    /// Continues a stopped process, which checks the clock before anything else.
    pub(super) fn go_on(&mut self, host: usize, key: Key, birth: u64) {
        let Some(process) = self.process(host, key).filter(|p| p.birth == birth) else {
            return;
        };
        process.stopped_until = None;
        let inbox = std::mem::take(&mut process.inbox);
        self.note_process(host, key, "goes on");
        if self.setup.broken != Broken::LateClock {
            self.tell(host, key, RunEvent::Tick);
        }
        self.look(host, key);
        for event in inbox {
            self.tell(host, key, event);
        }
    }

    /// Checks whether the vCPUs have started or stopped since the last check.
    pub(super) fn look(&mut self, host: usize, key: Key) {
        let hands = self.disks.get(&key.0).copied().unwrap_or(0);
        let Some(process) = self.hosts[host].processes.get_mut(&key) else {
            return;
        };
        let runs = process.runs();
        match (process.ran, runs) {
            (false, true) => {
                let has_old_memory = !std::mem::take(&mut process.fresh) && process.memory != hands;
                process.ran = true;
                self.check_runs(host, key, has_old_memory);
                self.note_runner(key);
            }
            (true, false) => {
                process.ran = false;
                process.memory = hands + 1;
                self.disks.insert(key.0, hands + 1);
                self.note_process(host, key, "stands still");
            }
            _ => {}
        }
    }
}
