//! Lossy links, outages of the whole network, and hosts that shut down.

use std::time::Duration;

use godwit_control_plane::agent::End;
use godwit_control_plane::ownership::standby::switchover_reason;
use godwit_proto::id::GuestId;

use super::tests::setup;
use crate::faults::Fault;
use crate::host::Key;
use crate::world::World;
use crate::{Broken, Setup};

/// A healthy cluster, and the ends of one VM in it.
struct Case {
    world: World,
    guest: GuestId,
    process: Key,
    primary: usize,
    standby: usize,
    boots: u64,
}

impl Case {
    fn new(seed: u64, broken: Broken) -> Self {
        let mut world = World::new(Setup {
            broken,
            nodes: 3,
            ..setup(seed)
        });
        world.healing = true;
        world.until(Duration::from_secs(8));
        while !world.unhealed().is_empty() {
            assert!(world.now.as_secs() < 60, "{:?}", world.unhealed());
            world.until(world.now + Duration::from_secs(1));
        }
        let guest = world.truth.guests().next().unwrap();
        let standby = guest.standby().unwrap();
        Self {
            guest: guest.id,
            process: (guest.id, standby.primary_epoch),
            primary: world.host_of(standby.primary),
            standby: world.host_of(standby.node),
            boots: world.seen["boots"],
            world,
        }
    }

    fn run(&mut self, seconds: u64) {
        self.world
            .until(self.world.now + Duration::from_secs(seconds));
        assert_eq!(self.world.wrong, None);
    }

    fn owner(&self) -> usize {
        let guest = self.world.truth.guest(self.guest).unwrap();
        self.world.host_of(guest.ownership.hosts().next().unwrap())
    }

    /// Checks that no VM has booted, and that this one still replies.
    fn assert_continues(&mut self) {
        let replies = |case: &Self| case.world.standbys.history.seen[&case.guest].count;
        let before = replies(self);
        self.run(3);
        assert!(replies(self) > before);
        assert_eq!(self.world.seen["boots"], self.boots);
    }

    /// Lets `host` lose a third of its packets until the stream has broken and one end has won. Returns that end.
    fn lose_packets(mut self, host: usize) -> usize {
        self.world.standbys.lossy = Some((host, 33));
        let epoch = |case: &Self| Some(case.world.truth.guest(case.guest)?.standby()?.epoch);
        let (first, end) = (epoch(&self), self.world.now + Duration::from_secs(60));
        while epoch(&self) == first {
            assert!(self.world.now < end, "the stream does not break");
            self.run(1);
        }
        self.owner()
    }

    fn switch_over(&mut self) {
        let sender = self.world.vm(self.primary, self.process).sender.as_mut();
        sender.unwrap().rules.end(Some(switchover_reason()));
    }
}

#[test]
fn the_better_connected_end_gets_the_vm() {
    let healthy_end_wins = |broken, seed: u64| {
        let case = Case::new(seed / 2, broken);
        let mut ends = [case.primary, case.standby];
        ends.rotate_left(usize::from(seed.is_multiple_of(2)));
        case.lose_packets(ends[0]) == ends[1]
    };
    for seed in 0..8 {
        assert!(healthy_end_wins(Broken::Nothing, seed), "seed {seed}");
    }
    assert!((0..40).any(|seed| !healthy_end_wins(Broken::NoArbiter, seed)));
}

#[test]
fn the_primary_keeps_its_vm_after_an_outage_of_the_whole_network() {
    for (seed, seconds) in [(0, 2), (1, 3), (2, 15), (3, 30)] {
        let mut case = Case::new(seed, Broken::Nothing);
        case.world.cut.extend([(0, 1), (0, 2), (1, 2)]);
        case.run(seconds);
        // The primary's port is the last to return.
        let primary = case.primary;
        case.world.cut.retain(|(a, b)| [*a, *b].contains(&primary));
        case.run(1);
        case.world.cut.clear();
        case.run(4);
        case.assert_continues();
        assert_eq!(case.owner(), case.primary, "{seconds} s");
    }
}

#[test]
fn a_standby_takes_over_from_a_host_that_died_during_an_outage() {
    for seed in 0..3 {
        let mut case = Case::new(seed, Broken::Nothing);
        case.world.cut.extend([(0, 1), (0, 2), (1, 2)]);
        case.run(5);
        let outage = Duration::from_secs(600);
        case.world.strike(Fault::PowerOff(case.primary, outage));
        case.run(5);
        case.world.cut.clear();
        case.run(10);
        case.assert_continues();
        assert_eq!(case.owner(), case.standby, "seed {seed}");
    }
}

#[test]
fn a_vm_switches_over_or_else_continues_on_its_host() {
    let mut case = Case::new(1, Broken::Nothing);
    case.switch_over();
    case.assert_continues();
    assert_eq!(case.owner(), case.standby);

    // After SIGTERM, the guest may power off before the takeover is committed.
    let mut case = Case::new(1, Broken::Nothing);
    case.switch_over();
    let end = End::Interrupted(switchover_reason());
    case.world.vm(case.primary, case.process).sender = None;
    case.world.end(case.primary, case.process, Some(&end));
    case.assert_continues();
    assert_eq!(case.owner(), case.standby);

    let mut case = Case::new(1, Broken::Nothing);
    case.switch_over();
    let outage = Duration::from_secs(600);
    case.world.strike(Fault::KillDaemon(case.standby, outage));
    case.run(5);
    case.assert_continues();
    assert_eq!(case.owner(), case.primary);
}
