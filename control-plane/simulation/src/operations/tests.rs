//! Random runs, all pairs of operations, and each operation disturbed at each step.

use std::collections::BTreeMap;

use godwit_proto::cluster::{FeatureLevel, OperationRecord, OperationType as Type};
use godwit_proto::id::GuestId;

use super::checks::Violation;
use super::requests::modeled_types;
use super::setup::{NODES, VMS, index, raise};
use super::world::World;
use crate::tests::variable;

const SEEDS: u64 = 24;
/// The rounds with requests and faults.
const ROUNDS: u64 = 80;
/// Checking the whole state takes as long as a round.
const CHECK_EVERY: u64 = 4;
const VM: GuestId = VMS[0];

/// What happens to the data in a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Damage {
    /// Only the death of a node, which the other runs may have too.
    Death,
    Rot,
    Past,
}

impl Damage {
    const fn of(seed: u64) -> Self {
        [Self::Death, Self::Rot, Self::Past][(seed % 3) as usize]
    }
}

impl World {
    /// A VM with two disks and a snapshot runs on the first node.
    pub(super) fn with_vm(level: FeatureLevel, seed: u64, replicas: usize) -> Self {
        let mut world = Self::new(level, seed);
        world.create_vm(VM, &[&NODES[..replicas], &NODES[..replicas]], false);
        world.recover();
        world.request(Type::Snapshot, VM, 0).unwrap();
        world.recover();
        // At level 3, the snapshot has succeeded without its replicas.
        world
            .checks
            .violations
            .remove(&Violation::RedundancyLowered);
        world
    }

    /// The operations that began at or after `start`.
    fn records_since(&self, start: u64) -> impl Iterator<Item = &OperationRecord> {
        self.state
            .objects::<OperationRecord>()
            .filter(move |one| one.meta.created.as_millis() >= start * 1000)
    }

    /// The kinds of those that have succeeded.
    fn successes_since(&self, start: u64) -> impl Iterator<Item = Type> {
        let ended = self.records_since(start).filter(|one| one.ended.is_some());
        ended.filter(|one| one.error.is_none()).map(|one| one.kind)
    }

    pub(super) fn failure(&self, case: &str) -> Option<String> {
        (!self.checks.violations.is_empty())
            .then(|| format!("{case}: {:?}", self.checks.violations))
    }

    /// Begins work at level 3, and raises the level while it is unfinished.
    fn upgrade(&mut self) {
        for _ in 0..=self.random.below(4) {
            for _ in 0..3 {
                self.random_request();
                self.checks
                    .old_jobs
                    .extend(self.state.unfinished_jobs().map(|job| job.id));
            }
            self.round();
        }
        self.ask(raise(FeatureLevel::OPERATIONS)).unwrap();
    }
}

/// One random run at `level`. Every fourth one at level 4 begins at level 3. Returns the time of the first request too.
fn run(seed: u64, level: FeatureLevel) -> (World, u64) {
    let first_level = if seed.is_multiple_of(4) {
        FeatureLevel::COMMITTED
    } else {
        level
    };
    let replicas = if seed.is_multiple_of(5) { 3 } else { 2 };
    let mut world = World::with_vm(first_level, seed, replicas);
    let has_tpm = first_level >= FeatureLevel::OPERATIONS && seed % 8 < 4;
    // The replicas of the second VM have yet to be brought together.
    let [_, second, third, fourth] = NODES;
    world.create_vm(VMS[1], &[&[second, third], &[second, fourth]], has_tpm);
    world.slowness = world.random.one_of(&[2, 3, 6]);
    let (start, calm) = (world.now, world.random.one_of(&[10, 30, 100]));
    if first_level < level {
        world.upgrade();
    }
    let (mut past, mut has_rotted, mut hurry) = (world.hosts.clone(), false, 0_u32);
    for round in 0..ROUNDS {
        let node = world.random.one_of(&NODES);
        let seconds = world.random.one_of(&[1, 2, 5, 20]);
        let fault = match (world.random.below(calm * 2), Damage::of(seed)) {
            (0, _) => world.cut_power(node, seconds),
            (1, _) => world.leader.take().map(drop),
            (2, _) | (3..=5, Damage::Death) => world.destroy(node),
            (3..=8, Damage::Rot) if !has_rotted => world.rot().inspect(|()| has_rotted = true),
            (3 | 4, Damage::Past) => world.restore_pools(node, &past[index(node)].files),
            (5, Damage::Past) => {
                past = world.hosts.clone();
                None
            }
            (9 | 10, _) => world.yield_space(),
            _ => None,
        };
        // Most can go wrong before the cluster has noticed a fault.
        hurry = fault.map_or(hurry.saturating_sub(1), |()| 3);
        for _ in 0..hurry.max(world.random.below(2) as u32) {
            world.random_request();
        }
        world.round();
        if round.is_multiple_of(CHECK_EVERY) {
            world.check_state();
        }
    }
    world.recover();
    (world, start)
}

#[track_caller]
pub(super) fn assert_none(failures: &[String]) {
    let (count, list) = (failures.len(), failures.join("\n"));
    assert!(count == 0, "{count} failures:\n{list}");
}

#[test]
fn random_operations_and_faults_lose_no_data_and_strand_no_vm() {
    let first = variable("GODWIT_SIM_FIRST").unwrap_or(0);
    let count = variable("GODWIT_OPERATION_SEEDS").unwrap_or(SEEDS);
    let (mut failures, mut successes) = (Vec::new(), BTreeMap::<Type, u32>::new());
    for seed in first..first + 10 * count {
        // A rare kind may need a few more seeds.
        if seed >= first + count && (count < SEEDS || successes.len() == modeled_types().count()) {
            break;
        }
        let (world, start) = run(seed, FeatureLevel::SUPPORTED);
        failures.extend(world.failure(&format!(
            "GODWIT_SIM_FIRST={seed} GODWIT_OPERATION_SEEDS=1 GODWIT_SIM_TRACE=1"
        )));
        let kinds = world.successes_since(start);
        for kind in kinds.filter(|kind| *kind != Type::NodeRestore) {
            *successes.entry(kind).or_default() += 1;
        }
    }
    println!("{count} seeds; operations that succeeded: {successes:?}");
    assert_none(&failures);
    assert!(
        count < SEEDS || successes.into_keys().eq(modeled_types()),
        "a kind has never succeeded"
    );
}

#[test]
fn random_runs_find_each_defect_of_level_3() {
    // Each search begins at a seed that is known to succeed. After a change of the model, it only takes longer.
    for (violation, damage, known) in [
        (Violation::UnsavedDisksReplaced, Damage::Death, 21),
        (Violation::LastCopyErased, Damage::Death, 240),
        (Violation::WriteLost, Damage::Past, 29),
        (Violation::VmNeverStops, Damage::Death, 81),
        (Violation::DisksNeverGathered, Damage::Death, 12),
    ] {
        let mut seeds = (known..known + 3000).filter(|seed| Damage::of(*seed) == damage);
        let seed = seeds.find(|seed| {
            let (world, _) = run(*seed, FeatureLevel::COMMITTED);
            world.checks.violations.contains_key(&violation)
        });
        println!("{violation:?}: seed {seed:?}");
        let (fixed, _) = run(seed.expect("it was not found"), FeatureLevel::SUPPORTED);
        assert_eq!(fixed.failure("level 4"), None);
    }
}

/// The cluster after each round of an undisturbed operation, until that has succeeded.
fn steps(base: &World, kind: Type) -> Vec<World> {
    let (mut world, mut steps) = (base.clone(), Vec::new());
    assert!(world.request(kind, VM, 0).is_some(), "{kind:?} is rejected");
    while !world.successes_since(base.now).any(|one| one == kind) {
        assert!(steps.len() < 200, "{kind:?} does not succeed");
        steps.push(world.clone());
        world.round();
    }
    steps
}

#[test]
fn every_operation_can_be_requested_during_every_other() {
    let (base, mut failures) = (World::with_vm(FeatureLevel::SUPPORTED, 0, 2), Vec::new());
    let is_long = variable("GODWIT_OPERATION_SEEDS").is_some();
    for first in modeled_types() {
        let mut steps = steps(&base, first);
        steps.retain(|world| world.state.open_records().any(|one| one.kind == first));
        let is_chosen = |step: usize| is_long || step == 1.min(steps.len() - 1);
        for (step, begun) in steps
            .iter()
            .enumerate()
            .filter(|(step, _)| is_chosen(*step))
        {
            let mut has_rejected = false;
            for second in modeled_types() {
                let mut world = begun.clone();
                let case = format!("{second:?} at step {step} of {first:?}");
                world.note(|| case.clone());
                // A rejection changes nothing, so one run covers all of them.
                if world.request(second, VM, 0).is_none()
                    && std::mem::replace(&mut has_rejected, true)
                {
                    continue;
                }
                world.round();
                let (mut bereft, node) = (world.clone(), world.home(VM));
                world.recover_except(Some(Violation::ReplicasNeverRestored));
                let planned = [Type::Drain, Type::Rebalance, Type::Roll, Type::Upgrade];
                if planned.contains(&first) || planned.contains(&second) {
                    let has_failed = |one: &&OperationRecord| {
                        matches!(one.kind, Type::Snapshot | Type::Rollback) && one.error.is_some()
                    };
                    let failed = world.records_since(base.now).find(has_failed).cloned();
                    world.require(failed.is_none(), Violation::PlannerInterruptedJob, &failed);
                }
                failures.extend(world.failure(&case));
                // A node with the only copy of a disk must return.
                bereft.destroy(node).or_else(|| bereft.cut_power(node, 30));
                assert!(!bereft.is_up(node), "{case}");
                bereft.recover_except(Some(Violation::ReplicasNeverRestored));
                failures.extend(bereft.failure(&format!("{case}, with a node loss")));
            }
        }
    }
    assert_none(&failures);
}

#[test]
fn every_operation_survives_each_disturbance_at_each_step() {
    type Disturb = fn(&mut World, Type) -> Option<()>;
    let disturbances: [(&str, Disturb); 5] = [
        ("a cancellation", |world, kind| {
            let record = world.state.open_records().find(|one| one.kind == kind);
            let record = record?.clone();
            world.cancel(&record).or(Some(()))
        }),
        ("a repetition", |world, kind| world.request(kind, VM, 0)),
        ("a power cut of the first node", |world, _| {
            world.cut_power(NODES[0], 2)
        }),
        ("a power cut of the second node", |world, _| {
            world.cut_power(NODES[1], 8)
        }),
        ("a leader change", |world, _| world.leader.take().map(drop)),
    ];
    let (base, mut failures) = (World::with_vm(FeatureLevel::SUPPORTED, 0, 2), Vec::new());
    for kind in modeled_types() {
        for (step, begun) in steps(&base, kind).iter().enumerate() {
            for (name, disturb) in disturbances {
                let (mut world, case) =
                    (begun.clone(), format!("{name} at step {step} of {kind:?}"));
                world.note(|| case.clone());
                if disturb(&mut world, kind).is_some() {
                    world.recover();
                    failures.extend(world.failure(&case));
                }
            }
        }
    }
    assert_none(&failures);
}

#[test]
fn every_operation_survives_a_clock_that_is_ahead_and_then_corrected() {
    let (base, mut failures) = (World::with_vm(FeatureLevel::SUPPORTED, 0, 2), Vec::new());
    for kind in modeled_types() {
        for (step, mut world) in steps(&base, kind).into_iter().enumerate() {
            world.jump_clock();
            world.check_state();
            world.recover();
            failures.extend(world.failure(&format!("step {step} of {kind:?}")));
        }
    }
    assert_none(&failures);
}
