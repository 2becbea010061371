//! The handover of a guest between two processes, as an outline of the migration engine: copy, ask
//! for the window, pause, transfer the rest, relinquish when the target is ready, and repeat that
//! message until it is confirmed.

use std::time::Duration;

use godwit_control_plane::agent::{End, Stage};
use godwit_control_plane::ownership::RunEvent;
use godwit_proto::cluster::MigrationReason;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{Epoch, GuestId, MigrationId};

use super::Broken;
use super::host::Key;
use super::process::Timer;
use super::world::{Event, Message, Signal, World};

/// How long the target may take to become ready.
const SWITCH: Duration = Duration::from_secs(1);
/// The range of times for which the source repeats that it gave the guest up, in milliseconds.
const RECOVERY_MS: (u64, u64) = (2_000, 20_000);
const RESEND: Duration = Duration::from_millis(400);

/// A migration, as seen by the source process.
pub(super) struct Move {
    pub(super) migration: MigrationId,
    pub(super) stage: Stage,
    target: usize,
    to: Key,
    /// The vCPUs are paused for the switch.
    pub(super) paused: bool,
    taken: bool,
}

impl World {
    fn sending(&mut self, host: usize, key: Key) -> Option<&mut Move> {
        self.process(host, key)?.sending.as_mut()
    }

    fn is_receiving(&mut self, host: usize, key: Key) -> bool {
        let process = self.process(host, key);
        process.is_some_and(|process| process.receiving.is_some())
    }

    fn moving(&mut self, host: usize, key: Key, migration: MigrationId) -> Option<&mut Move> {
        let sending = self.sending(host, key);
        sending.filter(|sending| sending.migration == migration)
    }

    pub(super) fn begin_send(
        &mut self,
        host: usize,
        key: Key,
        migration: MigrationId,
        successor: Epoch,
        token: &str,
    ) {
        let target = token.split(' ').next().and_then(|host| host.parse().ok());
        let target = target.expect("tokens here begin with the host");
        let found = self.truth.migration(migration);
        if found.is_some_and(|found| found.reason == MigrationReason::Rebalance) {
            self.count("migrations of rebalances");
        }
        let Some(process) = self.process(host, key) else {
            return;
        };
        if process.vm.status(key.1).is_some() {
            return self.fail(format!("{key:?} migrates before its standby is released"));
        }
        process.sending = Some(Move {
            migration,
            stage: Stage::Copying,
            target,
            to: (key.0, successor),
            paused: false,
            taken: false,
        });
        let delay = self.between(200, 4_000);
        self.timer(host, key, delay, Timer::Copied);
    }

    /// The handover did not happen, so the guest continues here.
    fn keep(&mut self, host: usize, key: Key, code: ErrorCode, message: &str) {
        let Some(sending) = self.sending(host, key) else {
            return;
        };
        if let Stage::Copying | Stage::WantsWindow | Stage::MaySwitch = sending.stage {
            sending.stage = Stage::Kept(CodedError::new(code, message));
            sending.paused = false;
            self.count("moves that failed before the handover");
            self.look(host, key);
        }
    }

    pub(super) fn key_of(
        &self,
        host: usize,
        guest: GuestId,
        migration: MigrationId,
    ) -> Option<Key> {
        self.hosts[host]
            .processes
            .iter()
            .find_map(|(key, process)| {
                (key.0 == guest && process.sending.as_ref()?.migration == migration).then_some(*key)
            })
    }

    pub(super) fn cancel(&mut self, host: usize, guest: GuestId, migration: MigrationId) {
        if let Some(key) = self.key_of(host, guest, migration) {
            self.keep(host, key, ErrorCode::Cancelled, "cancelled");
        }
    }

    /// The window is open: the source pauses the guest and starts the switch.
    pub(super) fn switch(&mut self, host: usize, guest: GuestId, migration: MigrationId) {
        let Some(key) = self.key_of(host, guest, migration) else {
            return;
        };
        let Some(sending) = self.moving(host, key, migration) else {
            return;
        };
        if sending.stage != Stage::WantsWindow {
            return;
        }
        sending.stage = Stage::MaySwitch;
        sending.paused = true;
        let (target, to) = (sending.target, sending.to);
        self.look(host, key);
        let signal = Signal::Switch {
            migration,
            from: key,
        };
        self.send(host, target, Message::ToProcess(to, signal));
        self.timer(host, key, SWITCH, Timer::SwitchOver);
        self.strike_handover((host, key), (target, to));
    }

    pub(super) fn move_timer(&mut self, host: usize, key: Key, timer: Timer) {
        match timer {
            Timer::Copied => self.copied(host, key),
            Timer::SwitchOver => {
                let sending = self.sending(host, key);
                if sending.is_some_and(|sending| sending.stage == Stage::MaySwitch) {
                    self.keep(host, key, ErrorCode::TimedOut, "the target is silent");
                }
            }
            Timer::Resend => self.say_again(host, key),
            Timer::RecoveryOver => {
                let sending = self.sending(host, key);
                if let Some(sending) = sending.filter(|sending| !sending.taken)
                    && let Stage::Relinquished { serving, lost } = &mut sending.stage
                {
                    *serving = false;
                    let error = CodedError::new(ErrorCode::Unconfirmed, "the target is silent");
                    *lost = Some(error);
                    self.count("handovers of unknown fate");
                }
            }
            Timer::Served => {
                let sending = self.sending(host, key);
                if let Some(sending) = sending
                    && let Stage::Relinquished { serving, .. } = &mut sending.stage
                {
                    *serving = false;
                }
            }
            Timer::Listening => {
                let receiving = self.process(host, key).and_then(|p| p.receiving.as_mut());
                if let Some(receiving) = receiving {
                    receiving.listens = true;
                }
            }
            Timer::PatienceOver if self.is_receiving(host, key) => {
                let error = CodedError::new(ErrorCode::TimedOut, "nobody came");
                self.end(host, key, Some(&End::NeverRan(error)));
                self.count("targets that gave up");
            }
            _ => {}
        }
    }

    fn copied(&mut self, host: usize, key: Key) {
        let sending = self.sending(host, key);
        let Some(sending) = sending.filter(|sending| sending.stage == Stage::Copying) else {
            return;
        };
        let (target, to) = (sending.target, sending.to);
        if self.is_cut(host, target) || !self.is_receiving(target, to) {
            self.keep(host, key, ErrorCode::LinkLost, "the target is not there");
            return;
        }
        let sending = self.sending(host, key);
        sending.expect("it was there").stage = Stage::WantsWindow;
    }

    fn say_again(&mut self, host: usize, key: Key) {
        let Some(process) = self.process(host, key) else {
            return;
        };
        let memory = process.memory;
        let Some(sending) = process.sending.as_ref() else {
            return;
        };
        let is_open = matches!(sending.stage, Stage::Relinquished { lost: None, .. });
        if sending.taken || !is_open {
            return;
        }
        let signal = Signal::Relinquish {
            migration: sending.migration,
            from: key,
            memory,
        };
        let (target, to) = (sending.target, sending.to);
        self.send(host, target, Message::ToProcess(to, signal));
        self.timer(host, key, RESEND, Timer::Resend);
    }

    /// A guest process receives a message from another one.
    pub(super) fn signalled(&mut self, from_host: usize, host: usize, key: Key, signal: Signal) {
        let Some(process) = self.process(host, key) else {
            return;
        };
        if let Some(until) = process.stopped_until {
            let (from, to, message) = (from_host, host, Message::ToProcess(key, signal));
            return self.at(until, Event::Deliver { from, to, message });
        }
        match signal {
            Signal::Switch { migration, from } => {
                let Some(receiving) = process.receiving.as_mut() else {
                    return;
                };
                receiving.ready = true;
                if self.setup.broken == Broken::NoRelinquish {
                    self.handed_over(host, key, None, (from_host, from));
                }
                let ready = Message::ToProcess(from, Signal::Ready { migration });
                self.send(host, from_host, ready);
            }
            Signal::Ready { migration } => self.relinquish(host, key, migration),
            Signal::Relinquish {
                migration,
                from,
                memory,
            } => {
                let ready = process.receiving.is_some_and(|receiving| receiving.ready);
                if ready {
                    self.handed_over(host, key, Some(memory), (from_host, from));
                }
                let process = self.process(host, key);
                if process.is_some_and(|it| it.receiving.is_none()) {
                    let taken = Message::ToProcess(from, Signal::Taken { migration });
                    self.send(host, from_host, taken);
                }
            }
            Signal::Taken { migration } => {
                if let Some(sending) = self.moving(host, key, migration)
                    && !std::mem::replace(&mut sending.taken, true)
                {
                    let delay = self.between(0, 3_000);
                    self.timer(host, key, delay, Timer::Served);
                    // Random faults hit this period too rarely.
                    if self.setup.broken == Broken::NoAdoptionWait {
                        self.kill_daemon(host);
                        self.after(delay / 8, Event::StartDaemon { host });
                    }
                }
            }
            Signal::PagesLost => {
                let error = CodedError::new(ErrorCode::PagesLost, "the source has died");
                self.end(host, key, Some(&End::Failed(error)));
                self.count("guests that lost pages");
            }
        }
        self.act(host);
    }

    fn handed_over(
        &mut self,
        host: usize,
        key: Key,
        memory: Option<u64>,
        (from_host, from): (usize, Key),
    ) {
        let hands = self.disks.get(&key.0).copied().unwrap_or(0);
        if let Some(process) = self.process(host, key) {
            process.receiving = None;
            process.memory = memory.unwrap_or(hands);
        }
        self.count("handovers");
        if from_host == host {
            self.count("handovers in place");
        } else {
            if self.setup.is_worker(from_host) {
                self.count("handovers from workers");
            }
            if self.setup.is_worker(host) {
                self.count("handovers to workers");
            }
        }
        self.note_process(host, key, "is handed over");
        self.tell(host, key, RunEvent::HandedOver);
        if self.sectors.contains_key(&key.0) {
            self.open_disk(host, key, Some(self.disk_owner(from_host, from)));
        }
    }

    fn relinquish(&mut self, host: usize, key: Key, migration: MigrationId) {
        let Some(sending) = self.moving(host, key, migration) else {
            return;
        };
        if sending.stage != Stage::MaySwitch {
            return;
        }
        sending.stage = Stage::Relinquished {
            serving: true,
            lost: None,
        };
        let target = (sending.target, sending.to);
        self.transfer_hardware((host, key), target);
        let memory = self.hosts[host].processes[&key].vm.memory;
        if let Some(process) = self.process(target.0, target.1) {
            process.vm.memory = memory;
        }
        self.note_process(host, key, "is given up");
        if let Some(process) = self.process(host, key) {
            process.runner.relinquish();
        }
        self.look(host, key);
        self.give_up_disk(host, key);
        let recovery = self.between(RECOVERY_MS.0, RECOVERY_MS.1);
        self.timer(host, key, recovery, Timer::RecoveryOver);
        self.say_again(host, key);
    }

    /// A source process crashes. If the target still needs memory from it, the target's guest fails
    /// as well.
    pub(super) fn crash(&mut self, host: usize, key: Key) {
        let Some(process) = self.process(host, key) else {
            return;
        };
        let needs = process.sending.as_ref().filter(|sending| {
            sending.taken && matches!(sending.stage, Stage::Relinquished { serving: true, .. })
        });
        let needs = needs.map(|sending| (sending.target, sending.to));
        self.note_process(host, key, "crashes");
        let error = CodedError::new(ErrorCode::GuestCrashed, "killed");
        self.end(host, key, Some(&End::Failed(error)));
        if let Some((target, to)) = needs {
            self.signalled(host, target, to, Signal::PagesLost);
        }
        self.act(host);
    }
}
