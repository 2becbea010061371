//! Random commands on a VM with replicated volumes.

use godwit_proto::cluster::{
    AbortCause, Command, GuestCommand, ObservedState, ReplicaChange, StandbyChange,
};

use super::replicated::{Cluster, VM, node, pool};
use super::restored;
use crate::scheduler::{Purpose, Verdict, explain};
use crate::workload::Random;

const KINDS: usize = 30;
const VOLUMES: [u8; 3] = [1, 2, 3];

/// Returns whether the command was applied.
fn step(cluster: &mut Cluster, random: &mut Random, kind: usize) -> bool {
    let (volume, on) = (random.one_of(&VOLUMES), random.one_of(&[1, 2, 3, 4]));
    let ids: Vec<_> = cluster
        .of(volume)
        .replicas
        .iter()
        .map(|one| one.id)
        .collect();
    let id = random.one_of(&ids);
    let result = match kind {
        0 => cluster.lapse(on),
        1 | 2 => cluster.grant(on),
        3 => cluster.drain(on, random.one_in(2)),
        4 | 5 => cluster.uncordon(on),
        6 => cluster.remove(4, random.one_in(2)),
        7 | 8 => cluster.start(on),
        9 if random.one_in(3) => cluster.observe(ObservedState::Stopped),
        9 => cluster.observe(ObservedState::Running),
        10 if random.one_in(2) => {
            cluster.apply(Command::Guest(GuestCommand::Release { guest: VM }))
        }
        10 => cluster.fail_over(on),
        11 | 12 => cluster.migrate(on),
        13 => cluster.open_window(),
        14 => cluster.complete(),
        15 => cluster.abort(random.one_of(&[
            AbortCause::NotOpened,
            AbortCause::SourceKept,
            AbortCause::TargetNeverRan,
            AbortCause::TargetGone,
            AbortCause::SourceGone,
        ])),
        16 => cluster.drop_replica(volume, on),
        17 => cluster.damage(volume, on, random.one_in(2)),
        18 => cluster.admit(volume, id),
        19 => cluster.change(volume, ReplicaChange::Available(id, None)),
        20 => cluster.change(volume, ReplicaChange::SetWanted(on)),
        21 => cluster.change(volume, ReplicaChange::MovePool(pool(1 + on / 4))),
        22 => cluster.change(volume, ReplicaChange::Recover(id)),
        23 => cluster.change(volume, ReplicaChange::Add(node(on))),
        24 => cluster.change(volume, ReplicaChange::Retire(id)),
        25 => cluster.change(volume, ReplicaChange::Discard(id)),
        26 => cluster.change(volume, ReplicaChange::Promote(id)),
        27 => {
            settle(cluster);
            Ok(())
        }
        _ => {
            cluster.sync();
            Ok(())
        }
    };
    result.is_ok()
}

/// Runs the planner and the writers until nothing changes. The state must accept all that the planner proposes.
fn settle(cluster: &mut Cluster) {
    for _ in 0..30 {
        let before = cluster.state().revision();
        cluster.repair();
        cluster.sync();
        if cluster.state().revision() == before {
            return;
        }
    }
    panic!(
        "the planner loops: {:#?}",
        cluster.state().volumes().collect::<Vec<_>>()
    );
}

/// Ends all faults, and checks that the volumes become complete. Data that went with the removed node stays lost.
fn assert_heals(cluster: &mut Cluster, seed: u64) {
    cluster
        .abort(AbortCause::NotOpened)
        .or_else(|_| cluster.complete())
        .ok();
    for number in 1..=4 {
        cluster.grant(number).ok();
        cluster.uncordon(number).ok();
    }
    for volume in VOLUMES {
        for replica in cluster.of(volume).replicas.clone() {
            if cluster.state().node(replica.node).is_none() {
                return;
            }
            cluster
                .change(volume, ReplicaChange::Available(replica.id, None))
                .ok();
        }
    }
    settle(cluster);
    let layouts = VOLUMES.map(|volume| cluster.layout(volume));
    for found in VOLUMES.map(|volume| cluster.of(volume)) {
        let counts = [found.replicas.len(), found.in_sync().count()];
        assert!(
            counts == [usize::from(found.wanted); 2] && !found.is_moving(),
            "seed {seed}: {layouts:?} {found:#?}"
        );
    }
    let common = layouts[0]
        .split(' ')
        .filter(|one| layouts[1].split(' ').any(|other| other == *one));
    assert_eq!(
        common.count(),
        usize::from(cluster.of(1).wanted.min(cluster.of(2).wanted)),
        "seed {seed}: {layouts:?}"
    );
}

#[test]
fn random_replica_commands_keep_the_invariants_and_the_planner_repairs_the_result() {
    let mut first = Cluster::new(4);
    first.create_volume(1, &[1, 2]);
    first.create_volume(2, &[1, 2]);
    first.create_volume(3, &[3]);
    first.create_vm(&[1, 2]);
    first.start(1).unwrap();
    let mut applied = [0; KINDS];
    for seed in 0..40 {
        let (mut cluster, mut random) = (first.clone(), Random::new(seed));
        for _ in 0..120 {
            let kind = random.below(KINDS as u64) as usize;
            applied[kind] += u32::from(step(&mut cluster, &mut random, kind));
            let explained = explain(
                cluster.state(),
                cluster.state().inventory(),
                cluster.vm(),
                Purpose::Start,
            );
            for one in &explained.nodes {
                assert_ne!(
                    one.verdict,
                    Verdict::Rejected(Vec::new()),
                    "seed {seed}: the scheduler missed a node"
                );
                assert_eq!(
                    explained.chosen == Some(one.node),
                    matches!(one.verdict, Verdict::Chosen(_)),
                    "seed {seed}"
                );
            }
        }
        assert!(
            restored(cluster.state())
                .volumes()
                .eq(cluster.state().volumes())
        );
        assert_heals(&mut cluster, seed);
    }
    assert!(!applied.contains(&0), "{applied:?}");
}

#[test]
fn an_armed_standby_can_take_over_after_any_commands() {
    let mut first = Cluster::new(4);
    for volume in VOLUMES {
        first.create_volume(volume, &[1, 2, 4]);
    }
    first.create_vm(&[1, 2]);
    first.start(1).unwrap();
    first.want_standby();
    let mut takeovers = 0;
    for seed in 0..20 {
        let (mut cluster, mut random) = (first.clone(), Random::new(seed));
        for _ in 0..40 {
            cluster.arm(random.one_of(&[1, 2, 4])).ok();
            let kind = random.below(KINDS as u64) as usize;
            step(&mut cluster, &mut random, kind);
            if let Some(standby) = cluster.vm().standby().filter(|_| random.one_in(5)) {
                let on = standby.node.as_bytes()[0];
                cluster.standby(on, StandbyChange::TakeOver(1)).unwrap();
                assert_eq!(cluster.of(1).in_sync().count(), 1, "seed {seed}");
                cluster.observe(ObservedState::Running).unwrap();
                takeovers += 1;
            }
        }
    }
    assert!(takeovers >= 10, "{takeovers}");
}
