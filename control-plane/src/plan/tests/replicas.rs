//! Placement, failover capacity and drain plans with replicated volumes.

use godwit_proto::api::DrainEffect;
use godwit_proto::cluster::{ObservedState, ReplicaChange};
use godwit_proto::id::NodeId;

use crate::plan::{
    check_room_to_drain, check_room_to_start, evacuate_with, fail_over, survival,
    survives_node_loss,
};
use crate::scheduler::{Purpose, Space, explain};
use crate::state::tests::replicated::{Cluster, VM, node};

fn chosen(cluster: &Cluster, purpose: Purpose) -> Option<NodeId> {
    let state = cluster.state();
    explain(state, state.inventory(), cluster.vm(), purpose).chosen
}

fn remove_memory(cluster: &mut Cluster, number: u8) {
    cluster.join(number, |report| {
        report.capacity.reserved_bytes = report.capacity.memory_bytes - (1 << 20);
    });
}

#[test]
fn a_start_prefers_the_primary_and_a_migration_an_in_sync_replica() {
    let mut cluster = Cluster::new(3);
    cluster.create_volume(1, &[3, 2]);
    cluster.create_vm(&[1]);
    assert_eq!(chosen(&cluster, Purpose::Start), Some(node(3)));
    assert_eq!(chosen(&cluster, Purpose::Move), Some(node(2)));
    cluster.damage(1, 3, false).unwrap();
    assert_eq!(chosen(&cluster, Purpose::Start), Some(node(2)));
    cluster.drop_replica(1, 2).unwrap();
    assert_eq!(chosen(&cluster, Purpose::Start), Some(node(3)));
}

#[test]
fn only_a_failover_without_an_alternative_uses_a_cordoned_node() {
    let mut cluster = Cluster::running(3);
    cluster.change(1, ReplicaChange::Add(node(3))).unwrap();
    cluster.sync();
    cluster.cordon(2);
    cluster.lapse(1).unwrap();
    cluster.fail_over(2).expect_err("node 3 is open");
    cluster.drop_replica(1, 3).unwrap();
    assert_eq!(fail_over(cluster.state()).steps[0].node, node(2));
    cluster.fail_over(2).unwrap();
    cluster.observe(ObservedState::Stopped).unwrap();
    cluster.start(2).expect_err("not a failover");
}

#[test]
fn with_only_stale_replicas_left_the_error_names_the_recovery_command() {
    let mut cluster = Cluster::running(3);
    cluster.drop_replica(1, 2).unwrap();
    cluster.lapse(1).unwrap();
    let blocker = fail_over(cluster.state()).blocked.remove(0);
    let fix = blocker.error.fix.unwrap();
    assert!(
        fix.contains("bring node n1 back") && fix.contains("`godwit volume recover v1 --node n2`"),
        "{fix}"
    );
}

#[test]
fn surviving_a_node_loss_needs_a_replica_capacity_there_and_a_quorum() {
    let check = |change: fn(&mut Cluster)| {
        let mut cluster = Cluster::running(3);
        change(&mut cluster);
        (
            survives_node_loss(cluster.state(), cluster.vm()),
            survival(cluster.state()),
        )
    };
    assert_eq!(check(|_| {}).0, Ok(()));
    assert_eq!(check(|cluster| cluster.cordon(2)).0, Ok(()));
    assert_eq!(check(|cluster| cluster.migrate(3).unwrap()).0, Ok(()));
    let (result, _) = check(|cluster| cluster.lapse(3).unwrap());
    assert!(result.unwrap_err().contains("quorum"));
    let (result, loss) = check(|cluster| cluster.drop_replica(1, 2).unwrap());
    assert!(result.unwrap_err().contains("volume v1"));
    assert_eq!(loss.waiting, [VM]);
    let (result, loss) = check(|cluster| remove_memory(cluster, 2));
    assert!(result.unwrap_err().contains("n2: insufficient memory"));
    assert_eq!(loss.homeless, [VM]);
}

#[test]
fn the_reserve_counts_replicas_where_they_will_be() {
    let mut cluster = Cluster::new(3);
    cluster.configure(|settings| settings.reserve_failover_capacity = Some(true));
    cluster.create_plain(1, 1, 1).unwrap();
    cluster.create_vm(&[1]);
    let may_start = |cluster: &Cluster| check_room_to_start(cluster.state(), cluster.vm(), node(1));
    may_start(&cluster).unwrap();
    cluster.change(1, ReplicaChange::Add(node(2))).unwrap();
    may_start(&cluster).unwrap();
    let mut full = cluster.clone();
    remove_memory(&mut full, 2);
    may_start(&full).expect_err("node 3 has memory, but no replica");
    cluster.start(1).unwrap();
    cluster.sync();
    for drained in [node(1), node(2)] {
        let error = check_room_to_drain(cluster.state(), drained, false).unwrap_err();
        assert!(error.fix.unwrap().contains("--move-replicas"));
        check_room_to_drain(cluster.state(), drained, true).unwrap();
    }
    check_room_to_drain(cluster.state(), node(3), false).unwrap();
}

#[test]
fn a_drain_plan_lists_degraded_volumes_and_last_copies() {
    let mut cluster = Cluster::running(3);
    cluster.create_volume(2, &[1]);
    cluster.create_volume(3, &[2, 1, 3]);
    let plan = |move_replicas| {
        let (state, space) = (cluster.state(), Space::default());
        let planned = evacuate_with(state, &space, node(1), false, move_replicas);
        let volumes = planned.volumes.iter();
        Vec::from_iter(volumes.map(|one| (one.effect, one.is_last_copy, one.blocker.is_some())))
    };
    let (degraded, moves) = (DrainEffect::Degraded, DrainEffect::Moves);
    assert_eq!(
        plan(false),
        [
            (degraded, false, false),
            (DrainEffect::Unavailable, true, false),
            (degraded, false, false)
        ]
    );
    assert_eq!(
        plan(true),
        [
            (moves, false, false),
            (moves, true, false),
            (degraded, false, true)
        ]
    );
}
