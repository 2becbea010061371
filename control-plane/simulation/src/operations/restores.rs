//! A restore brings back the VMs that any drain of one maintenance has moved (CLU-47).

use godwit_control_plane::plan::{evacuate, forgotten_by_drain, plan_restore};
use godwit_control_plane::scheduler::Space;
use godwit_control_plane::state::Cancellation;
use godwit_control_plane::workload::Random;
use godwit_proto::cluster::{
    Command, DrainPlan, DrainWay, FeatureLevel, NodeCommand, OperationRecord,
    OperationType as Type, OwnCordon, PlannedMove, RollStep,
};
use godwit_proto::codes::ErrorCode;
use godwit_proto::id::{NodeId, OperationId};
use godwit_proto::migrate::Terms;

use super::setup::{NODES, VMS, raise};
use super::world::World;

const HOME: NodeId = NODES[0];
const LEVEL: FeatureLevel = FeatureLevel::SUPPORTED;
/// How many runs continue from each step. All but the first have delays and losses.
const SEEDS: u64 = 3;

impl World {
    /// Both VMs run on [`HOME`].
    fn with_two_vms(level: FeatureLevel) -> Self {
        let mut world = Self::new(level, 0);
        for vm in VMS {
            world.create_vm(vm, &[&NODES[..3]], false);
        }
        world.recover();
        assert_eq!(world.vms_at_home(), VMS.len());
        world
    }

    /// Both VMs have left [`HOME`].
    fn drained(level: FeatureLevel) -> Self {
        let mut world = Self::with_two_vms(level);
        world.drain_fully();
        world
    }

    fn vms_at_home(&self) -> usize {
        let vms = self.state.guests_on(HOME);
        vms.filter(|vm| vm.ownership.hosts().eq([HOME])).count()
    }

    #[track_caller]
    fn until(&mut self, what: &str, is_reached: impl Fn(&Self) -> bool) {
        let deadline = self.now + 300;
        while !is_reached(self) {
            let roll = self.state.active_roll();
            assert!(self.now < deadline, "not true: {what}; {roll:?}");
            self.round();
        }
    }

    /// Does what the API does for `node drain --parallel 1`.
    fn drain(&mut self) {
        let planned = evacuate(&self.state, &Space::default(), HOME, false);
        let moves = planned.moves.iter().map(|one| PlannedMove {
            guest: one.guest,
            target: one.target,
            epoch: None,
            departure: None,
        });
        let plan = DrainPlan {
            node: HOME,
            operation: OperationId::from_bytes(self.new_id()),
            way: DrainWay::Out,
            terms: Terms::default(),
            parallel: Some(1),
            moves: moves.collect(),
        };
        let drain = NodeCommand::Drain {
            node: HOME,
            operation: plan.operation,
            plan: Some(Box::new(plan)),
            use_reserve: true,
            stopped_vms: false,
            move_replicas: false,
            stop_blocked_s: None,
        };
        self.ask(Command::Node(drain)).unwrap();
    }

    fn drain_fully(&mut self) {
        self.drain();
        self.until("the drain ends", |world| {
            world.state.drain_of(HOME).is_none()
        });
        assert_eq!(self.vms_at_home(), 0);
    }

    fn cordon(&mut self) {
        let cordon = NodeCommand::Cordon {
            node: HOME,
            reason: "repair".into(),
            use_reserve: true,
        };
        self.ask(Command::Node(cordon)).unwrap();
    }

    /// A host shutdown that migrates no VMs, and the next boot.
    fn reboot_host(&mut self) {
        let change = Box::new(OwnCordon::HostShutdown);
        let cordon = NodeCommand::OwnCordon { node: HOME, change };
        self.ask(Command::Node(cordon)).unwrap();
        self.uncordon(HOME).unwrap();
    }

    fn finish_roll(&mut self) {
        self.until("the roll ends", |world| world.state.active_roll().is_none());
    }

    fn cancel_open(&mut self, kind: Type) -> Option<()> {
        let record = self
            .state
            .open_records()
            .find(|one| one.kind == kind)?
            .clone();
        self.cancel(&record)
    }

    /// Does what the API does for `node restore`.
    fn restore(&mut self) {
        let plan = plan_restore(&self.state, HOME, Terms::default()).map(Box::new);
        let uncordon = NodeCommand::Uncordon { node: HOME, plan };
        self.ask(Command::Node(uncordon)).unwrap();
    }

    #[track_caller]
    fn assert_all_return(mut self) {
        self.until("all VMs are back", |world| world.vms_at_home() == VMS.len());
        self.recover();
        assert_eq!(self.checks.violations, [].into());
        assert!(
            self.state
                .open_records()
                .all(|one| one.kind != Type::NodeRestore)
        );
        assert_eq!(self.state.restore_list(HOME).unwrap().vms, []);
    }

    #[track_caller]
    fn assert_restore_brings_all(mut self) {
        self.restore();
        self.assert_all_return();
    }

    /// Calls `test` after a drain that was aborted at each of its steps, and after one that has completed.
    fn after_each_drain(mut self, test: impl Fn(Self)) {
        self.drain();
        let deadline = self.now + 100;
        loop {
            let mut aborted = self.clone();
            let has_completed = aborted.cancel_open(Type::Drain).is_none();
            for seed in 0..SEEDS {
                let mut world = aborted.clone();
                (world.random, world.slowness) = (Random::new(self.now << 8 | seed), 1 + seed);
                world.note(|| format!("continuing with seed {seed}"));
                test(world);
            }
            if has_completed {
                return assert_eq!(self.vms_at_home(), 0);
            }
            assert!(self.now < deadline, "the drain does not end");
            self.round();
        }
    }
}

#[test]
fn a_restore_brings_back_the_vms_of_both_of_two_drains() {
    World::with_two_vms(LEVEL).after_each_drain(|mut world| {
        world.drain_fully();
        world.assert_restore_brings_all();
    });
}

#[test]
fn a_resumed_roll_brings_back_the_vms_of_an_earlier_drain() {
    let mut world = World::with_two_vms(LEVEL);
    world.start_roll(&[HOME], false).unwrap();
    world.until("the roll cordons the node", |world| {
        world.state.active_roll().unwrap().nodes[0].step == RollStep::Cordoned
    });
    world.fail_roll().unwrap();
    world.after_each_drain(|mut world| {
        world.resume_roll().unwrap();
        world.finish_roll();
        world.assert_all_return();
    });
}

#[test]
fn a_drained_node_gets_its_vms_back_after_any_new_roll() {
    let mut world = World::drained(LEVEL);
    world.start_roll(&[HOME], false).unwrap();
    world.until("the roll refuses the drained node", |world| {
        let reasons = &world.state.active_roll().unwrap().waits_for;
        reasons.iter().any(|reason| reason.contains("is cordoned"))
    });
    world.cancel_open(Type::Roll).unwrap();

    // This moves the VMs away from where the drain put them, and back.
    world.start_roll(&NODES[1..3], false).unwrap();
    world.finish_roll();
    world.assert_restore_brings_all();
}

#[test]
fn a_cordon_between_two_drains_does_not_change_what_a_restore_brings_back() {
    World::with_two_vms(LEVEL).after_each_drain(|mut world| {
        world.cordon();
        world.drain_fully();
        world.assert_restore_brings_all();
    });
}

#[test]
fn a_roll_that_waits_for_a_drained_node_lets_its_restore_finish() {
    let mut world = World::drained(LEVEL);
    world.start_roll(&[HOME], false).unwrap();
    world.round();
    world.restore();
    world.finish_roll();
    world.assert_all_return();
}

#[test]
fn an_interruption_at_any_step_of_a_restore_keeps_the_vms_that_have_not_returned() {
    type Step = fn(&mut World);
    let interruptions: [&[Step]; 4] = [
        &[World::drain_fully],
        &[World::cordon],
        &[World::cordon, World::drain_fully],
        &[World::reboot_host, World::drain_fully],
    ];
    let mut world = World::drained(LEVEL);
    world.restore();
    let deadline = world.now + 100;
    while world.vms_at_home() < VMS.len() {
        for steps in interruptions {
            let mut interrupted = world.clone();
            for step in steps {
                step(&mut interrupted);
            }
            assert_eq!(interrupted.state.restore_plan(HOME), None);
            interrupted.assert_restore_brings_all();
        }
        assert!(world.now < deadline, "the restore does not end");
        world.round();
    }
}

#[test]
fn after_an_uncordon_a_restore_still_works_but_a_drain_starts_a_new_list() {
    let mut world = World::drained(LEVEL);
    world.uncordon(HOME).unwrap();
    world.clone().assert_restore_brings_all();

    world.cordon();
    world.drain_fully();
    assert_eq!(world.state.restore_list(HOME).unwrap().vms, []);
}

#[test]
fn a_drain_from_below_level_5_is_restored_at_level_5() {
    let mut world = World::drained(FeatureLevel::OPERATIONS);
    assert_eq!(forgotten_by_drain(&world.state, HOME).len(), VMS.len());

    world.ask(raise(LEVEL)).unwrap();
    assert!(forgotten_by_drain(&world.state, HOME).is_empty());
    world.drain_fully();
    world.assert_restore_brings_all();
}

#[test]
fn a_canceled_restore_migrates_no_more_vms_and_can_be_repeated() {
    let mut world = World::drained(LEVEL);
    world.restore();
    world.cancel_open(Type::NodeRestore).unwrap();
    world.recover();
    assert_eq!(world.vms_at_home(), 0);
    let records = world.state.objects::<OperationRecord>();
    let restores = records.filter(|one| one.kind == Type::NodeRestore);
    let codes = Vec::from_iter(restores.filter_map(|one| Some(one.error.as_ref()?.code())));
    assert_eq!(codes, [ErrorCode::Cancelled]);

    world.assert_restore_brings_all();
}

#[test]
fn a_late_cancellation_of_a_restore_leaves_a_new_drain_alone() {
    let mut world = World::drained(LEVEL);
    world.restore();
    let is_restore = |one: &&OperationRecord| one.kind == Type::NodeRestore;
    let record = world.state.open_records().find(is_restore).unwrap();
    let Ok(Cancellation::Command(cancel)) = world.state.cancellation(record) else {
        panic!("the restore cannot be canceled");
    };
    world.drain();
    assert_eq!(world.ask(*cancel), None);
    assert!(world.state.is_drained(HOME));
}
