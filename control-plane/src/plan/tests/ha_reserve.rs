//! Tests that room for the loss of a node is kept when that is asked for, and what a refusal says.

use godwit_proto::cluster::{Command, FailoverPolicy, GuestCommand, MigrationCommand};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{GuestId, NodeId, OperationId};
use proptest::prelude::*;

use super::SMALL;
use crate::plan::{check_room, survival};
use crate::scheduler::tests::speed::{LARGE, cpu_seconds};
use crate::scheduler::tests::world::World;
use crate::scheduler::{Demand, Purpose, Scheduler};
use crate::state::State;
use crate::state::tests::commands;
use crate::workload::{Size, Workload};

/// The command that sets whether the room is kept.
fn keep_room(state: &State, kept: bool) -> Command {
    commands::configure(state, |it| it.reserve_failover_capacity = Some(kept))
}

/// A cluster of three nodes with 16 GiB each that keeps the room.
struct Trio {
    world: World,
    nodes: [NodeId; 3],
}

impl Trio {
    /// With a guest of so many GiB on each node; 0 stands for none.
    fn with(sizes_gib: [u64; 3]) -> Self {
        let mut world = World::new();
        let nodes = ["a", "b", "c"].map(|name| world.node(name, "", &[]));
        let mut trio = Self { world, nodes };
        for (index, gib) in sizes_gib.into_iter().enumerate() {
            if gib > 0 {
                let guest = trio.guest(&format!("of-{}", ["a", "b", "c"][index]), gib);
                trio.apply(trio.start(guest, index));
                let running = godwit_proto::cluster::ObservedState::Running;
                trio.world.workload.report(guest, running).unwrap();
            }
        }
        trio.apply(keep_room(trio.state(), true));
        trio
    }

    fn state(&self) -> &State {
        &self.world.workload.state
    }

    fn apply(&mut self, command: Command) {
        self.world.apply(command);
    }

    /// Makes a guest that is restarted elsewhere.
    fn guest(&mut self, name: &str, gib: u64) -> GuestId {
        let mut new = self.world.new_guest(name, &[]);
        new.template.memory_bytes = gib << 30;
        new.failover = FailoverPolicy::Restart { priority: 1 };
        let id = new.id;
        self.apply(Command::Guest(GuestCommand::Create(Box::new(new))));
        id
    }

    fn start(&self, guest: GuestId, node: usize) -> Command {
        commands::start(guest, self.nodes[node])
    }

    fn cordon(&self, node: usize) -> Command {
        commands::cordon(self.nodes[node], "")
    }

    fn remove(&self, node: usize) -> Command {
        commands::remove(self.nodes[node], false)
    }

    fn drain(&self, node: usize) -> Command {
        commands::drain(self.nodes[node], OperationId::from_bytes([9; 16]), false)
    }

    #[track_caller]
    fn refused(&self, command: &Command) -> CodedError {
        let refused = check_room(self.state(), command).unwrap_err();
        assert_eq!(refused.code(), ErrorCode::NoRoomForNodeLoss);
        let forced = command.clone().forced();
        // Only some commands have that option.
        if forced != *command {
            check_room(self.state(), &forced).unwrap();
        }
        refused
    }

    #[track_caller]
    fn accepted(&self, command: &Command) {
        check_room(self.state(), command).unwrap();
    }
}

#[test]
fn a_start_that_takes_the_room_is_refused_with_what_lacks() {
    let mut trio = Trio::with([10, 10, 0]);
    let (large, small) = (trio.guest("large", 10), trio.guest("small", 6));
    let refused = trio.refused(&trio.start(large, 2)).to_string();
    for told in [
        "cannot start VM large: not enough failover capacity (N+1) would remain",
        "if node a failed, there would be no capacity to restart of-a (10240 MiB of memory, 1 vCPUs)",
        "the closest fit for VM of-a is node b: insufficient memory (10240 MiB needed, 6144 MiB free)",
        "add a node, or reduce the VM's memory",
        "--force",
        "--keep-room-for-node-loss off",
    ] {
        assert!(refused.contains(told), "{told}: {refused}");
    }
    trio.accepted(&trio.start(small, 2));
    trio.apply(keep_room(trio.state(), false));
    trio.accepted(&trio.start(large, 2));
}

#[test]
fn two_starts_that_fit_alone_but_not_together_are_not_both_accepted() {
    let mut trio = Trio::with([10, 10, 0]);
    let (one, other) = (trio.guest("one", 4), trio.guest("other", 4));
    trio.accepted(&trio.start(one, 2));
    trio.accepted(&trio.start(other, 2));
    trio.apply(trio.start(one, 2));
    trio.refused(&trio.start(other, 2));
}

#[test]
fn a_guest_without_failover_takes_room_and_needs_none() {
    let mut trio = Trio::with([10, 10, 0]);
    let mut new = trio.world.new_guest("stays", &[]);
    new.template.memory_bytes = 5 << 30;
    new.failover = FailoverPolicy::Never;
    let guest = new.id;
    trio.apply(Command::Guest(GuestCommand::Create(Box::new(new))));
    trio.accepted(&trio.start(guest, 2));
    trio.apply(trio.start(guest, 2));
    let set = |trio: &Trio, failover| {
        let guest = trio.state().guest(guest).unwrap();
        commands::set_policy(guest.id, guest.meta.labels.clone(), failover)
    };
    let restart = FailoverPolicy::Restart { priority: 1 };
    // It would find a place on a or b, whichever is left.
    trio.accepted(&set(&trio, restart));
    let other = trio.guest("other", 2);
    trio.apply(trio.start(other, 0));
    let more = trio.guest("more", 2);
    trio.apply(trio.start(more, 1));
    trio.refused(&set(&trio, restart));
    trio.accepted(&set(&trio, FailoverPolicy::Never));
}

#[test]
fn a_node_that_the_others_need_is_neither_cordoned_drained_nor_removed() {
    let mut trio = Trio::with([10, 10, 0]);
    let refused = trio.refused(&trio.cordon(2)).to_string();
    assert!(refused.contains("cannot cordon node c"), "{refused}");
    assert!(refused.contains("if node a failed"), "{refused}");
    trio.refused(&trio.drain(2));
    let refused = trio.refused(&trio.remove(2)).to_string();
    assert!(
        !refused.contains("force=true"),
        "guests could run twice: {refused}"
    );
    // What is cordoned takes no room when it goes.
    trio.apply(trio.cordon(2).forced());
    trio.accepted(&trio.cordon(2));
    trio.accepted(&trio.remove(2));

    // The guests of a drained node need room on the others, those of a cordoned one do not.
    let trio = Trio::with([6, 6, 6]);
    trio.accepted(&trio.cordon(0));
    trio.refused(&trio.drain(0));
    let trio = Trio::with([6, 6, 0]);
    trio.accepted(&trio.drain(0));
}

#[test]
fn a_cluster_that_lacks_the_room_allows_what_makes_it_no_worse() {
    let mut trio = Trio::with([10, 10, 10]);
    assert!(!survival(trio.state()).survives());
    let (small, large) = (trio.guest("small", 2), trio.guest("large", 6));
    trio.accepted(&trio.start(small, 0));
    trio.apply(trio.start(large, 0));
    // Only the guest that was added could still be restarted, on b or on c.
    trio.accepted(&trio.cordon(1));
    trio.apply(trio.cordon(1));
    trio.refused(&trio.cordon(2));
    for command in [commands::stop(large), commands::uncordon(trio.nodes[1])] {
        trio.accepted(&command);
    }
}

#[test]
fn what_is_under_way_counts_as_done() {
    let mut trio = Trio::with([6, 6, 0]);
    let large = trio.guest("large", 8);
    trio.accepted(&trio.start(large, 2));
    trio.accepted(&trio.drain(0));
    trio.apply(trio.drain(0));
    // Once a is empty, b and c have 12 GiB of guests, and one of them would have to take everything.
    trio.refused(&trio.start(large, 2));
    let moved = trio.state().guests_on(trio.nodes[0]).next().unwrap();
    let prepare = MigrationCommand::Prepare {
        migration: godwit_proto::id::MigrationId::from_bytes([1; 16]),
        guest: moved.id,
        target: trio.nodes[2],
        reason: godwit_proto::cluster::MigrationReason::Drain(OperationId::from_bytes([9; 16])),
        terms: godwit_proto::migrate::Terms::default(),
        expected: None,
    };
    trio.apply(Command::Migration(prepare));
    trio.refused(&trio.start(large, 1));
}

#[test]
fn a_guest_that_failed_is_not_enlarged_beyond_the_room() {
    let mut trio = Trio::with([10, 10, 4]);
    let guest = trio.state().guest_named("of-c").unwrap().id;
    let size = |trio: &Trio, gib: u64| {
        let mut template = trio.state().guest(guest).unwrap().template.clone();
        template.memory_bytes = gib << 30;
        commands::update(guest, template)
    };
    let failed = CodedError::new(ErrorCode::Disk, "its disk is not there");
    let failed = godwit_proto::cluster::ObservedState::Failed(failed);
    trio.world.workload.report(guest, failed).unwrap();
    trio.accepted(&size(&trio, 6));
    let refused = trio.refused(&size(&trio, 8)).to_string();
    assert!(refused.contains("cannot update VM of-c"), "{refused}");
    // A stopped guest takes no room; its start is checked.
    let stopped = trio.guest("stopped", 1);
    let mut template = trio.state().guest(stopped).unwrap().template.clone();
    template.memory_bytes = 12 << 30;
    trio.accepted(&commands::update(stopped, template));
}

#[test]
fn the_setting_is_part_of_a_snapshot_and_of_no_older_one() {
    let mut trio = Trio::with([0, 0, 0]);
    let restored = crate::state::tests::restored(trio.state());
    assert!(restored.keeps_room_for_node_loss());
    // Other settings leave it as it is.
    trio.apply(commands::configure(trio.state(), |_| {}));
    assert!(trio.state().keeps_room_for_node_loss());
    trio.apply(keep_room(trio.state(), false));
    let restored = crate::state::tests::restored(trio.state());
    assert!(!restored.keeps_room_for_node_loss());
}

/// A command that starts another guest where the scheduler wants it.
fn next_start(workload: &mut Workload) -> Option<Command> {
    let new = workload.guest();
    let guest = new.id;
    workload.make(new);
    let state = &workload.state;
    let vm = state.guest(guest)?;
    let demand = Demand::new(state, state.inventory(), vm, Purpose::Start);
    let node = Scheduler::new().choose(state.inventory(), &demand)?;
    Some(commands::start(guest, node))
}

proptest! {
    #![proptest_config(crate::state::tests::cases(12))]

    #[test]
    fn a_cluster_that_survives_every_loss_still_does_after_all_that_is_accepted(seed in any::<u64>()) {
        let mut workload = Workload::full(Size { guests: 20, ..SMALL }, seed);
        let keep = keep_room(&workload.state, true);
        workload.apply(keep).unwrap();
        prop_assume!(survival(&workload.state).survives());
        let mut refused = 0;
        for _ in 0..100 {
            let Some(start) = next_start(&mut workload) else {
                continue;
            };
            let before = workload.state.clone();
            let checked = check_room(&workload.state, &start);
            workload.apply(start).unwrap();
            prop_assert_eq!(checked.is_ok(), survival(&workload.state).survives(), "{:?}", checked);
            if checked.is_err() {
                refused += 1;
                workload.state = before;
            }
        }
        // A few seeds never reach the reserve. They do not count as cases, and too many of them fail the test.
        prop_assume!(refused > 0);
    }
}

#[test]
#[ignore = "a measurement"]
fn speed_of_checks_with_5000_nodes_and_100000_guests() {
    let mut workload = Workload::full(LARGE, 1);
    let keep = keep_room(&workload.state, true);
    workload.apply(keep).unwrap();
    let starts: Vec<Command> = (0..50).filter_map(|_| next_start(&mut workload)).collect();
    let begin = cpu_seconds();
    let accepted = starts
        .iter()
        .filter(|start| check_room(&workload.state, start).is_ok())
        .count();
    let each = (cpu_seconds() - begin) / starts.len() as f64;
    println!(
        "a check takes {:.2} ms; {accepted} of {} starts accepted",
        each * 1e3,
        starts.len()
    );
}

#[test]
fn a_running_vm_grows_into_the_failover_capacity_only_by_force() {
    let trio = Trio::with([6, 6, 6]);
    let grow = |gib: u64| {
        let guest = trio.state().guest_named("of-a").unwrap();
        let change = crate::workload::change_of(guest, |vm| vm.memory_bytes = gib << 30);
        commands::control(guest.id, change)
    };
    check_room(trio.state(), &grow(8)).unwrap();
    trio.refused(&grow(12));
    assert_ne!(grow(12).forced(), grow(12));
}
