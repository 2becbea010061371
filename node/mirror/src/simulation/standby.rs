//! Checkpoints and takeovers (REP-31). The standby's memory is the disk content that its guest expects.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use godwit_control_plane::workload::Random;
use godwit_proto::cluster::{
    FailoverPolicy, GuestControl, ReplicaChange, StandbyChange, StandbyCommand,
};
use godwit_proto::id::{Epoch, NodeId};

use super::World;
use super::cluster::{VM, committed, control, id, number};
use super::disk::{Content, Disk, INITIAL_SIZE, Open};
use super::network::Connection;
use super::process::Process;
use crate::rules::{
    Change, FlushClock, Replica, Request, Rewinder, UndoLog, UndoLoss, UndoRequest, Writer,
};

const SEEDS: u64 = 28;

impl World {
    fn change_standby(&mut self, node: NodeId, epoch: Epoch, change: StandbyChange) -> Option<()> {
        let command = Box::new(StandbyCommand {
            epoch,
            node,
            change,
        });
        self.log
            .apply(control(GuestControl::Standby(command)))
            .ok()
            .map(drop)
    }

    fn vm_writer(&mut self) -> &mut Writer<Open> {
        let epoch = committed(&self.log).writer.epoch;
        let process = self.processes.iter_mut().find(|one| one.epoch == epoch);
        process.unwrap().writer.as_mut().unwrap()
    }

    fn run_up_to(&mut self, steps: u64) {
        (0..self.random.below(steps)).for_each(|_| self.step());
    }

    /// Takes checkpoints while the guest writes. Returns the last that the standby has acknowledged, with its content.
    fn protect(&mut self, node: NodeId) -> Option<(u64, Content)> {
        let (clock, mut acknowledged) = (FlushClock::default(), None);
        let last = 2 + self.random.below(6);
        self.vm_writer().end_barriers();
        for checkpoint in 1..=last {
            self.run_up_to(200);
            let content = self.disk(self.primary()).cached;
            let flushed = self.history.pin();
            self.vm_writer().barrier(node, checkpoint, &clock);
            if checkpoint == last {
                break;
            }
            while !self.vm_writer().is_barrier_confirmed(checkpoint).ok()? {
                self.step();
            }
            acknowledged = Some((checkpoint, content));
            self.history.release(flushed);
            self.vm_writer().commit_barrier(checkpoint);
        }
        acknowledged
    }

    /// Arms a standby, and lets it take over after a fault. Returns how that has ended.
    fn lose_primary(&mut self) -> Option<&'static str> {
        let view = committed(&self.log).clone();
        let copy = self.secondary()?;
        let (old, new) = (number(view.primary()?.node), number(copy.node));
        self.supervise(old);
        let epoch = self.log.state.guest(VM)?.ownership.highest.next();
        self.change_standby(id(new), epoch, StandbyChange::Assign)?;
        self.change_standby(id(new), epoch, StandbyChange::Ready("token".into()))?;
        self.change_standby(id(old), epoch, StandbyChange::Arm)?;
        self.write_interval = self.random.one_of(&[1, 1, 4, 40]);
        let (checkpoint, content) = self.protect(id(new))?;
        let fault = self.random.below(8);
        match fault {
            0 => self.processes.retain(|one| one.serves != Some(copy.id)),
            1 => self.connections.iter_mut().for_each(Connection::time_out),
            2 => self.change(ReplicaChange::Scrub),
            _ => {}
        }
        self.run_up_to(600);
        // Otherwise it keeps writing, and never learns of the takeover.
        if self.random.one_in(2) {
            self.cut_power(old);
        }
        self.nodes[usize::from(old)].has_no_daemon = true;
        self.change_standby(id(new), epoch, StandbyChange::TakeOver(checkpoint))?;
        self.started.insert(epoch);
        self.spawn(Process {
            node: new,
            epoch: Some(epoch),
            is_incoming: true,
            ..Process::default()
        });
        self.supervise(new);
        self.run_up_to(100);

        let rewind = committed(&self.log).rewind.unwrap();
        let served = self
            .connections
            .iter_mut()
            .filter(|one| one.link.replica == copy.id);
        served.for_each(Connection::time_out);
        let server = self.server(copy.id).unwrap();
        let term = self.disk(copy.id).metadata.term;
        let Some(entries) = server.undo.take().into_entries(term, rewind.checkpoint) else {
            assert!(fault <= 1, "the undo log was lost without a cause");
            self.processes.retain(|one| one.epoch != Some(epoch));
            return Some("restart");
        };
        let files = Open::new(&self.disks[&copy.id].1);
        let outcome = if self.disk(copy.id).cached == content {
            "unchanged"
        } else {
            "rewind"
        };
        let replica = Replica::open(files.try_lock().unwrap(), rewind.term).unwrap();
        let mut rewinder = Rewinder::new(vec![(replica, entries)]);
        while let Some((_, result)) = rewinder.step() {
            result.unwrap();
            if self.random.one_in(60) {
                self.cut_power(new);
                return Some("power cut");
            }
        }
        assert_eq!(self.disk(copy.id).durable, content);
        let guest = self.boot(epoch, &files);
        let standby = self
            .processes
            .iter_mut()
            .find(|one| one.epoch == Some(epoch))?;
        (standby.guest, standby.is_incoming) = (Some(guest), false);
        Some(outcome)
    }
}

#[test]
fn a_standby_resumes_on_the_disk_of_its_checkpoint_and_the_old_primary_resyncs() {
    let seeds = std::env::var("GODWIT_SIM_SEEDS").map_or(SEEDS, |text| text.parse().unwrap());
    let mut outcomes = BTreeMap::<_, u64>::new();
    for seed in 0..seeds {
        let mut world = World::new(seed, false);
        if world.log.state.guest(VM).unwrap().failover == FailoverPolicy::Never {
            continue;
        }
        world.change(ReplicaChange::SetWanted(2 + (seed % 2) as u8));
        world.write_for(500);
        // The log gets a generation, without which no replica would be retained.
        world.now += Duration::from_secs(60);
        for _ in 0..2 {
            world.recover();
            let outcome = world.lose_primary().unwrap_or("no takeover");
            *outcomes.entry(outcome).or_default() += 1;
            world.run_up_to(1000);
            world.events.clear();
            world.recover();
            assert_eq!(committed(&world.log).rewind, None);
            assert!(
                !["rewind", "unchanged"].contains(&outcome)
                    || !world.events.contains_key("retention"),
                "seed {seed}: a replica was retained: {:?}",
                world.events
            );
        }
    }
    println!("{outcomes:#?}");
    for outcome in ["rewind", "unchanged", "restart", "power cut"] {
        assert!(
            outcomes.contains_key(outcome) || seeds < SEEDS,
            "{outcomes:?}"
        );
    }
}

#[test]
fn a_lost_undo_log_fails_the_barrier_but_not_the_replica_or_the_next_standby() {
    for (seed, loss) in [(0, UndoLoss::NoSpace), (1, UndoLoss::Incomplete)] {
        let mut world = World::new(seed, false);
        world.change(ReplicaChange::SetWanted(2));
        world.write_for(500);
        world.recover();
        let copy = world.secondary().unwrap();
        world.protect(copy.node).unwrap();
        world.server(copy.id).unwrap().undo.borrow_mut().lose(loss);
        world.write_interval = 1;
        let failure = (10..5000).find_map(|checkpoint| {
            world.step();
            let writer = world.vm_writer();
            writer.barrier(copy.node, checkpoint, &FlushClock::default());
            writer.commit_barrier(9);
            writer.is_barrier_confirmed(checkpoint).err()
        });
        assert!(failure.unwrap().contains("undo log"), "{failure:?}");
        assert_eq!(committed(&world.log).in_sync().count(), 2);
        world.protect(copy.node).unwrap();
    }
}

#[test]
fn a_power_cut_during_a_rewind_keeps_the_order_of_flushes_across_volumes() {
    const WRITES: u64 = 12;
    for seed in 0..SEEDS {
        let mut random = Random::new(seed);
        let disks = [0, 1].map(|_| Rc::new(RefCell::new(Disk::new(INITIAL_SIZE, random.number()))));
        let mut volumes = disks.each_ref().map(|disk| {
            (
                Replica::open(Open::new(disk), 1).unwrap(),
                UndoLog::default(),
            )
        });
        for (replica, log) in &mut volumes {
            log.note(replica, &Request::Undo(UndoRequest::Barrier(1)));
        }
        // Each byte goes to one of the volumes, after the previous one was flushed.
        for at in 0..WRITES {
            let (replica, log) = &mut volumes[random.below(2) as usize];
            for request in [
                Request::Undo(UndoRequest::Stamp(at)),
                Request::Change(Change::Write(at, vec![1].into())),
                Request::Flush(at),
            ] {
                log.note(replica, &request);
                replica.handle(&request).unwrap();
            }
        }
        let volumes = volumes.map(|(replica, log)| (replica, log.into_entries(1, 1).unwrap()));
        let mut rewinder = Rewinder::new(volumes.into());
        let mut left = vec![1];
        while let Some((_, result)) = rewinder.step() {
            result.unwrap();
            let [first, second] = disks.each_ref().map(|disk| {
                let mut disk = disk.borrow().clone();
                disk.cut_power();
                disk.durable
            });
            left = first
                .iter()
                .zip(second)
                .map(|(one, other)| one + other)
                .collect();
            assert!(left.iter().rev().is_sorted(), "{left:?}");
        }
        assert!(!left.contains(&1));
    }
}
