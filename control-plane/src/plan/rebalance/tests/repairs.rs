//! Migrations for placement rules, failover capacity, packing, and VMs that fit nowhere.

use godwit_proto::cluster::{MoveReason, RuleKind, Scope, Strength};

use super::*;

fn gib(gib: u64) -> impl FnOnce(&mut NewGuest) {
    move |new| new.template.memory_bytes = gib << 30
}

fn protected(size: u64) -> impl FnOnce(&mut NewGuest) {
    move |new| {
        new.failover = FailoverPolicy::Restart { priority: 0 };
        gib(size)(new);
    }
}

fn reasons(moves: &[RebalanceMove]) -> Vec<MoveReason> {
    moves.iter().map(|one| one.reason).collect()
}

#[test]
fn a_violated_rule_is_repaired_with_the_fewest_migrations() {
    let mut cluster = Cluster::of(3);
    for _ in 0..3 {
        cluster.vm(0, 10, |new| {
            new.labels = [("service", "db")].into_iter().collect();
        });
    }
    cluster.world.rule(
        "apart",
        "db",
        RuleKind::AntiAffinity(Scope::Node),
        Strength::Preferred { weight: 50 },
    );
    let moves = cluster.plan().moves;
    assert_eq!(reasons(&moves), [MoveReason::Rule; 2]);
    cluster.carry_out(moves);
    assert_eq!(cluster.counts(), [1, 1, 1]);
    assert_eq!(cluster.plan_for(cluster.request(7200)), Proposal::default());
}

#[test]
fn fragmented_failover_capacity_is_restored() {
    let mut cluster = Cluster::of(3);
    cluster.vm(0, 10, protected(12));
    cluster.vm(1, 10, gib(6));
    cluster.vm(2, 10, gib(6));
    let moves = cluster.plan().moves;
    assert_eq!(reasons(&moves), [MoveReason::FailoverCapacity]);
    cluster.carry_out(moves);
    assert!(cluster.counts().contains(&0));
    assert_eq!(cluster.plan_for(cluster.request(7200)), Proposal::default());
}

#[test]
fn missing_capacity_is_a_note() {
    let mut cluster = Cluster::of(2);
    cluster.vm(0, 10, protected(12));
    cluster.vm(1, 10, protected(12));
    let proposal = cluster.plan();
    assert_eq!(proposal.moves, []);
    assert!(proposal.notes[0].ends_with("add capacity"), "{proposal:?}");
}

#[test]
fn relieving_a_node_does_not_cost_failover_capacity() {
    let mut cluster = Cluster::of(2);
    let large = cluster.vm(0, 1000, protected(9));
    cluster.pin(large);
    let other = cluster.vm(1, 10, gib(7));
    cluster.pin(other);
    cluster.vms(0, 5, 1000);
    assert_eq!(cluster.plan().moves, []);
}

#[test]
fn packing_empties_nodes_but_keeps_failover_capacity_and_headroom() {
    let counts_after = |demand, size| {
        let mut cluster = Cluster::of(4);
        for vm in 0..8 {
            cluster.vm(vm % 4, demand, protected(size));
        }
        assert_eq!(cluster.plan().moves, []);
        let moves = cluster.moves_for(0, |request| request.pack = true);
        if !moves.is_empty() {
            cluster.carry_out(moves);
        }
        assert_eq!(
            cluster.plan_for(cluster.request(7200)).moves,
            [],
            "nothing is spread again"
        );
        cluster.counts().iter().filter(|count| **count > 0).count()
    };
    assert_eq!(counts_after(50, 1), 2);
    assert_eq!(counts_after(50, 3), 3);
    assert_eq!(counts_after(1000, 1), 4);
}

#[test]
fn room_is_made_for_a_vm_that_fits_nowhere() {
    let mut cluster = Cluster::of(2);
    let small = cluster.vm(0, 10, gib(3));
    cluster.vm(0, 10, gib(5));
    cluster.vm(1, 10, gib(12));
    let mut new = cluster.world.new_guest("large", &[]);

    for (size, moves) in [(8, 0), (12, 0), (11, 1)] {
        gib(size)(&mut new);
        assert_eq!(cluster.make_room(&new).len(), moves, "{size} GiB");
    }
    let moves = cluster.make_room(&new);
    assert_eq!(
        (moves[0].guest, moves[0].reason),
        (small, MoveReason::MakeRoom)
    );
    cluster.carry_out(moves);
    assert_eq!(cluster.world.start(new), Some(cluster.nodes[0]));
}

#[test]
fn room_is_not_made_by_moving_the_vm_that_the_new_one_must_run_next_to() {
    let mut cluster = Cluster::of(2);
    let service = [("service", "shop")];
    cluster.vm(0, 10, |new| {
        new.labels = service.into_iter().collect();
        gib(3)(new);
    });
    let other = cluster.vm(0, 10, gib(4));
    let rest = cluster.vm(0, 10, gib(7));
    cluster.pin(rest);
    cluster.vm(1, 10, gib(12));
    cluster.world.rule(
        "together",
        "shop",
        RuleKind::Affinity(Scope::Node),
        Strength::Required,
    );
    let mut new = cluster.world.new_guest("web", &service);
    gib(5)(&mut new);
    let moves = cluster.make_room(&new);
    assert_eq!(Vec::from_iter(moves.iter().map(|one| one.guest)), [other]);
}
