//! The rules for standbys in the log (`docs/spec/standby.md`).

use godwit_proto::api::ProblemKind;
use godwit_proto::cluster::{
    AccessRole, Command, FailoverPolicy, FeatureLevel, Guest, GuestCommand, GuestControl,
    ObservedState, Owner, Quota, ReplicaChange, Role, StandbyChange as Change, StandbyCommand,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{Epoch, GuestId};

use super::changing::assert_rejected;
use super::ownership::MIGRATION;
use super::replicated::{Cluster, VM, node, pool};
use super::teams::{GIB, Outcome, Teams, grant};
use super::{assert_refused, commands, rejected, restored, tasks};
use crate::controller::desired;
use crate::scheduler::Purpose;
use crate::{feature_level, invariants, plan};

fn tune(guest: GuestId, wants_standby: bool) -> Command {
    commands::tune(guest, |tuning| tuning.wants_standby = wants_standby)
}

fn policy(vm: &Guest, failover: FailoverPolicy) -> Command {
    Command::Guest(GuestCommand::SetPolicy {
        guest: vm.id,
        labels: vm.meta.labels.clone(),
        options: vm.options.clone(),
        failover,
        expected: None,
    })
}

pub(crate) fn command(epoch: Epoch, from: u8, change: Change) -> Command {
    let command = Box::new(StandbyCommand {
        epoch,
        node: node(from),
        change,
    });
    commands::control(VM, GuestControl::Standby(command))
}

impl Cluster {
    /// [`Cluster::running`] on three nodes, with an armed standby on node 2.
    pub(crate) fn armed() -> Self {
        let mut this = Self::running(3);
        this.want_standby();
        this.arm(2).unwrap();
        this
    }

    pub(crate) fn want_standby(&mut self) {
        self.apply(tune(VM, true)).unwrap();
    }

    pub(crate) fn arm(&mut self, on: u8) -> Outcome {
        self.standby(on, Change::Assign)?;
        self.standby(on, Change::Ready("token".into()))?;
        self.standby(
            self.vm().standby().unwrap().primary.as_bytes()[0],
            Change::Arm,
        )
    }

    pub(crate) fn standby(&mut self, from: u8, change: Change) -> Outcome {
        let highest = self.vm().ownership.highest;
        let epoch = if change == Change::Assign {
            highest.next()
        } else {
            highest
        };
        self.apply(command(epoch, from, change))
    }

    /// Leaves a node with memory for exactly one VM of this size.
    fn shrink_to_one_vm(&mut self, number: u8) {
        let bytes = self.vm().template.memory_bytes;
        self.join(number, |report| {
            report.capacity.memory_bytes = report.capacity.reserved_bytes + bytes;
        });
    }
}

#[test]
fn each_step_of_a_standby_needs_its_turn_and_its_node_and_wakes_both() {
    let mut cluster = Cluster::running(3);
    cluster.standby(2, Change::Assign).expect_err("not wanted");
    cluster.want_standby();
    let steps = [
        (2, Change::Assign),
        (2, Change::Ready("token".into())),
        (1, Change::Arm),
        (2, Change::TakeOver(7)),
    ];
    for step in &steps {
        for (_, change) in &steps {
            for from in (1..=3).filter(|from| (*from, change) != (step.0, &step.1)) {
                cluster.standby(from, change.clone()).unwrap_err();
            }
        }
        cluster.standby(3, Change::Drop(None)).unwrap_err();
        cluster.standby(step.0, step.1.clone()).unwrap();
        let state = cluster.state();
        assert_eq!(
            [1, 2].map(|number| state.told_at(node(number))),
            [state.revision(); 2]
        );
        assert_eq!(desired(&restored(state), node(2)), desired(state, node(2)));
    }
    assert_eq!(
        cluster.vm().ownership.owner,
        Owner::Node {
            node: node(2),
            epoch: Epoch::new(2)
        }
    );
    assert_eq!(cluster.layout(1), "1? 2*");
}

#[test]
fn a_takeover_is_counted_by_its_outcome() {
    let counts = |cluster: &Cluster| {
        let standby = &cluster.vm().controls.standby;
        (standby.takeovers, standby.failed_takeovers)
    };
    let mut resumed = Cluster::armed();
    resumed.standby(2, Change::TakeOver(1)).unwrap();
    assert_eq!(counts(&resumed), (0, 0));
    let mut booted = resumed.clone();
    resumed.observe(ObservedState::Running).unwrap();
    for (cluster, expected) in [(&mut resumed, (1, 0)), (&mut booted, (0, 1))] {
        let error = CodedError::new(ErrorCode::Disk, "broken");
        cluster.observe(ObservedState::Failed(error)).unwrap();
        cluster.start(2).unwrap();
        cluster.observe(ObservedState::Running).unwrap();
        assert_eq!(counts(cluster), expected);
        let events = cluster
            .state()
            .events()
            .filter(|event| event.message.contains("must boot"));
        assert_eq!(events.count() as u64, expected.1);
    }
}

#[test]
fn of_a_drop_and_a_takeover_only_the_first_is_applied() {
    let view = |cluster: &Cluster, number| {
        let vm = desired(cluster.state(), node(number)).guests.pop()?;
        Some((
            vm.role,
            vm.epoch.get(),
            vm.aborted.map(Epoch::get),
            vm.controls.standby.is_some(),
        ))
    };
    let mut dropped = Cluster::armed();
    assert_eq!(view(&dropped, 1), Some((Role::Owner, 1, None, true)));
    assert_eq!(view(&dropped, 2), Some((Role::Standby, 2, None, true)));
    let mut taken = dropped.clone();
    taken.standby(2, Change::TakeOver(1)).unwrap();
    taken.standby(1, Change::Drop(None)).unwrap_err();
    assert_eq!(
        [view(&taken, 1), view(&taken, 2)],
        [None, Some((Role::Owner, 2, None, false))]
    );
    dropped.standby(1, Change::Drop(None)).unwrap();
    assert_eq!(
        [view(&dropped, 1), view(&dropped, 2)],
        [Some((Role::Owner, 1, Some(2), false)), None]
    );
    dropped.arm(2).unwrap();
    dropped
        .apply(command(Epoch::new(2), 2, Change::TakeOver(1)))
        .expect_err("the previous standby");
}

#[test]
fn the_entry_that_begins_a_conflict_removes_the_standby() {
    let conflicts: [fn(&mut Cluster) -> Outcome; 17] = [
        |one| one.migrate(2),
        |one| one.migrate(3),
        |one| one.apply(commands::prepare_in_place(MIGRATION, VM)),
        |one| one.grow(1, 2 * GIB),
        |one| one.change(1, ReplicaChange::MovePool(pool(2))),
        |one| one.begin(tasks::snapshot(VM, "s", true)).map(drop),
        Cluster::stop,
        |one| one.control(GuestControl::Reboot),
        |one| one.observe(ObservedState::Stopped),
        |one| one.lapse(1).and_then(|()| one.fail_over(2)),
        |one| one.apply(tune(VM, false)),
        |one| one.apply(policy(one.vm(), FailoverPolicy::Never)),
        |one| one.lapse(2),
        |one| one.drop_replica(1, 2),
        |one| one.damage(1, 2, false),
        |one| one.drain(2, false),
        |one| one.remove(2, false),
    ];
    let armed = Cluster::armed();
    for (index, begin) in conflicts.into_iter().enumerate() {
        let mut cluster = armed.clone();
        assert_eq!(begin(&mut cluster), Ok(()), "{index}");
        assert_eq!(cluster.vm().controls.standby.current, None, "{index}");
        assert!(cluster.standby(2, Change::Assign).is_err(), "{index}");
        let state = cluster.state();
        assert!(
            state.node(node(2)).is_none() || state.told_at(node(2)) == state.revision(),
            "{index}"
        );
    }
}

#[test]
fn a_standby_outlasts_a_pause_a_disk_snapshot_a_cordon_and_the_primarys_lease() {
    let mut cluster = Cluster::armed();
    cluster.control(GuestControl::Pause).unwrap();
    cluster.begin(tasks::snapshot(VM, "s", false)).unwrap();
    cluster.cordon(2);
    cluster.lapse(1).unwrap();
    cluster.standby(2, Change::TakeOver(1)).unwrap();
    assert!(cluster.vm().controls.is_paused);
}

#[test]
fn a_lost_node_cannot_drop_the_standby_of_its_vm() {
    let mut cluster = Cluster::armed();
    cluster.lapse(1).unwrap();
    cluster.standby(1, Change::Drop(None)).unwrap_err();
    cluster.standby(2, Change::Drop(None)).unwrap();
}

#[test]
fn a_recovery_removes_every_standby() {
    for lost in 1..=3 {
        let cluster = Cluster::armed();
        let state = cluster.recovered(&[lost], cluster.state().now().as_millis());
        assert_eq!(state.guest(VM).unwrap().controls.standby.current, None);
        assert_eq!(invariants::check(&state), []);
    }
}

#[test]
fn the_capacity_of_a_standby_is_available_only_to_its_own_vm() {
    let mut cluster = Cluster::armed();
    cluster.shrink_to_one_vm(2);
    let other = Guest {
        id: GuestId::from_bytes([2; 16]),
        ..cluster.vm().clone()
    };
    let fits = cluster.state().check_fits(&other, node(2), Purpose::Start);
    assert_rejected(fits, "insufficient memory");
    assert!(plan::survival(cluster.state()).survives());
    cluster.clone().migrate(2).unwrap();
    cluster.lapse(1).unwrap();
    assert_eq!(plan::fail_over(cluster.state()).steps[0].node, node(2));
}

#[test]
fn a_standby_must_not_take_the_failover_capacity_of_other_vms() {
    let mut cluster = Cluster::new(3);
    cluster.create_vm(&[]);
    cluster.start(1).unwrap();
    (1..=3).for_each(|number| cluster.shrink_to_one_vm(number));
    let mut new = Box::new(cluster.workload.guest());
    (new.template, new.failover) = (cluster.vm().template.clone(), cluster.failover);
    new.template.networks.clear();
    let start = commands::start(new.id, node(2));
    cluster.configure(|settings| settings.reserve_failover_capacity = Some(true));
    cluster
        .apply(Command::Guest(GuestCommand::Create(new)))
        .unwrap();
    let turn_on = tune(VM, true);
    assert!(turn_on.takes_room());
    plan::check_room(cluster.state(), &turn_on).unwrap();
    cluster.apply(start).unwrap();
    assert_eq!(
        plan::check_room(cluster.state(), &turn_on)
            .unwrap_err()
            .code(),
        ErrorCode::NoRoomForNodeLoss
    );
}

#[test]
fn an_operator_may_turn_on_a_standby_within_the_quota() {
    let mut teams = Teams::new();
    let quota = Quota {
        memory_bytes: Some(3 * GIB),
        ..Quota::default()
    };
    teams.set_quota("red", quota).unwrap();
    teams.create_vm("blue/db", None).unwrap();
    let ann = teams.identity("ann", &[grant(AccessRole::Operator, "red")]);
    teams.author = Some(ann.unwrap());
    for name in ["red/db", "red/web"] {
        teams.create_vm(name, None).unwrap();
        teams.apply(tune(teams.vm(name), true)).unwrap();
    }
    let failover = FailoverPolicy::Restart { priority: 0 };
    teams
        .apply(policy(teams.named("red/db"), failover))
        .unwrap();
    assert_eq!(teams.state().used_by("red").memory_bytes, 3 * GIB);
    let refused = teams.apply(policy(teams.named("red/web"), failover));
    rejected(refused, ErrorCode::QuotaExceeded);
    teams.apply(tune(teams.vm("red/web"), false)).unwrap();
    let refused = teams.apply(tune(teams.vm("red/web"), true));
    rejected(refused, ErrorCode::QuotaExceeded);
    teams.apply(tune(teams.vm("blue/db"), true)).unwrap_err();
    let takeover = StandbyCommand {
        epoch: Epoch::new(1),
        node: node(1),
        change: Change::TakeOver(1),
    };
    let refused = teams.control("red/db", GuestControl::Standby(Box::new(takeover)));
    rejected(refused, ErrorCode::Denied);
}

#[test]
fn unsupported_hardware_is_rejected_before_and_after_a_standby_is_wanted() {
    let names_volume = |result: Outcome| assert_refused(result, "a standby and volume red/root");
    let mut teams = Teams::new();
    teams.create_volume("red/root", GIB).unwrap();
    let mut new = teams.new_vm("red/db", Some("red/root"));
    (new.failover, new.tuning.wants_standby) = (teams.cluster.failover, true);
    names_volume(teams.apply(Command::Guest(GuestCommand::Create(new.clone()))));
    let disks = std::mem::take(&mut new.template.volumes);
    teams
        .apply(Command::Guest(GuestCommand::Create(new.clone())))
        .unwrap();
    names_volume(teams.edit("red/db", |vm| vm.volumes.clone_from(&disks)));
    teams.start("red/db").unwrap();
    names_volume(teams.edit("red/db", |vm| vm.volumes = disks));
    teams.create_vm("red/web", Some("red/root")).unwrap();
    names_volume(teams.apply(tune(teams.vm("red/web"), true)));
    new.template.hardware.pc.tpm = true;
    let created = teams.apply(Command::Guest(GuestCommand::Create(new)));
    assert_refused(created, "a standby and a TPM");
}

#[test]
fn a_standby_requires_feature_level_4() {
    let cluster = Cluster::at_level(1, FeatureLevel::COMMITTED);
    for command in [tune(VM, true), command(Epoch::new(2), 2, Change::Assign)] {
        let needed = feature_level::requirement(cluster.state(), &command).unwrap();
        assert_eq!(needed.level, FeatureLevel::OPERATIONS);
    }
}

#[test]
fn a_missing_standby_is_a_problem_until_the_next_one_is_armed() {
    let detail = |cluster: &Cluster| cluster.detail(ProblemKind::StandbyMissing);
    let mut cluster = Cluster::armed();
    assert_eq!(cluster.problems(ProblemKind::StandbyMissing), []);
    cluster.drop_replica(1, 2).unwrap();
    assert!(detail(&cluster).contains("node n2: it has no in-sync replica"));
    cluster.sync();
    cluster.standby(2, Change::Assign).unwrap();
    assert!(detail(&cluster).contains("no longer in sync"));
}

#[test]
fn one_replica_moves_to_a_node_that_can_take_the_standby() {
    // The replicas' nodes, the nodes without enough memory, and the result.
    let cases: [(&[u8], &[u8], &str); 5] = [
        (&[1, 2], &[], "1* 2"),
        (&[1, 2], &[2, 3, 5], "1* 4"),
        (&[1, 2], &[2, 3, 4, 5], "1* 2"),
        (&[1, 2, 3], &[2], "1* 2 3"),
        (&[1, 2, 3], &[2, 3], "1* 2 4"),
    ];
    for (replicas, full, expected) in cases {
        let mut cluster = Cluster::new(5);
        cluster.create_volume(1, replicas);
        cluster.create_volume(2, replicas);
        cluster.create_vm(&[1, 2]);
        cluster.start(1).unwrap();
        for number in full {
            cluster.join(*number, |report| {
                report.capacity.memory_bytes = report.capacity.reserved_bytes + 1;
            });
        }
        let before = cluster.layout(1);
        cluster.settle();
        assert_eq!(cluster.layout(1), before, "without a standby");
        cluster.want_standby();
        cluster.lead();
        if before != expected {
            let obstacle = plan::standby_obstacle(cluster.state(), cluster.vm());
            assert!(
                format!("{obstacle:?}").contains("wait until"),
                "{obstacle:?}"
            );
        }
        cluster.settle();
        assert_eq!([1, 2].map(|one| cluster.layout(one)), [expected; 2]);
        assert_eq!(
            plan::standby_obstacle(cluster.state(), cluster.vm()).is_some(),
            full.len() == 4
        );
    }
}

#[test]
fn no_replica_leaves_a_node_that_its_standby_fills_or_that_is_in_maintenance() {
    let (mut filled, mut cordoned) = (Cluster::armed(), Cluster::running(3));
    filled.shrink_to_one_vm(2);
    cordoned.want_standby();
    cordoned.cordon(2);
    for mut cluster in [filled, cordoned] {
        cluster.settle();
        assert_eq!(cluster.layout(1), "1* 2");
    }
}
