//! One node of a migration dies during the handover, and stays down (CLU-12, CLU-21).

use std::cmp::Reverse;
use std::time::Duration;

use godwit_control_plane::agent::Stage;
use godwit_proto::cluster::{Handoff, Owner};
use godwit_proto::id::GuestId;

use super::Setup;
use super::process::Timer;
use super::world::{Event, World};

const WITHOUT_FAILOVER: GuestId = GuestId::from_bytes([0xa0; 16]);
/// One has no disk, and the other a shared one.
const HA_VMS: [GuestId; 2] = [
    GuestId::from_bytes([0xa1; 16]),
    GuestId::from_bytes([0xa2; 16]),
];

#[derive(Clone, Copy, Debug)]
enum Death {
    /// The target is ready, and the source never hands over.
    Source,
    /// The handover message never arrives.
    Target,
    /// The source has finished, but the target's daemon never told the log.
    TargetAfterResume,
    /// Only the daemon dies, and post-copy continues.
    TargetDaemon,
}

impl World {
    fn advance(&mut self, time: Duration) {
        self.pass(time);
        assert_eq!(self.wrong, None);
    }

    /// Advances event by event until `guest` is migrating and `is_reached` holds.
    fn reach(
        &mut self,
        guest: GuestId,
        is_reached: impl Fn(&mut Self, Handoff) -> bool,
    ) -> Handoff {
        loop {
            if let Owner::Moving(handoff) = self.truth.guest(guest).unwrap().ownership.owner
                && is_reached(self, handoff)
            {
                return handoff;
            }
            let Reverse((next, _)) = *self.queue.peek().unwrap();
            assert!(next < Duration::from_secs(60), "no handover took place");
            self.until(next);
        }
    }

    /// Whether each process of `guest` runs it.
    fn copies(&self, guest: GuestId) -> Vec<bool> {
        let all = self.hosts.iter().flat_map(|host| &host.processes);
        all.filter(|(key, process)| key.0 == guest && process.ended.is_none())
            .map(|(_, process)| process.runs())
            .collect()
    }
}

/// The cluster 30 s after the death.
fn after(death: Death, guest: GuestId, seed: u64) -> World {
    let mut world = World::new(Setup {
        nodes: 5,
        ..Setup::of_seed(seed)
    });
    // This turns off the random faults in handovers.
    world.healing = true;
    world.advance(Duration::from_secs(20));
    let record = world.truth.guest(guest).unwrap().clone();
    let prepare = world.migration_wish(&record).unwrap();
    world.user(prepare);
    let handoff = world.reach(guest, |world, handoff| {
        let target = world.process(world.host_of(handoff.target), (guest, handoff.successor));
        target.is_some_and(|process| process.receiving.is_some_and(|it| it.ready))
    });
    let [source, target] = [handoff.source, handoff.target].map(|node| world.host_of(node));
    let reach_stage = |world: &mut World, serving| {
        let stage = Stage::Relinquished {
            serving,
            lost: None,
        };
        world.reach(guest, |world, _| {
            let process = world.process(source, (guest, handoff.epoch)).unwrap();
            process.sending.as_ref().unwrap().stage == stage
        });
    };
    match death {
        Death::Source => world.cut_power(source),
        Death::Target => {
            reach_stage(&mut world, true);
            world.cut_power(target);
        }
        Death::TargetDaemon => {
            world.kill_daemon(target);
            let is_served = |event: &Event| matches!(event, Event::Process(.., Timer::Served));
            world.reach(guest, |world, _| world.events.values().any(is_served));
        }
        Death::TargetAfterResume => {
            world.kill_daemon(target);
            reach_stage(&mut world, true);
            world.advance(Duration::from_millis(500));
            let process = world.process(target, (guest, handoff.successor));
            assert!(process.unwrap().runs());
            world.cut_power(target);
        }
    }
    // The real recovery window is much longer than the simulated one, and so is a slow post-copy.
    let is_postponed = |event: &Event| match event {
        Event::Process(.., Timer::RecoveryOver | Timer::PatienceOver) => true,
        Event::Process(.., Timer::Served) => matches!(death, Death::TargetDaemon),
        _ => false,
    };
    let (queue, events) = (&mut world.queue, &world.events);
    queue.retain(|Reverse((_, number))| !is_postponed(&events[number]));
    world.advance(Duration::from_secs(30));
    world
}

fn assert_failover(death: Death) {
    // The other seeds start below feature level 4.
    for seed in (0..8).filter(|seed| !Setup::of_seed(*seed).upgrades()) {
        for guest in HA_VMS {
            let copies = after(death, guest, seed).copies(guest);
            assert_eq!(copies, [true], "seed {seed}, VM {guest}");
        }
    }
}

#[test]
fn an_ha_vm_fails_over_when_its_source_dies_in_the_handover() {
    assert_failover(Death::Source);
}

#[test]
fn an_ha_vm_fails_over_when_its_target_dies_in_the_handover() {
    assert_failover(Death::Target);
}

#[test]
fn an_ha_vm_fails_over_when_its_target_dies_before_it_reports_the_handover() {
    assert_failover(Death::TargetAfterResume);
}

#[test]
fn a_vm_without_failover_keeps_its_memory_while_the_other_node_is_lost() {
    for death in [Death::Source, Death::Target] {
        let world = after(death, WITHOUT_FAILOVER, 2);
        let owner = world.truth.guest(WITHOUT_FAILOVER).unwrap().ownership.owner;
        assert!(matches!(owner, Owner::Moving(_)), "{death:?}: {owner:?}");
        assert_eq!(world.copies(WITHOUT_FAILOVER), [false], "{death:?}");
    }
}

#[test]
fn a_source_is_not_empty_while_it_serves_a_lost_target() {
    for seed in 0..6 {
        let guest = HA_VMS[1];
        let mut world = after(Death::TargetDaemon, guest, seed);
        let migration = world.truth.migrations().next().unwrap().clone();
        let needs_source = migration.memory_follows || !migration.phase.is_finished();
        assert!(needs_source, "seed {seed}");
        let source = world.host_of(migration.source);
        let process = world.process(source, (guest, migration.epoch));
        assert!(process.is_some(), "seed {seed}");
    }
}
