//! Tests the controller: events in, commands out. Each command is applied, so refused ones are
//! noticed.

mod boot_order;
mod drains;
mod evacuation;
mod ha_pause;
mod outages;
mod parking;
mod preparations;
mod rebalances;
mod replicas;
mod speed;
mod standbys;

use std::time::Duration;

use godwit_proto::cluster::{
    AbortCause, ClusterCommand, Command, DesiredGuest, FailoverPolicy, Guest, GuestCommand,
    Heartbeat, HeartbeatAnswer, Labels, LeaseAnswer, Migration, MigrationPhase, NodeCommand,
    ObservedState, OperationState, Owner, Role, RunIntent,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{GuestId, Incarnation, MigrationId, NodeId, OperationId, Revision};

use super::{Controller, desired};
use crate::lease::ClockBound;
use crate::state::State;
use crate::state::tests::commands;
use crate::workload::Workload;

const MIGRATION: MigrationId = MigrationId::from_bytes([7; 16]);
const OPERATION: OperationId = OperationId::from_bytes([8; 16]);

const fn s(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// A cluster with its leader's controller. The clock starts at 100 s.
struct World {
    workload: Workload,
    controller: Controller,
    now: Duration,
}

impl World {
    fn new(nodes: u32, guests: u32) -> Self {
        Self::of(Workload::of_guests(nodes, guests, 1))
    }

    fn of(mut workload: Workload) -> Self {
        let node = workload.state.nodes().next().unwrap().id;
        let lead = Command::Cluster(ClusterCommand::Lead { node });
        workload.apply(lead).unwrap();
        let now = s(100);
        let controller = Controller::elected(now, ClockBound::DEFAULT, &workload.state);
        Self {
            workload,
            controller,
            now,
        }
    }

    const fn state(&self) -> &State {
        &self.workload.state
    }

    fn guest(&self, id: GuestId) -> &Guest {
        self.state().guest(id).unwrap()
    }

    /// The migrations that have not ended.
    fn migrating(&self) -> Vec<Migration> {
        let all = self.state().migrations();
        all.filter(|one| !one.phase.is_finished())
            .cloned()
            .collect()
    }

    /// What a node is told about a guest.
    fn told(&self, node: NodeId, guest: GuestId) -> DesiredGuest {
        let mut guests = desired(self.state(), node).guests.into_iter();
        guests.find(|found| found.id == guest).unwrap()
    }

    fn nodes(&self) -> Vec<NodeId> {
        self.workload.state.nodes().map(|node| node.id).collect()
    }

    fn guests(&self) -> Vec<GuestId> {
        self.workload.state.guests().map(|guest| guest.id).collect()
    }

    fn apply(&mut self, command: Command) {
        let shown = format!("{command:?}");
        if let Err(refusal) = self.workload.apply(command) {
            panic!("{shown} was refused: {refusal}");
        }
    }

    fn tick(&mut self) -> Vec<Command> {
        self.controller.tick(self.now, &self.workload.state)
    }

    /// Applies all proposed commands until there are none left, and returns them.
    fn settle(&mut self) -> Vec<Command> {
        let mut all = Vec::new();
        for _ in 0..50 {
            self.now += Duration::from_millis(20);
            let commands = self.tick();
            if commands.is_empty() {
                return all;
            }
            for command in commands {
                all.push(command.clone());
                self.apply(command);
            }
        }
        panic!("it never ends: {all:?}");
    }

    fn heartbeat(&mut self, node: NodeId, seen: Revision) -> HeartbeatAnswer {
        let lease = self.workload.state.lease(node);
        let heartbeat = Heartbeat {
            node,
            sequence: 1,
            incarnation: lease.map_or(Incarnation::new(9), |lease| lease.incarnation),
            seen,
            extended: None,
        };
        self.controller
            .heard(self.now, &heartbeat, &self.workload.state)
    }

    /// Every node except `but` sends a heartbeat, and a quorum answers the leader.
    fn alive(&mut self, but: &[NodeId]) {
        self.controller.confirmed(self.now);
        for node in self.nodes() {
            if !but.contains(&node) {
                self.heartbeat(node, self.workload.state.revision());
            }
        }
    }

    /// Lets time pass while every node except `but` renews its lease.
    fn pass(&mut self, seconds: u64, but: &[NodeId]) -> Vec<Command> {
        let mut all = Vec::new();
        for _ in 0..seconds {
            self.now += s(1);
            self.alive(but);
            all.extend(self.settle());
        }
        all
    }

    fn owner(&self, guest: GuestId) -> NodeId {
        match self.guest(guest).ownership.owner {
            Owner::Node { node, .. } => node,
            Owner::Moving(handoff) => handoff.source,
            Owner::Nobody => panic!("nobody has it"),
        }
    }

    /// Starts the migration of a guest to the first node that accepts it.
    fn prepare(&mut self, guest: GuestId) -> NodeId {
        for target in self.nodes() {
            let prepare = commands::prepare(MIGRATION, guest, target);
            if self.workload.apply(prepare).is_ok() {
                return target;
            }
        }
        panic!("no node can take it");
    }

    /// Aborts a migration whose source keeps the guest.
    fn abort(&mut self, migration: MigrationId, code: ErrorCode, message: &str) {
        let error = CodedError::new(code, message);
        self.apply(commands::abort(migration, AbortCause::SourceKept, error));
    }

    fn report(&mut self, guest: GuestId, state: ObservedState) {
        self.workload.report(guest, state).unwrap();
    }

    fn crash(&mut self, guest: GuestId) {
        let error = CodedError::new(ErrorCode::GuestCrashed, "triple fault");
        self.report(guest, ObservedState::Failed(error));
    }
}

fn is_fail_over(command: &Command) -> bool {
    matches!(command, Command::Guest(GuestCommand::FailOver { .. }))
}

fn is_start(command: &Command) -> bool {
    matches!(command, Command::Guest(GuestCommand::Start { .. }))
}

#[test]
fn a_silent_node_is_lost_after_its_lease_and_its_guests_are_started_elsewhere_once() {
    let mut world = World::new(6, 12);
    let silent = world.owner(world.guests()[0]);
    let owned = world.workload.state.guests_on(silent).count();
    assert_eq!(world.pass(9, &[silent]), [], "nobody knows yet");
    let commands = world.pass(4, &[silent]);
    let lapse = |command: &Command| matches!(command, Command::Node(NodeCommand::LapseLease { node, .. }) if *node == silent);
    assert_eq!(commands.iter().filter(|c| lapse(c)).count(), 1);
    let moved = commands.iter().filter(|command| is_fail_over(command));
    let left = world.workload.state.guests_on(silent).count();
    assert_eq!(moved.count() + left, owned, "{commands:?}");
    assert!(left < owned, "some fit elsewhere");
}

#[test]
fn what_is_under_way_is_not_proposed_again_before_it_was_given_its_time() {
    let mut world = World::new(6, 12);
    let silent = world.owner(world.guests()[0]);
    for _ in 0..12 {
        world.now += s(1);
        world.alive(&[silent]);
    }
    let first = world.tick();
    assert_eq!(first.len(), 1);
    world.now += Duration::from_millis(900);
    assert_eq!(world.tick(), []);
    world.now += Duration::from_millis(200);
    assert_eq!(world.tick(), first, "it may have been lost");
    let wake = world.controller.next_wake(world.now, &world.workload.state);
    assert!(wake > world.now && wake <= world.now + s(1));
}

#[test]
fn a_node_that_comes_back_is_granted_a_lease_and_keeps_what_was_not_taken() {
    let mut world = World::new(1, 3);
    let node = world.nodes()[0];
    world.pass(13, &[node]);
    assert!(!world.workload.state.holds_lease(node));
    assert_eq!(world.workload.state.guests_on(node).count(), 3, "no room");
    assert_eq!(
        world.heartbeat(node, Revision::new(0)).lease,
        LeaseAnswer::NotHeld
    );
    let commands = world.settle();
    assert_eq!(commands, [commands::grant_lease(node)]);
    world.controller.confirmed(world.now);
    let answer = world.heartbeat(node, Revision::new(0));
    assert!(matches!(answer.lease, LeaseAnswer::Renewed { .. }));
    let told = answer.desired.unwrap();
    assert_eq!(told.guests.len(), 3);
    assert_eq!(told.incarnation, Some(Incarnation::new(2)));
}

#[test]
fn a_leader_whose_reign_is_over_renews_and_proposes_nothing() {
    let mut world = World::new(3, 3);
    let [first, second] = [world.nodes()[0], world.nodes()[1]];
    world.controller.confirmed(world.now);
    let answer = world.heartbeat(first, Revision::new(0));
    assert!(matches!(answer.lease, LeaseAnswer::Renewed { .. }));
    world.apply(Command::Cluster(ClusterCommand::Lead { node: second }));
    assert!(!world.controller.reigns(&world.workload.state));
    world.controller.confirmed(world.now);
    let answer = world.heartbeat(first, Revision::new(0));
    assert_eq!(answer.lease, LeaseAnswer::Unconfirmed);
    world.now += s(60);
    assert_eq!(world.tick(), []);
}

#[test]
fn who_is_no_member_is_told_so_and_not_remembered() {
    let mut world = World::new(2, 0);
    let stranger = NodeId::from_bytes([0xcc; 16]);
    let answer = world.heartbeat(stranger, Revision::new(0));
    assert_eq!(answer.lease, LeaseAnswer::NotMember);
    assert!(world.controller.heard.is_empty());
}

#[test]
fn a_node_that_was_removed_is_told_to_do_nothing_until_it_knows() {
    let mut world = World::new(3, 0);
    let node = world.nodes()[1];
    let seen = world.workload.state.revision();
    world.workload.apply(commands::remove(node, false)).unwrap();
    for _ in 0..2 {
        let answer = world.heartbeat(node, seen);
        assert_eq!(answer.lease, LeaseAnswer::NotMember);
        let desired = answer.desired.unwrap();
        assert_eq!(desired.revision, world.workload.state.revision());
        assert_eq!((desired.incarnation, desired.guests.len()), (None, 0));
    }
    let knows = world.heartbeat(node, world.workload.state.revision());
    assert_eq!(knows.desired, None);
}

#[test]
fn a_guest_that_fails_again_and_again_is_started_less_and_less_often() {
    let mut world = World::new(4, 4);
    let guest = world.guests()[0];
    let mut waits = Vec::new();
    for _ in 0..5 {
        world.crash(guest);
        let begin = world.now;
        while !world.pass(1, &[]).iter().any(is_start) {
            assert!(world.now < begin + s(600), "it is never started");
        }
        waits.push((world.now - begin).as_secs());
        assert_eq!(world.pass(3, &[]), []);
    }
    assert!(waits.is_sorted(), "{waits:?}");
    assert!(waits[0] <= 1 && waits[4] >= 8, "{waits:?}");
    let node = world.owner(guest);
    let later = commands::uncordon(node);
    world.workload.apply_after(10_000, later).unwrap();
    world.crash(guest);
    assert!(world.pass(1, &[]).iter().any(is_start), "it had run well");
}

#[test]
fn a_guest_that_was_stopped_stays_so() {
    let mut world = World::new(4, 4);
    let guest = world.guests()[0];
    world.report(guest, ObservedState::Stopped);
    assert_eq!(world.pass(30, &[]), []);
}

#[test]
fn a_node_that_is_drained_is_emptied_in_rounds() {
    let mut world = World::new(6, 18);
    let node = world.owner(world.guests()[0]);
    world.apply(commands::drain(node, OPERATION, false));
    let limit = world.workload.state.settings().migrations_per_node as usize;
    for _ in 0..60 {
        let commands = world.pass(1, &[]);
        let running = world.migrating();
        assert!(running.len() <= limit);
        if commands.is_empty() && running.is_empty() {
            break;
        }
        for migration in running {
            world.workload.hand_over(migration.id);
        }
    }
    let state = &world.workload.state;
    let drain = state.operation(OPERATION).unwrap();
    let left = state.guests_on(node).count();
    assert_eq!(left, drain.blockers.len(), "who is left has a reason");
    let done = matches!(drain.state, OperationState::Done { .. });
    assert_eq!(done, left == 0);
    assert!(state.guests().all(|vm| vm.intent == RunIntent::Running));
}

#[test]
fn a_guest_whose_move_failed_waits_and_lets_others_go_first() {
    let mut world = World::new(6, 18);
    let node = world.owner(world.guests()[0]);
    world.apply(commands::drain(node, OPERATION, false));
    world.settle();
    let first = world.migrating();
    assert!(!first.is_empty());
    for migration in &first {
        world.abort(migration.id, ErrorCode::LinkLost, "link lost");
    }
    world.settle();
    let second = world.migrating();
    let again = |new: &Migration| first.iter().any(|old| old.guest == new.guest);
    assert!(!second.iter().any(again), "{first:?} {second:?}");
    for _ in 0..7 {
        for migration in world.migrating() {
            if !first.iter().any(|old| old.id == migration.id) {
                world.abort(migration.id, ErrorCode::LinkLost, "link lost");
            }
        }
        world.pass(1, &[]);
    }
    let tried = world.workload.state.migrations();
    let tried = tried.filter(|one| one.guest == first[0].guest);
    assert!(tried.count() > 1, "after a while it is tried again");
}

#[test]
fn a_dead_node_gets_no_new_lease_for_its_last_heartbeat() {
    let mut world = World::new(3, 0);
    let dead = world.nodes()[1];
    world.pass(20, &[]);
    // The quorum is slow, so this heartbeat extends nothing.
    world.now += s(2);
    world.heartbeat(dead, world.workload.state.revision());
    world.pass(12, &[dead]);
    assert!(!world.workload.state.holds_lease(dead));
    world.pass(1, &[]);
    assert!(world.workload.state.holds_lease(dead));
}

#[test]
fn a_migration_that_can_never_finish_is_given_up() {
    // The migration's target is lost.
    let mut world = World::new(6, 6);
    let guest = world.guests()[0];
    let target = world.prepare(guest);
    world.pass(13, &[target]);
    let phase = |world: &World| world.state().migration(MIGRATION).unwrap().phase.clone();
    assert!(matches!(phase(&world), MigrationPhase::Aborted { .. }));
    // The target never becomes ready.
    let mut world = World::new(6, 6);
    world.prepare(guest);
    world.pass(110, &[]);
    assert_eq!(phase(&world), MigrationPhase::Prepared);
    world.pass(12, &[]);
    assert!(matches!(phase(&world), MigrationPhase::Aborted { .. }));
    // The guest is to be stopped.
    let mut world = World::new(6, 6);
    world.prepare(guest);
    world.apply(commands::stop(guest));
    world.settle();
    assert!(matches!(phase(&world), MigrationPhase::Aborted { .. }));
    // With the window open, only the source or the target can end the migration.
    let mut world = World::new(6, 6);
    let target = world.prepare(guest);
    world.apply(commands::open_window(MIGRATION));
    world.pass(200, &[target]);
    assert_eq!(phase(&world), MigrationPhase::WindowOpen);
}

#[test]
fn a_node_is_told_what_to_do_when_that_changes_and_not_again() {
    let mut world = World::new(3, 6);
    let guest = world.guests()[0];
    let node = world.owner(guest);
    let told = world.heartbeat(node, Revision::new(0)).desired.unwrap();
    assert_eq!(told, desired(&world.workload.state, node));
    assert!(told.guests.iter().any(|found| found.id == guest));
    assert_eq!(world.heartbeat(node, told.revision).desired, None);
    // A change that does not concern the node.
    let other = world.nodes().into_iter().find(|id| *id != node).unwrap();
    world.apply(commands::cordon(other, ""));
    assert_eq!(world.heartbeat(node, told.revision).desired, None);
    let outdated = |world: &World| Vec::from_iter(world.controller.outdated(world.state()));
    assert_eq!(outdated(&world), []);
    world.apply(commands::stop(guest));
    assert_eq!(outdated(&world), [node]);
    let pushed = world.controller.push(node, &world.workload.state).unwrap();
    let found = pushed.guests.iter().find(|found| found.id == guest);
    assert_eq!(found.unwrap().intent, RunIntent::Stopped);
}

#[test]
fn a_guest_with_a_shared_disk_has_its_lease_there_whatever_its_policy_is() {
    let mut world = World::new(3, 3);
    let guest = world.guests()[0];
    let node = world.owner(guest);
    let first = world.told(node, guest).lease_pool;
    assert!(first.is_some());
    let never = commands::set_policy(guest, Labels::none(), FailoverPolicy::Never);
    world.apply(never);
    assert_eq!(world.told(node, guest).lease_pool, first);
}

#[test]
fn the_source_is_told_of_an_open_window_when_the_target_knows_of_it() {
    let mut world = World::new(6, 6);
    let guest = world.guests()[0];
    let source = world.owner(guest);
    let target = world.prepare(guest);

    assert!(matches!(world.told(source, guest).role, Role::Source(_)));
    assert!(matches!(world.told(target, guest).role, Role::Target(_)));
    let before = world.workload.state.revision();
    world.apply(commands::open_window(MIGRATION));
    world.heartbeat(target, before);
    let now = world.workload.state.revision();
    assert_eq!(world.heartbeat(source, now).informed, []);
    world.heartbeat(target, now);
    assert_eq!(world.heartbeat(source, now).informed, [MIGRATION]);
    assert_eq!(world.heartbeat(target, now).informed, []);
}
