//! Pausing, rebooting, renaming and protecting a VM.

use godwit_proto::cluster::{DrainWay, GuestControl, ObservedState, Owner, RunIntent, VmSnapshot};
use godwit_proto::id::OperationId;

use super::changing::{GIB, assert_rejected};
use super::replicated::{Cluster, VM, node};
use super::{commands, restored};
use crate::scheduler::Space;
use crate::state::Refusal;
use crate::{grace, plan};

type End = fn(&mut Cluster) -> Result<(), Refusal>;

#[test]
fn a_reboot_stops_the_process_and_starts_another_on_the_same_node_even_if_that_is_cordoned() {
    let mut cluster = Cluster::with_local_disks();
    (1..=3).for_each(|number| cluster.cordon(number));
    let epoch = cluster.desired_vm().epoch;
    cluster.control(GuestControl::Reboot).unwrap();
    assert_eq!(cluster.desired_vm().intent, RunIntent::Stopped);
    assert_rejected(cluster.add_disk(2), "is rebooting");
    assert_rejected(cluster.migrate(2), "is rebooting");
    cluster.observe(ObservedState::Stopped).unwrap();
    let desired = cluster.desired_vm();
    assert_eq!(
        (desired.intent, desired.epoch),
        (RunIntent::Running, epoch.next())
    );
    assert!(cluster.is_on(1) && !cluster.vm().controls.is_rebooting);
}

#[test]
fn a_reboot_uses_a_grace_period_that_is_shorter_than_the_default() {
    let mut cluster = Cluster::with_local_disks();
    let labels = [(grace::LABEL, "1")].into_iter().collect();
    let set_policy = commands::set_policy(VM, labels, cluster.vm().failover);
    cluster.apply(set_policy).unwrap();
    assert_eq!(grace::of_stop(cluster.state(), VM), grace::DEFAULT);
    cluster.control(GuestControl::Reboot).unwrap();
    assert_eq!(grace::of_stop(cluster.state(), VM).as_secs(), 1);
}

#[test]
fn a_stop_cancels_a_reboot_and_a_failover_completes_it() {
    let mut cluster = Cluster::with_local_disks();
    cluster.control(GuestControl::Reboot).unwrap();
    let mut stopped = cluster.clone();
    stopped.stop().unwrap();
    stopped.observe(ObservedState::Stopped).unwrap();
    assert_eq!(stopped.vm().ownership.owner, Owner::Nobody);
    assert_rejected(stopped.control(GuestControl::Reboot), "is not running");
    cluster.lapse(1).unwrap();
    cluster.fail_over(2).unwrap();
    assert_eq!(cluster.desired_vm().intent, RunIntent::Running);
}

#[test]
fn a_drain_waits_for_a_busy_vm_and_outlasts_its_reboot() {
    let mut cluster = Cluster::with_shared_disks();
    cluster.want(|vm| vm.vcpus = 2).unwrap();
    let evacuation = plan::evacuate(cluster.state(), &Space::default(), node(1), false);
    assert_eq!((evacuation.moves.len(), evacuation.blocked.len()), (1, 0));
    cluster.drain(1, false).unwrap();
    let round = plan::drain(cluster.state(), node(1));
    assert_eq!(
        (round.steps.len(), round.blocked.len(), round.waiting),
        (0, 0, 1)
    );
    cluster.control(GuestControl::Reboot).unwrap();
    cluster.observe(ObservedState::Stopped).unwrap();
    cluster.observe(ObservedState::Running).unwrap();
    let mut drains = cluster.state().operations();
    assert!(drains.all(|drain| !drain.state.is_finished()));
    assert_eq!(plan::drain(cluster.state(), node(1)).steps.len(), 1);
}

#[test]
fn a_failback_waits_for_a_busy_vm() {
    let mut cluster = Cluster::with_shared_disks();
    let operation = OperationId::from_bytes([1; 16]);
    let mut home = commands::drain_plan(node(2), operation, [(VM, node(2))]);
    (home.way, home.moves[0].epoch) = (DrainWay::Home, Some(cluster.desired_vm().epoch));
    let steps = |cluster: &Cluster| {
        plan::return_home(cluster.state(), &Space::default(), &home, |_| true)
            .steps
            .len()
    };
    cluster.want(|vm| vm.vcpus = 2).unwrap();
    assert_eq!(steps(&cluster), 0);
    cluster.reach_target();
    assert_eq!(steps(&cluster), 1);
}

#[test]
fn a_pause_lasts_through_snapshots_and_migrations_but_not_through_a_stop_or_a_failover() {
    let mut cluster = Cluster::with_shared_disks();
    cluster.control(GuestControl::Pause).unwrap();
    cluster.observe(ObservedState::Paused).unwrap();
    cluster.snapshot();
    cluster.migrate(2).unwrap();
    cluster.open_window().unwrap();
    cluster.complete().unwrap();
    assert!(cluster.is_on(2) && cluster.desired_vm().controls.is_paused);
    assert_eq!(cluster.vm().observed.state, ObservedState::Paused);
    let ends: [End; 4] = [
        |it| it.control(GuestControl::Resume),
        |it| it.control(GuestControl::Reboot),
        Cluster::stop,
        |it| it.lapse(2).and_then(|()| it.fail_over(3)),
    ];
    for end in ends {
        let mut cluster = cluster.clone();
        end(&mut cluster).unwrap();
        assert!(!cluster.desired_vm().controls.is_paused);
    }
}

#[test]
fn a_renamed_vm_takes_its_snapshots_along_and_frees_its_name() {
    let mut cluster = Cluster::with_shared_disks();
    let snapshot = cluster.snapshot();
    let old = cluster.vm().meta.name.clone();
    cluster.fill(2, GIB);
    let rename = |name: &str| GuestControl::Rename(name.into());
    assert!(matches!(
        cluster.control(rename("guest-1")),
        Err(Refusal::NameTaken { .. })
    ));
    assert_rejected(cluster.control(rename("No.Name")), "VM name");
    cluster.control(rename("web")).unwrap();
    for state in [cluster.state(), &restored(cluster.state())] {
        assert_eq!(state.guest_named("web").unwrap().id, VM);
        assert_eq!(state.guest_named(&old), None);
        let snapshots = state.table::<VmSnapshot>();
        assert_eq!(snapshots.by_name("web.before").unwrap().id, snapshot);
        assert_eq!(snapshots.by_name(&format!("{old}.before")), None);
    }
    cluster.migrate(2).unwrap();
    assert_rejected(cluster.control(rename("db")), "being migrated");
}

#[test]
fn a_protected_vm_is_not_deleted() {
    let mut cluster = Cluster::with_shared_disks();
    cluster.control(GuestControl::Protect(true)).unwrap();
    cluster.observe(ObservedState::Stopped).unwrap();
    let delete = commands::delete(VM);
    assert_rejected(cluster.apply(delete.clone()), "protected");
    cluster.control(GuestControl::Protect(false)).unwrap();
    cluster.apply(delete).unwrap();
}
