//! The order in which VMs restart.

use godwit_proto::cluster::BootSettings;

use super::*;

/// All VMs are down, as after a power cut. The first `important` ones have a higher priority.
fn after_power_cut(guests: u32, important: usize, boot: BootSettings) -> World {
    let mut world = World::new(1, guests);
    world
        .workload
        .configure(|settings| settings.boot = Some(boot));
    for (index, guest) in world.guests().into_iter().enumerate() {
        prioritize(&mut world, guest, if index < important { 200 } else { 1 });
    }
    // The important ones are reported last.
    for guest in world.guests().into_iter().rev() {
        lose(&mut world, guest);
        assert_eq!(world.tick().len(), 0, "{guest}");
        if guest == world.guests()[important] {
            break;
        }
    }
    world.guests()[..important]
        .iter()
        .for_each(|guest| lose(&mut world, *guest));
    world
}

fn prioritize(world: &mut World, guest: GuestId, priority: u8) {
    let tune = commands::tune(guest, |it| it.start_priority = Some(priority));
    world.apply(tune);
}

fn lose(world: &mut World, guest: GuestId) {
    let error = CodedError::new(ErrorCode::Other, "its host restarted");
    world.report(guest, ObservedState::Failed(error));
}

/// The second in which each VM starts.
fn start_times(world: &mut World, seconds: u64) -> Vec<Option<u64>> {
    let guests = world.guests();
    let mut times = vec![None; guests.len()];
    for second in 0..seconds {
        for command in world.pass(1, &[]) {
            if let Command::Guest(GuestCommand::Start { guest, .. }) = command {
                times[guests.iter().position(|id| *id == guest).unwrap()] = Some(second);
            }
        }
    }
    times
}

#[test]
fn vms_start_by_priority_and_few_at_a_time() {
    let boot = BootSettings {
        per_node: 2,
        time_s: 10,
    };
    let mut world = after_power_cut(6, 1, boot);
    let mut waves: Vec<u64> = start_times(&mut world, 45)
        .into_iter()
        .map(|second| second.unwrap() / 10)
        .collect();
    waves[1..].sort_unstable();
    assert_eq!(waves, [0, 1, 1, 2, 2, 3]);
}

#[test]
fn an_important_vm_that_keeps_crashing_does_not_hold_the_others_back_for_good() {
    let mut world = after_power_cut(3, 1, BootSettings::default());
    let [important, others @ ..] = &world.guests()[..] else {
        unreachable!()
    };
    let is_owned = |world: &World, guest| world.guest(guest).ownership.owner != Owner::Nobody;
    for _ in 0..30 {
        world.pass(1, &[]);
        if is_owned(&world, *important) {
            world.crash(*important);
        }
    }
    assert!(others.iter().all(|guest| is_owned(&world, *guest)));
}

#[test]
fn an_important_vm_that_fails_during_every_boot_holds_the_others_back_only_once() {
    let boot = BootSettings {
        per_node: 8,
        time_s: 60,
    };
    let mut world = after_power_cut(2, 1, boot);
    let [important, other] = world.guests()[..] else {
        unreachable!()
    };
    for _ in 0..3 {
        world.pass(15, &[]);
        // So long after its start, a failure causes no backoff.
        let later = commands::uncordon(world.nodes()[0]);
        world.workload.apply_after(15_000, later).unwrap();
        world.crash(important);
    }
    assert_eq!(world.owner(other), world.nodes()[0]);
}

#[test]
fn vms_wait_for_an_important_one_whose_host_is_the_last_to_start() {
    let mut world = World::new(2, 2);
    let [important, other] = world.guests()[..] else {
        unreachable!()
    };
    for (guest, priority) in [(important, 200), (other, 1)] {
        prioritize(&mut world, guest, priority);
    }
    let late = world.owner(important);
    world.crash(other);
    assert_eq!(world.pass(4, &[late]), []);
    assert_eq!(
        world.pass(1, &[]),
        [],
        "the host has yet to report its VM as down"
    );
    world.crash(important);
    let times = start_times(&mut world, 15);
    assert!(times[0] < times[1] && times[0].is_some(), "{times:?}");
}
