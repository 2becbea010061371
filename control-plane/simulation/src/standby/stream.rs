//! Both ends of a checkpoint stream. Frames arrive in order; a cut link delays them until it is restored.

use std::collections::VecDeque;
use std::time::Duration;

use godwit_control_plane::agent::{End, Launch};
use godwit_control_plane::ownership::RunEvent;
use godwit_control_plane::ownership::standby::{Follower, Primary};
use godwit_proto::cluster::Standby;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::process::StandbyRequest;

use super::history::Version;
use crate::Broken;
use crate::faults::Fault;
use crate::host::Key;
use crate::world::{Event, World};

#[derive(Clone, Copy, Debug)]
pub(super) enum Frame {
    Heartbeat,
    Checkpoint(u64, Version),
    Acknowledge(u64),
    Goodbye,
}

pub(super) struct Sender {
    pub(super) rules: Primary,
    /// The replies that wait, once output is held. Their counts are the marks.
    pub(super) held: Option<VecDeque<Version>>,
    seeded_at: Duration,
    /// The checkpoint that waits for its barrier.
    unsent: Option<(u64, Version)>,
}

fn timeout(standby: &Standby) -> Duration {
    Duration::from_millis(standby.timeout_ms.into())
}

impl World {
    pub(crate) fn prepare_standby(&mut self, host: usize, launch: &Launch, standby: &Standby) {
        let key = self.make(host, launch, None);
        let peer = (
            self.host_of(standby.primary),
            (key.0, standby.primary_epoch),
        );
        let follower = Follower::new("token".into(), timeout(standby), self.clock(host));
        let process = self.process(host, key).unwrap();
        (process.booted, process.fresh) = (true, false);
        (process.vm.follower, process.vm.peer) = (Some(follower), Some(peer));
    }

    pub(crate) fn ask_standby(&mut self, host: usize, key: Key, request: &StandbyRequest) {
        let Some(process) = self.process(host, key) else {
            return;
        };
        let current = process.vm.status(key.1).map(|status| status.epoch);
        match request {
            StandbyRequest::Protect(standby) if current.is_none() => {
                let sender = Sender {
                    rules: Primary::new(timeout(standby), self.clock(host)),
                    held: None,
                    seeded_at: self.now + self.between(0, 500),
                    unsent: None,
                };
                let peer = (self.host_of(standby.node), (key.0, standby.epoch));
                let vm = self.vm(host, key);
                vm.inbox.clear();
                (vm.sender, vm.peer) = (Some(sender), Some(peer));
                self.strike_stream([(host, key), peer], 1_500);
            }
            StandbyRequest::Release(epoch) if current == Some(*epoch) => {
                self.count("releases");
                self.say_goodbye(host, key);
                self.release_output(host, key, u64::MAX);
                let vm = self.vm(host, key);
                (vm.sender, vm.peer) = (None, None);
            }
            StandbyRequest::TakeOver if current == Some(key.1) => self.take_over(host, key),
            _ => self.fail(format!(
                "{key:?} with the standby {current:?} gets {request:?}"
            )),
        }
    }

    pub(crate) fn say_goodbye(&mut self, host: usize, key: Key) {
        let process = self.process(host, key);
        if process.is_some_and(|it| it.vm.sender.is_some()) {
            self.send_frame(host, key, Frame::Goodbye);
        }
    }

    fn take_over(&mut self, host: usize, key: Key) {
        let vm = self.vm(host, key);
        let checkpoint = vm.follower.as_ref().and_then(Follower::takeover);
        let Some((checkpoint, memory)) = checkpoint.zip(vm.memory) else {
            return self.fail(format!("{key:?} takes over without having asked"));
        };
        let next = self.continue_from(key, memory);
        let Some(content) = self.replica(key.0, host).undo.get(&checkpoint).copied() else {
            return self.fail(format!("{key:?} has no barrier {checkpoint}"));
        };
        if content != self.replica(key.0, host).content {
            self.count("takeovers that undo writes");
        }
        // A takeover may fail before or after the rewind.
        let order = self.replication(key.0).1.rewind.map(|it| it.checkpoint);
        let fails = order != Some(checkpoint) || !self.healing && self.random.one_in(8);
        let skips = self.setup.broken == Broken::NoRewind || fails && self.random.one_in(2);
        if skips || !self.write(host, key, host, content) || fails {
            self.count("failed takeovers");
            if self.setup.broken != Broken::NoRewind {
                let error = CodedError::new(ErrorCode::Disk, "the replica was not rewound");
                self.check_cold_start(key.0);
                return self.end(host, key, Some(&End::Failed(error)));
            }
        }
        self.count("takeovers");
        self.check_disk_matches(host, key);
        let vm = self.vm(host, key);
        (vm.memory, vm.follower, vm.peer) = (Some(next), None, None);
        self.tell(host, key, RunEvent::HandedOver);
    }

    pub(super) fn step_follower(&mut self, host: usize, key: Key) {
        let Some(mut rules) = self.vm(host, key).follower.take() else {
            return;
        };
        let was_following = rules.is_following();
        // After a freeze, the timer may fire before anything is read.
        rules.tick(self.clock(host));
        while let Some(frame) = self.receive_frame(host, key) {
            match frame {
                Frame::Checkpoint(number, memory) if rules.accept(number) => {
                    self.vm(host, key).memory = Some(memory);
                    self.send_frame(host, key, Frame::Acknowledge(number));
                }
                Frame::Checkpoint(number, _) if self.setup.broken == Broken::LateAcknowledgment => {
                    self.send_frame(host, key, Frame::Acknowledge(number));
                }
                Frame::Checkpoint(..) => self.count("rejected checkpoints"),
                Frame::Goodbye => rules.goodbye(None),
                Frame::Heartbeat | Frame::Acknowledge(_) => rules.heard(),
            }
        }
        if rules.is_following() {
            self.send_frame(host, key, Frame::Heartbeat);
        } else if was_following && let Some(peer) = self.vm(host, key).peer {
            self.strike_stream([(host, key), peer], 30);
        }
        self.vm(host, key).follower = Some(rules);
    }

    pub(super) fn step_primary(&mut self, host: usize, key: Key) -> Option<()> {
        let (now, clock, broken) = (self.now, self.clock(host), self.setup.broken);
        let process = self.process(host, key)?;
        let (server, memory) = (process.vm.peer?.0, process.vm.memory);
        let sender = process.vm.sender.as_mut()?;
        sender.rules.tick(clock);
        if !process.runner.is_running() {
            let error = CodedError::new(ErrorCode::NoLease, "the lease has expired");
            sender.rules.end(Some(error));
        }
        if sender.rules.has_ended() {
            if sender.rules.may_open() || broken == Broken::UncommittedDrop {
                self.release_output(host, key, u64::MAX);
            }
            return None;
        }
        let is_urgent = sender.held.as_ref().is_some_and(|held| !held.is_empty());
        if now >= sender.seeded_at
            && sender.rules.due_in(clock, is_urgent) == Some(Duration::ZERO)
            && let Some(memory) = memory
        {
            sender.held.get_or_insert_default();
            sender.unsent = Some((sender.rules.begin(clock, memory.count), memory));
        }
        // The barrier follows the writes before the pause, and precedes all later ones.
        if let Some((number, memory)) = sender.unsent
            && self.write(host, key, server, memory)
        {
            self.replica(key.0, server).undo.insert(number, memory);
            self.vm(host, key).sender.as_mut()?.unsent = None;
            self.send_frame(host, key, Frame::Checkpoint(number, memory));
        } else {
            self.send_frame(host, key, Frame::Heartbeat);
        }
        while let Some(frame) = self.receive_frame(host, key) {
            let rules = &mut self.vm(host, key).sender.as_mut()?.rules;
            rules.heard();
            if let Frame::Acknowledge(number) = frame {
                let mark = rules.acknowledge(number)?;
                self.replica(key.0, server)
                    .undo
                    .retain(|barrier, _| *barrier >= number);
                self.release_output(host, key, mark);
            }
        }
        Some(())
    }

    fn release_output(&mut self, host: usize, key: Key, mark: u64) -> Option<()> {
        let process = self.process(host, key)?;
        let held = process.vm.sender.as_mut()?.held.as_mut()?;
        let count = held.partition_point(|reply| reply.count <= mark);
        // The last reply implies the earlier ones. None leaves without a proof.
        let last = held.drain(..count).next_back()?;
        process.runner.is_running().then(|| self.reply(key, last))
    }

    fn send_frame(&mut self, host: usize, key: Key, frame: Frame) {
        let is_slow = !self.healing && self.random.one_in(1_000);
        let arrival = self.now + self.between(0, if is_slow { 600 } else { 3 });
        if let Some((to, peer)) = self.vm(host, key).peer
            && let arrival = arrival + self.retransmissions(host, to)
            && let Some(process) = self.process(to, peer)
            && process.vm.peer == Some((host, key))
        {
            process.vm.inbox.push_back((arrival, frame));
        }
    }

    fn receive_frame(&mut self, host: usize, key: Key) -> Option<Frame> {
        let vm = self.vm(host, key);
        let (from, (arrival, frame)) = (vm.peer?.0, *vm.inbox.front()?);
        (arrival <= self.now && !self.is_cut(from, host)).then(|| {
            self.vm(host, key).inbox.pop_front();
            frame
        })
    }

    /// Sometimes injects a fault while a standby is armed or takes over, which random faults rarely hit.
    fn strike_stream(&mut self, ends: [(usize, Key); 2], within_ms: u64) {
        if self.healing || !self.random.one_in(4) {
            return;
        }
        let (moment, length) = (self.between(0, within_ms), self.between(100, 2_000));
        let (host, key) = self.random.one_of(&ends);
        let event = match self.random.below(4) {
            0 => Event::Kill { host, key },
            1 => Event::Fault(Fault::PowerCut(host, length)),
            2 => Event::Fault(Fault::KillDaemon(host, length)),
            _ => Event::Fault(Fault::Cut(ends[0].0, ends[1].0, length)),
        };
        self.after(moment, event);
    }
}
