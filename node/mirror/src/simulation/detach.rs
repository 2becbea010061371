//! Disks that hang, and VMs that continue without their primary (REP-33, REP-34).
//!
//! A writer whose primary hangs takes no step until the log has dropped that replica. Its next call is the one that was stuck.

use godwit_proto::cluster::{AbortCause, Owner, ReplicaChange, ReplicaId, WriterReport};

use super::cluster::{committed, id, number};
use super::process::Process;
use super::{NODES, World};
use crate::rules::HANG_REASON;

impl World {
    pub(super) fn hang(&mut self, node: u8) {
        self.disks_on(node).for_each(|mut disk| disk.is_hung = true);
    }

    pub(super) fn hang_primary(&mut self) {
        self.hang(self.primary_node());
    }

    /// Migrates a VM that has stayed detached for 40 s, as the controller does.
    pub(super) fn evacuate(&mut self) {
        let view = committed(&self.log);
        self.detached_at = view
            .is_detached()
            .then(|| self.detached_at.unwrap_or(self.now.as_secs()));
        let is_due = self
            .detached_at
            .is_some_and(|since| self.now.as_secs() > since + 40);
        let target = view.in_sync().next().map(|one| number(one.node));
        if let Some(target) = target.filter(|_| is_due && self.random.one_in(200)) {
            self.end_hardware_change();
            let view = committed(&self.log);
            let left = view.in_sync().next().map(|one| one.pool);
            if let Some(pool) = left.filter(|_| view.in_sync().all(|one| one.pool != view.pool)) {
                self.change(ReplicaChange::MovePool(pool));
            }
            self.migrate(target);
        }
    }

    /// One step of the watchdog. Returns whether the writer is stuck.
    pub(super) fn watch(&mut self, process: &Process) -> bool {
        let Some(writer) = &process.writer else {
            return false;
        };
        let (me, primary) = (writer.identity(), writer.primary());
        let is_hung = primary.disk.borrow().is_hung;
        let view = &self.nodes[usize::from(process.node)].view;
        if self.is_connected(process.node) && view.writer.term == me.term {
            primary.watch.may_abandon.set(view.is_detached());
            let works = |id| {
                self.disks
                    .get(&id)
                    .is_some_and(|(_, disk)| !disk.borrow().is_hung)
            };
            if is_hung
                && !view.is_detached()
                && writer.spares().any(|link| works(link.replica))
                && self.random.one_in(20)
            {
                let drop = WriterReport::Drop {
                    replica: me.replica,
                    version: view.version,
                    reason: HANG_REASON.into(),
                };
                self.proposals.push(ReplicaChange::Report(me.term, drop));
            }
        }
        is_hung && !primary.watch.may_abandon.get() && !primary.watch.is_abandoned.get()
    }

    fn primary_node(&self) -> u8 {
        number(committed(&self.log).primary().unwrap().node)
    }

    /// A VM that reads and writes, on `replicas` replicas.
    fn busy(seed: u64, replicas: u8) -> Self {
        let mut world = Self::new(seed, false);
        world.may_detach = true;
        world.change(ReplicaChange::SetWanted(replicas));
        world.recover();
        (world.write_interval, world.read_interval) = (1, 4);
        world.until("the writer knows its spares", |world| {
            let vms = world.processes.iter().filter(|one| one.epoch.is_some());
            vms.filter_map(|one| one.writer.as_ref())
                .any(|one| one.spares().count() + 1 == usize::from(replicas))
        });
        let flushes = world.count("flush");
        world.until("some flushes", |world| world.count("flush") > flushes + 5);
        world.events.clear();
        (0..seed * 7).for_each(|_| world.step());
        world
    }

    fn count(&self, event: &str) -> u64 {
        self.events.get(event).copied().unwrap_or(0)
    }

    /// Waits until the guest has flushed and read without its primary. Returns a replica on which it does.
    fn until_detached(&mut self) -> ReplicaId {
        self.until("the drop", |world| committed(&world.log).is_detached());
        let (flushes, reads) = (self.count("flush"), self.count("remote read"));
        self.until("I/O without the primary", |world| {
            world.count("flush") > flushes + 8 && world.count("remote read") > reads
        });
        committed(&self.log).in_sync().next().unwrap().id
    }

    fn assert_no_boot(&mut self) {
        self.recover();
        assert_eq!(self.count("boot"), 0);
    }
}

#[test]
fn a_vm_leaves_a_hanging_primary_and_migrates_while_it_hangs() {
    for seed in 0..12 {
        let mut world = World::busy(seed, 2 + seed as u8 % 2);
        world.hang_primary();
        let spare = world.until_detached();
        let view = committed(&world.log).clone();
        let empty = (0..NODES)
            .find(|node| view.on(id(*node)).is_none())
            .unwrap();
        world.migrate(empty);
        assert!(
            matches!(world.owner(), Owner::Node { .. }),
            "nothing can be copied"
        );
        let target = number(view.replica(spare).unwrap().node);
        while world.primary_node() != target {
            world.migrate(target);
            world.until("the end of the migration", |world| {
                matches!(world.owner(), Owner::Node { .. })
            });
        }
        world.assert_no_boot();
    }
}

#[test]
fn a_detached_vm_whose_handover_fails_gets_no_term_on_its_stale_primary() {
    let mut world = World::busy(1, 2);
    world.hang_primary();
    let spare = world.until_detached();
    let writer = committed(&world.log).writer;
    world.migrate(number(committed(&world.log).replica(spare).unwrap().node));
    world.until("the window opens", |world| {
        committed(&world.log).is_handover_open
    });
    world.abort(AbortCause::TargetNeverRan);
    assert!(matches!(world.owner(), Owner::Node { epoch, .. } if Some(epoch) == writer.epoch));
    assert_eq!(committed(&world.log).writer, writer);
    world.recover();
}

#[test]
fn a_primary_that_hangs_on_and_off_returns_with_the_writes_that_it_missed() {
    for seed in 0..8 {
        let mut world = World::busy(seed, 2);
        let node = world.primary_node();
        for _ in 0..2 {
            world.hang_primary();
            world.until_detached();
            world.restore(node);
            // The second hang begins at any step of the return.
            (0..world.random.below(4000)).for_each(|_| world.step());
        }
        world.assert_no_boot();
        assert_eq!(world.primary_node(), node);
    }
}

#[test]
fn a_vm_leaves_a_primary_that_fails_and_does_not_return_to_it() {
    for seed in 0..8 {
        let mut world = World::busy(seed, 2);
        let (node, primary) = (world.primary_node(), committed(&world.log).writer.replica);
        world.disks[&primary].1.borrow_mut().fault = Some(std::io::ErrorKind::Other);
        world.until_detached();
        world.restore(node);
        (0..5000).for_each(|_| world.step());
        assert!(committed(&world.log).is_detached());
        world.assert_no_boot();
        assert_ne!(world.primary_node(), node);
    }
}

#[test]
fn a_call_that_fails_after_a_long_time_stops_no_vm() {
    let mut world = World::busy(0, 2);
    let (began, ended) = (world.now, world.now + std::time::Duration::from_secs(40));
    let vm = world.processes.iter_mut().find(|one| one.epoch.is_some());
    let writer = vm.and_then(|one| one.writer.as_mut()).unwrap();
    writer.primary_failed(&std::io::Error::other("timeout"), began);
    writer.tick(ended);
    assert!(writer.is_detached());
    assert_eq!(writer.failure(), None);
    writer.tick(ended + std::time::Duration::from_secs(26));
    assert!(
        writer.failure().is_some(),
        "the log has not dropped it in time"
    );
}

#[test]
fn when_all_disks_hang_the_vm_waits_and_the_last_replica_stays_in_sync() {
    for (seed, is_detached) in [(0, false), (1, true)] {
        let mut world = World::busy(seed, 2);
        if is_detached {
            world.hang_primary();
            let replica = world.until_detached();
            let view = committed(&world.log);
            let (term, version, reason) = (view.writer.term, view.version, "slow".into());
            let drop = WriterReport::Drop {
                replica,
                version,
                reason,
            };
            world.change(ReplicaChange::Report(term, drop));
        }
        (0..NODES).for_each(|node| world.hang(node));
        for _ in 0..100 {
            world.now += std::time::Duration::from_secs(1);
            (0..100).for_each(|_| world.step());
        }
        let in_sync = committed(&world.log).in_sync().count();
        assert_eq!(in_sync, 2 - usize::from(is_detached));
        world.assert_no_boot();
    }
}

#[test]
fn a_vm_that_crashes_while_detached_restarts_only_on_a_replica_that_is_in_sync() {
    for seed in 0..9 {
        let mut world = World::busy(seed, 2);
        let node = world.primary_node();
        world.hang_primary();
        let spare = world.until_detached();
        match seed % 3 {
            0 => {
                world.cut_power(node);
                world.restore(node);
                world.hang(node);
            }
            1 => world.processes.retain(|one| one.epoch.is_none()),
            _ => world.processes.retain(|one| one.serves != Some(spare)),
        }
        world.until("the restart", |world| world.count("boot") > 0);
        assert_eq!(committed(&world.log).writer.replica, spare);
        world.recover();
    }
}
