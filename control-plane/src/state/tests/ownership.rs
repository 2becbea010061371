//! Tests each transition of a guest's ownership.

use godwit_proto::cluster::{
    AbortCause, ClusterCommand, Command, CpuChoice, FailoverPolicy, Guest, GuestCommand,
    GuestReport, Labels, MigrationCommand, MigrationPhase, NodeCommand, NodeState, ObservedState,
    Owner, RunIntent,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{Epoch, Generation, GuestId, MigrationId, NodeId, PoolId};

use super::commands;
use crate::scheduler::Scheduler;
use crate::state::{Refusal, State};
use crate::workload::{Random, Workload};

pub(super) const MIGRATION: MigrationId = MigrationId::from_bytes([1; 16]);

/// Makes a node a member, or reports that it reaches these pools.
pub(super) fn join(workload: &mut Workload, node: NodeId, pools: Vec<PoolId>) {
    let mut report = Workload::of_nodes(0, 9).node(0);
    report.id = node;
    report.name = format!("n{}", node.as_bytes()[0]);
    report.pools = pools;
    workload.apply(commands::join(report, false)).unwrap();
}

/// Three equal nodes, with a guest that runs on the first one.
pub(crate) struct World {
    pub(crate) workload: Workload,
    pub(crate) guest: GuestId,
    pub(crate) nodes: [NodeId; 3],
}

impl World {
    pub(crate) fn new() -> Self {
        let mut workload = Workload::of_nodes(0, 3);
        let nodes = [1, 2, 3].map(|number| {
            let node = NodeId::from_bytes([number; 16]);
            join(&mut workload, node, Vec::new());
            workload.apply(commands::grant_lease(node)).unwrap();
            node
        });
        let mut new = workload.plain_guest(CpuChoice::Host);
        new.labels = Labels::none();
        let guest = new.id;
        workload.make(new);
        let mut world = Self {
            workload,
            guest,
            nodes,
        };
        world.start(nodes[0]).unwrap();
        world.report(ObservedState::Running).unwrap();
        world
    }

    pub(super) fn guests(&self) -> Vec<GuestId> {
        self.workload.state.guests().map(|guest| guest.id).collect()
    }

    fn vm(&self) -> &Guest {
        self.workload.state.guest(self.guest).unwrap()
    }

    fn owner(&self) -> Owner {
        self.vm().ownership.owner
    }

    fn owned_by(&self, number: usize, epoch: u64) -> bool {
        let (node, epoch) = (self.nodes[number], Epoch::new(epoch));
        self.owner() == Owner::Node { node, epoch }
    }

    fn apply(&mut self, command: Command) -> Result<(), Refusal> {
        self.workload.apply(command).map(drop)
    }

    pub(crate) fn guest_command(&mut self, command: GuestCommand) -> Result<(), Refusal> {
        self.apply(Command::Guest(command))
    }

    pub(crate) fn delete(&mut self) -> Result<(), Refusal> {
        self.apply(commands::delete(self.guest))
    }

    pub(super) fn start(&mut self, node: NodeId) -> Result<(), Refusal> {
        self.apply(commands::start(self.guest, node))
    }

    pub(crate) fn report(&mut self, state: ObservedState) -> Result<(), Refusal> {
        self.workload.report(self.guest, state).map(drop)
    }

    pub(super) fn report_as(&mut self, number: usize, epoch: u64) -> Result<(), Refusal> {
        self.guest_command(GuestCommand::Report(GuestReport {
            guest: self.guest,
            node: self.nodes[number],
            epoch: Epoch::new(epoch),
            state: ObservedState::Running,
            generation: Generation::new(1),
            note: None,
        }))
    }

    pub(super) fn prepare(&mut self, target: usize) -> Result<(), Refusal> {
        self.apply(commands::prepare(MIGRATION, self.guest, self.nodes[target]))
    }

    pub(super) fn open(&mut self) -> Result<(), Refusal> {
        self.apply(commands::open_window(MIGRATION))
    }

    pub(super) fn complete(&mut self, epoch: u64) -> Result<(), Refusal> {
        let complete = MigrationCommand::Complete {
            migration: MIGRATION,
            epoch: Epoch::new(epoch),
            receipt: Some("{}".into()),
        };
        self.workload.apply(Command::Migration(complete)).map(drop)
    }

    pub(super) fn abort(&mut self, cause: AbortCause) -> Result<(), Refusal> {
        let error = CodedError::new(ErrorCode::Cancelled, "cancelled");
        self.apply(commands::abort(MIGRATION, cause, error))
    }

    pub(crate) fn lapse(&mut self, number: usize) {
        let lapse = commands::lapse(&self.workload.state, self.nodes[number]);
        self.apply(lapse).unwrap();
    }

    fn is_stale(&mut self, number: usize, epoch: u64) -> bool {
        let reported = self.report_as(number, epoch);
        matches!(reported, Err(Refusal::StaleEpoch { .. }))
    }

    fn fail_over(&mut self, to: usize) -> Result<(), Refusal> {
        self.guest_command(GuestCommand::FailOver {
            guest: self.guest,
            node: self.nodes[to],
        })
    }
}

#[test]
fn an_undisturbed_migration_changes_the_owner_when_it_completes() {
    let mut world = World::new();
    assert!(world.owned_by(0, 1));
    world.prepare(1).unwrap();
    assert!(world.complete(2).is_err(), "the window is closed");
    assert!(
        world.report_as(1, 2).is_err(),
        "the target cannot run it yet"
    );
    world.open().unwrap();
    world.report_as(1, 2).unwrap();
    assert!(matches!(world.complete(1), Err(Refusal::StaleEpoch { .. })));
    world.complete(2).unwrap();
    assert!(world.owned_by(1, 2));
    let migration = world.workload.state.migration(MIGRATION).unwrap();
    assert!(matches!(migration.phase, MigrationPhase::Completed { .. }));
    assert_eq!(migration.receipt.as_deref(), Some("{}"));
    assert!(world.is_stale(0, 1));
}

#[test]
fn a_source_that_keeps_the_guest_keeps_its_epoch_and_the_reserved_one_is_never_used() {
    for open in [false, true] {
        let mut world = World::new();
        world.prepare(1).unwrap();
        if open {
            world.open().unwrap();
        }
        world.abort(AbortCause::SourceKept).unwrap();
        assert!(world.owned_by(0, 1));
        assert!(world.complete(2).is_err());
        world.report(ObservedState::Stopped).unwrap();
        world.start(world.nodes[2]).unwrap();
        assert!(world.owned_by(2, 3));
    }
}

#[test]
fn a_target_that_never_ran_the_guest_gives_it_back_under_a_fresh_epoch() {
    let mut world = World::new();
    world.prepare(1).unwrap();
    assert!(
        world.abort(AbortCause::TargetNeverRan).is_err(),
        "nobody gave it up"
    );
    world.open().unwrap();
    assert!(world.abort(AbortCause::NotOpened).is_err());
    world.abort(AbortCause::TargetNeverRan).unwrap();
    assert!(world.owned_by(0, 3));
    let revives = |world: &World| world.vm().ownership.revives;
    assert_eq!(revives(&world), Some(Epoch::new(1)));
    world.report(ObservedState::Running).unwrap();
    let crash = CodedError::new(ErrorCode::GuestCrashed, "triple fault");
    world.report(ObservedState::Failed(crash)).unwrap();
    assert_eq!(revives(&world), None, "only that copy, only then");
}

#[test]
fn a_target_that_is_gone_leaves_the_guest_to_the_source_under_the_same_epoch() {
    let mut world = World::new();
    world.prepare(1).unwrap();
    assert!(
        world.abort(AbortCause::TargetGone).is_err(),
        "it cannot have run"
    );
    world.open().unwrap();
    world.abort(AbortCause::TargetGone).unwrap();
    assert!(world.owned_by(0, 1));
    assert!(world.complete(2).is_err());
    let guest = world.vm();
    assert_eq!(guest.observed.state, ObservedState::Starting);
    assert_eq!(guest.ownership.revives, None, "what was given up is stale");
    assert!(
        world.prepare(2).is_err(),
        "the source says first whether it has it"
    );
}

#[test]
fn a_source_that_is_gone_leaves_the_guest_to_the_target() {
    let mut world = World::new();
    world.prepare(1).unwrap();
    assert!(world.abort(AbortCause::SourceGone).is_err());
    world.open().unwrap();
    world.abort(AbortCause::SourceGone).unwrap();
    assert!(world.owned_by(1, 2));
    assert!(world.is_stale(0, 1));
    world.report_as(1, 2).unwrap();
}

#[test]
fn a_token_is_told_once_while_the_window_is_closed_and_forgotten_in_the_end() {
    let mut world = World::new();
    let ready = |token: &str| {
        Command::Migration(MigrationCommand::TargetReady {
            migration: MIGRATION,
            token: token.into(),
        })
    };
    assert!(world.apply(ready("t")).is_err());
    world.prepare(1).unwrap();
    assert!(world.apply(ready("")).is_err());
    let source = world.nodes[0];
    let before = world.workload.state.told_at(source);
    world.apply(ready("t")).unwrap();
    assert!(world.workload.state.told_at(source) > before, "it is told");
    assert!(world.apply(ready("u")).is_err());
    let token = |world: &World| {
        let migration = world.workload.state.migration(MIGRATION).unwrap();
        migration.token.clone()
    };
    assert_eq!(token(&world).as_deref(), Some("t"));
    world.open().unwrap();
    assert!(world.apply(ready("t")).is_err());
    world.complete(2).unwrap();
    assert_eq!(token(&world), None);
}

#[test]
fn a_lost_owner_keeps_the_guest_until_its_lease_has_lapsed() {
    let mut world = World::new();
    assert!(matches!(world.fail_over(1), Err(Refusal::NodeState { .. })));
    world.lapse(0);
    assert!(matches!(
        world.fail_over(0),
        Err(Refusal::DoesNotFit { .. })
    ));
    world.fail_over(1).unwrap();
    assert!(world.owned_by(1, 2));
    assert!(world.is_stale(0, 1));
}

#[test]
fn with_the_window_open_both_ends_must_have_lapsed() {
    let mut world = World::new();
    world.prepare(1).unwrap();
    world.open().unwrap();
    world.lapse(0);
    assert!(matches!(world.fail_over(2), Err(Refusal::NodeState { .. })));
    world.lapse(1);
    world.fail_over(2).unwrap();
    assert!(world.owned_by(2, 3));
    assert!(world.complete(2).is_err(), "too late");
    let migration = world.workload.state.migration(MIGRATION).unwrap();
    assert!(matches!(migration.phase, MigrationPhase::Aborted { .. }));
}

#[test]
fn with_the_window_closed_the_target_cannot_run_the_guest_and_is_not_waited_for() {
    let mut world = World::new();
    world.prepare(1).unwrap();
    world.lapse(0);
    assert!(matches!(world.open(), Err(Refusal::NodeState { .. })));
    world.fail_over(1).unwrap();
    assert!(world.owned_by(1, 3));
}

#[test]
fn a_guest_that_may_still_run_on_its_disk_keeps_it_until_it_was_started_elsewhere() {
    let full = Workload::of_guests(6, 6, 3);
    let taken = full.state.guests().find_map(|guest| {
        let mut tried = full.clone();
        let (node, _) = guest.ownership.runners().next()?;
        tried.apply(commands::lapse(&tried.state, node)).unwrap();
        let steps = crate::plan::fail_over(&tried.state).steps;
        let step = steps.into_iter().find(|step| step.guest == guest.id)?;
        tried.apply(Command::Guest(step.to_fail_over())).unwrap();
        Some((tried, guest.id))
    });
    let (mut workload, guest) = taken.expect("one of them fits elsewhere");
    // The guest ends before its process has taken the lease on the disk.
    workload.report(guest, ObservedState::Stopped).unwrap();
    assert!(matches!(
        workload.apply(commands::delete(guest)),
        Err(Refusal::GuestState { .. })
    ));
    let template = workload.state.guest(guest).unwrap().template.clone();
    assert!(workload.apply(commands::update(guest, template)).is_err());
    // The guest is started again and runs, so no other copy can run any more.
    workload.start(&mut Scheduler::new(), guest).unwrap();
    workload.report(guest, ObservedState::Stopped).unwrap();
    workload.apply(commands::delete(guest)).unwrap();
}

#[test]
fn a_guest_whose_owner_never_learned_that_it_needs_a_lease_is_not_taken() {
    let mut world = World::new();
    let guest = world.guest;
    let policy = |failover| commands::set_policy(guest, Labels::none(), failover);
    world.apply(policy(FailoverPolicy::Never)).unwrap();
    let restart = FailoverPolicy::Restart { priority: 1 };
    world.apply(policy(restart)).unwrap();
    world.lapse(0);
    assert!(matches!(
        world.fail_over(1),
        Err(Refusal::GuestState { .. })
    ));

    let node = world.nodes[0];
    world.apply(commands::grant_lease(node)).unwrap();
    world.report(ObservedState::Running).unwrap();
    world.lapse(0);
    world.fail_over(1).unwrap();
}

#[test]
fn a_guest_that_ends_while_it_is_copied_ends_the_migration() {
    let mut world = World::new();
    world.prepare(1).unwrap();
    world.report(ObservedState::Stopped).unwrap();
    assert_eq!(world.owner(), Owner::Nobody);
    let guest = world.vm();
    assert_eq!(guest.intent, RunIntent::Stopped);
    assert_eq!(
        guest.baseline, None,
        "it may be started on another processor"
    );
    assert!(world.open().is_err());
}

#[test]
fn a_guest_that_crashed_is_still_wanted() {
    let mut world = World::new();
    let crash = CodedError::new(ErrorCode::GuestCrashed, "triple fault");
    world.report(ObservedState::Failed(crash)).unwrap();
    let guest = world.vm();
    assert_eq!(
        (guest.ownership.owner, guest.intent),
        (Owner::Nobody, RunIntent::Running)
    );
    let again = world.workload.start(&mut Scheduler::new(), world.guest);
    assert!(again.is_some());
}

#[test]
fn a_lease_that_lapsed_is_granted_anew_and_never_lapses_for_an_older_one() {
    let mut world = World::new();
    let node = world.nodes[0];
    let old = world.workload.state.lease(node).unwrap().incarnation;
    world.lapse(0);
    assert_eq!(
        world.workload.state.node(node).unwrap().state,
        NodeState::Lost
    );
    let grant = || commands::grant_lease(node);
    world.apply(grant()).unwrap();
    assert!(world.apply(grant()).is_err());
    let late = NodeCommand::LapseLease {
        node,
        incarnation: old,
        reign: world.workload.state.reign(),
    };
    let refused = world.apply(Command::Node(late));
    assert!(matches!(refused, Err(Refusal::LeaseState { .. })));
}

#[test]
fn a_leader_whose_reign_is_over_lapses_nothing() {
    let mut world = World::new();
    let node = world.nodes[0];
    let lead = |node| Command::Cluster(ClusterCommand::Lead { node });
    world.apply(lead(world.nodes[1])).unwrap();
    let first = world.workload.state.reign();
    world.apply(lead(world.nodes[2])).unwrap();
    assert!(world.workload.state.reign() > first);
    assert_eq!(world.workload.state.leader(), Some(world.nodes[2]));
    let incarnation = world.workload.state.lease(node).unwrap().incarnation;
    let lapse = |reign| {
        Command::Node(NodeCommand::LapseLease {
            node,
            incarnation,
            reign,
        })
    };
    let refused = world.apply(lapse(first));
    assert!(matches!(refused, Err(Refusal::Deposed { .. })));
    assert!(world.workload.state.holds_lease(node));
    let restored = super::restored(&world.workload.state);
    assert_eq!(restored.reign(), world.workload.state.reign());
    let current = world.workload.state.reign();
    world.apply(lapse(current)).unwrap();
}

#[test]
fn a_node_that_is_removed_by_force_leaves_its_guests_to_others() {
    let mut world = World::new();
    let node = world.nodes[0];
    let remove = |force| commands::remove(node, force);
    assert!(matches!(
        world.apply(remove(false)),
        Err(Refusal::InUse { .. })
    ));
    assert!(matches!(
        world.apply(remove(true)),
        Err(Refusal::NodeState { .. })
    ));
    world.lapse(0);
    world.apply(remove(true)).unwrap();
    assert_eq!(world.owner(), Owner::Nobody);
    world.start(world.nodes[1]).unwrap();
    assert!(world.owned_by(1, 2));
}

#[test]
fn a_node_that_was_removed_never_comes_back_and_the_last_one_is_not_removed() {
    let mut workload = Workload::of_nodes(3, 1);
    let nodes: Vec<_> = workload.state.nodes().cloned().collect();
    let remove = |node| commands::remove(node, false);
    for node in &nodes[..2] {
        workload.apply(remove(node.id)).unwrap();
        let former = workload.state.former_node(node.id).unwrap();
        assert_eq!(former.removed, workload.state.revision());
        assert_eq!(former.name, node.meta.name);
    }
    let last = workload.apply(remove(nodes[2].id)).unwrap_err();
    assert!(matches!(last, Refusal::LastNode { .. }), "{last}");
    for state in [workload.state.clone(), super::restored(&workload.state)] {
        workload.state = state;
        let report = (0..3)
            .map(|number| workload.node(number))
            .find(|report| report.id == nodes[0].id)
            .unwrap();
        let refused = workload.apply(commands::join(report, true)).unwrap_err();
        assert!(matches!(refused, Refusal::Former { .. }), "{refused}");
        assert_eq!(refused.code(), ErrorCode::NotMember);
    }
    // The name of the removed node can be used again.
    let mut report = workload.node(7);
    report.name.clone_from(&nodes[0].meta.name);
    workload.apply(commands::join(report, true)).unwrap();
}

#[test]
fn no_more_migrations_are_begun_than_the_limits_allow() {
    let (most_of_a_node, all, refused) = begin_many(None);
    let limit = State::new("").settings().migrations_per_node;
    assert!(most_of_a_node == limit && refused > 0);
    assert!(all > 3, "{all}");
    let (_, all, refused) = begin_many(Some(3));
    assert!(all == 3 && refused > 0, "{all} begun, {refused} refused");
}

/// Starts migrations of many guests. Returns the largest number for one node, the total, and the
/// number of refused ones.
fn begin_many(per_cluster: Option<u32>) -> (u32, usize, usize) {
    let mut workload = Workload::of_guests(12, 60, 5);
    if let Some(limit) = per_cluster {
        workload.configure(|settings| settings.migrations_per_cluster = limit);
    }
    let guests: Vec<_> = workload.state.guests().map(|guest| guest.id).collect();
    let nodes: Vec<_> = workload.state.nodes().map(|node| node.id).collect();
    let mut random = Random::new(1);
    let mut refused = 0;
    for (index, guest) in guests.into_iter().enumerate() {
        let prepare = commands::prepare(
            MigrationId::from_bytes([index as u8; 16]),
            guest,
            random.one_of(&nodes),
        );
        if let Err(Refusal::TooManyMigrations { .. } | Refusal::DoesNotFit { .. }) =
            workload.apply(prepare)
        {
            refused += 1;
        }
    }
    let counts = nodes.iter();
    let counts = counts.map(|node| workload.state.inventory().migrations_of(*node));
    let all = workload.state.migrations().count();
    (counts.max().unwrap_or(0), all, refused)
}
