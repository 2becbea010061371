//! Migrations for VMs that wait for CPUs or memory.

use godwit_proto::cluster::{MoveReason, Rebalance, RuleKind, Strength};

use super::*;

#[test]
fn a_crowded_node_is_relieved_without_overshoot_and_the_gain_is_measured() {
    let mut cluster = Cluster::of(3);
    cluster.vms(0, 7, 1000);
    cluster.vms(1, 3, 1000);
    let moves = cluster.plan().moves;
    assert_eq!(moves.len(), 3, "{moves:?}");
    assert!(
        moves
            .iter()
            .all(|one| one.reason == MoveReason::CpuWait && one.expected_gain > 990),
        "{moves:?}"
    );
    let id = cluster.carry_out(moves);
    assert!(cluster.counts().iter().all(|count| *count <= 4));
    assert_eq!(cluster.plan_for(cluster.request(7200)), Proposal::default());

    let due = |seconds| awaits_gains(cluster.state(), cluster.request(seconds).now).count();
    assert_eq!([due(10), due(310), due(7200)], [0, 1, 0]);
    let gains = measure_gains(cluster.state().object(id).unwrap(), &cluster.loads()).unwrap();
    cluster.world.apply(Command::Rebalance(gains));
    let rebalance: &Rebalance = cluster.state().object(id).unwrap();
    assert!(
        rebalance
            .moves
            .iter()
            .all(|one| one.actual_gain > Some(990)),
        "{rebalance:?}"
    );
}

#[test]
fn allocation_alone_moves_nothing() {
    let mut cluster = Cluster::of(2);
    cluster.vms(0, 12, 100);
    assert_eq!(cluster.plan(), Proposal::default());
}

#[test]
fn a_spike_moves_nothing() {
    let mut cluster = Cluster::of(2);
    cluster.vms(0, 8, 1000);
    let loads = cluster.loads_with(|_, load| {
        load.guests.values_mut().for_each(|vm| vm.sustained = 100);
        true
    });
    assert_eq!(cluster.plan_with(&loads).moves, []);
}

#[test]
fn an_overloaded_cluster_is_left_alone_with_a_note() {
    let mut cluster = Cluster::of(2);
    cluster.vms(0, 9, 1000);
    cluster.vms(1, 5, 1000);
    let proposal = cluster.plan();
    assert_eq!(proposal.moves, []);
    assert!(
        proposal.notes[0].contains("VMs on n0 will still wait for 5.00 CPUs"),
        "{proposal:?}"
    );
}

#[test]
fn missing_and_incomplete_figures_move_nothing() {
    let mut cluster = Cluster::of(2);
    cluster.vms(0, 8, 1000);
    for silent in [0, 1] {
        let proposal = cluster.plan_with(&cluster.loads_with(|node, _| node != silent));
        assert_eq!(proposal.moves, []);
        assert!(
            proposal.notes[0].contains(&format!("are not balanced: n{silent}")),
            "{proposal:?}"
        );
    }
    let loads = cluster.loads_with(|_, load| {
        load.guests
            .values_mut()
            .for_each(|vm| vm.is_complete = false);
        true
    });
    assert_eq!(cluster.plan_with(&loads).moves, []);
}

#[test]
fn a_node_cannot_report_for_other_nodes_or_claim_impossible_loads() {
    let mut cluster = Cluster::of(2);
    let (own, other) = (cluster.vms(0, 1, 0)[0], cluster.vms(1, 1, 10)[0]);
    let absurd = GuestLoad {
        sustained: u32::MAX,
        peak: u32::MAX,
        wait: u32::MAX,
        resident_bytes: u64::MAX,
        dirty_bytes_per_second: u64::MAX,
        is_complete: true,
    };
    let loads = cluster.loads_with(|node, load| {
        load.guests
            .extend([own, other].map(|id| (id.to_string(), absurd)));
        node == 0
    });
    assert_eq!(loads.guest(own).map(|load| load.peak), Some(1000));
    assert_eq!(loads.guest(other), None);
    assert_eq!(cluster.plan_with(&loads).moves, []);
}

#[test]
fn vms_that_want_a_standby_stay() {
    for wants_standby in [false, true] {
        let mut cluster = Cluster::of(2);
        for _ in 0..7 {
            cluster.vm(0, 1000, |new| {
                new.failover = FailoverPolicy::Restart { priority: 1 };
                new.tuning.wants_standby = wants_standby;
            });
        }
        assert_eq!(cluster.plan().moves.is_empty(), wants_standby);
    }
}

#[test]
fn pinned_vms_stay() {
    let mut cluster = Cluster::of(2);
    let vms = cluster.vms(0, 7, 1000);
    vms[1..].iter().for_each(|vm| cluster.pin(*vm));
    let proposal = cluster.plan();
    let moved = proposal.moves.iter().map(|one| one.guest);
    assert_eq!(Vec::from_iter(moved), [vms[0]]);
    assert!(proposal.notes[0].contains("pinned: 6"), "{proposal:?}");
}

#[test]
fn a_vm_stays_for_its_cooldown() {
    let mut cluster = Cluster::of(3);
    let vms = cluster.vms(0, 5, 1000);
    vms[1..].iter().for_each(|vm| cluster.pin(*vm));
    let moves = cluster.plan().moves;
    let target = cluster
        .nodes
        .iter()
        .position(|node| *node == moves[0].target)
        .unwrap();
    cluster.carry_out(moves);
    cluster
        .vms(target, 4, 1000)
        .into_iter()
        .for_each(|vm| cluster.pin(vm));
    let planned = |seconds, ignores_cooldown| {
        let moves = cluster.moves_for(seconds, |it| it.ignores_cooldown = ignores_cooldown);
        moves.len()
    };
    assert_eq!(planned(3000, false), 0);
    assert_eq!(planned(3700, false), 1);
    assert_eq!(planned(3000, true), 1);
    assert_eq!(planned(10, true), 0, "the figures predate the migration");
}

#[test]
fn a_migration_that_costs_more_than_it_gains_is_not_planned() {
    let mut cluster = Cluster::of(2);
    for _ in 0..5 {
        cluster.vm(0, 1000, |new| new.template.memory_bytes = 3 << 30);
    }
    assert_eq!(cluster.plan().moves.len(), 1);
    let rates = CopyRates {
        memory: 1e5,
        disk: 1e5,
    };
    assert_eq!(cluster.moves_for(0, |request| request.rates = rates), []);
}

#[test]
fn unsuitable_nodes_are_no_targets() {
    let changes: [fn(&mut Cluster); 3] = [
        |cluster| {
            cluster
                .world
                .workload
                .lose_kvm(cluster.nodes[1], 2)
                .unwrap();
        },
        |cluster| cluster.world.apply(commands::cordon(cluster.nodes[1], "")),
        |cluster| {
            cluster.world.rule(
                "together",
                "web",
                RuleKind::Affinity(godwit_proto::cluster::Scope::Node),
                Strength::Preferred { weight: 50 },
            );
        },
    ];
    for change in changes {
        let mut cluster = Cluster::of(2);
        for _ in 0..6 {
            cluster.vm(0, 1000, |new| {
                new.labels = [("service", "web")].into_iter().collect();
            });
        }
        assert_eq!(cluster.plan().moves.len(), 2);
        change(&mut cluster);
        assert_eq!(cluster.plan().moves, []);
    }
}

#[test]
fn memory_pressure_moves_vms_only_to_a_node_with_memory() {
    let mut cluster = Cluster::of(3);
    for _ in 0..3 {
        cluster.vm(0, 500, |new| new.template.memory_bytes = 4 << 30);
    }
    let loads = cluster.loads_with(|node, load| {
        load.memory_stall = if node == 0 { 400 } else { 0 };
        load.available_bytes = [100 << 20, 1 << 30, 12 << 30][node];
        true
    });
    let moves = cluster.plan_with(&loads).moves;
    let planned: Vec<_> = moves.iter().map(|one| (one.reason, one.target)).collect();
    assert_eq!(planned, [(MoveReason::MemoryPressure, cluster.nodes[2])]);
}

#[test]
fn memory_stalls_on_a_node_with_plenty_of_memory_move_nothing() {
    let mut cluster = Cluster::of(2);
    cluster.vms(0, 4, 1000);
    let loads = cluster.loads_with(|node, load| {
        load.memory_stall = if node == 0 { 400 } else { 0 };
        true
    });
    assert_eq!(cluster.plan_with(&loads), Proposal::default());
}
