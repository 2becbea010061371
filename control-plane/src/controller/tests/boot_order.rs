//! The order in which VMs restart.

use godwit_proto::cluster::{BootSettings, Desired, GuestTuning};

use super::*;

/// All VMs are down, as after a power cut. The first `important` ones have a higher priority.
fn after_power_cut(guests: u32, important: usize, boot: BootSettings) -> World {
    let mut world = World::new(1, guests);
    let settings = Desired {
        boot: Some(boot),
        ..world.workload.state.settings().unchanged()
    };
    world.apply(Command::Cluster(ClusterCommand::Configure {
        settings,
        expected: None,
    }));
    for (index, guest) in world.guests().into_iter().enumerate() {
        let start_priority = Some(if index < important { 200 } else { 1 });
        let tuning = Box::new(GuestTuning {
            start_priority,
            ..GuestTuning::default()
        });
        world.apply(Command::Guest(GuestCommand::Tune {
            guest,
            tuning,
            expected: None,
        }));
    }
    // The important ones are reported last.
    for guest in world.guests().into_iter().rev() {
        world.crash(guest);
        assert_eq!(world.tick().len(), 0, "{guest}");
        if guest == world.guests()[important] {
            break;
        }
    }
    world.guests()[..important]
        .iter()
        .for_each(|guest| world.crash(*guest));
    world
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
    let mut world = after_power_cut(
        6,
        1,
        BootSettings {
            per_node: 2,
            time_s: 10,
        },
    );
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
    let is_owned = |world: &World, guest| {
        world.workload.state.guest(guest).unwrap().ownership.owner != Owner::Nobody
    };
    for _ in 0..30 {
        world.pass(1, &[]);
        if is_owned(&world, *important) {
            world.crash(*important);
        }
    }
    assert!(others.iter().all(|guest| is_owned(&world, *guest)));
}
