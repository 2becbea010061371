//! Pending changes when the VM's process ends or is lost.

use godwit_proto::cluster::{ChangeStatus, FailoverPolicy, GuestControl, JobPhase, ObservedState};

use super::changing::{GIB, assert_rejected, nic};
use super::replicated::{Cluster, VM};
use super::{commands, tasks};

/// The VM is to have 12 GiB, and has 4 GiB. The nodes in `full` have lost the capacity for that since.
fn outgrown(full: &[u8]) -> Cluster {
    let mut cluster = Cluster::with_shared_disks();
    cluster.want(|vm| vm.memory_bytes = 12 * GIB).unwrap();
    cluster.reach_target();
    full.iter().for_each(|on| cluster.fill(*on, 8 * GIB));
    cluster
}

#[test]
fn the_end_of_the_process_applies_the_pending_change() {
    for crashes in [false, true] {
        let mut cluster = Cluster::with_local_disks();
        cluster.await_removal(2);
        cluster.want(|vm| vm.vcpus = 8).unwrap();
        match crashes {
            true => cluster.crash().unwrap(),
            false => cluster.observe(ObservedState::Stopped).unwrap(),
        }
        assert_eq!((cluster.status(), cluster.size()), (None, (8, GIB)));
        assert!(!cluster.is_attached(2));
        cluster.start(1).unwrap();
        assert_eq!(
            cluster.vm().template.hardware.headroom.unwrap().max_vcpus,
            32
        );
    }
}

#[test]
fn a_change_that_fits_on_no_node_does_not_keep_the_vm_from_restarting() {
    let mut cluster = outgrown(&[1, 2, 3]);
    cluster.control(GuestControl::Reboot).unwrap();
    cluster.observe(ObservedState::Stopped).unwrap();
    assert!(cluster.is_on(1));
    cluster.observe(ObservedState::Running).unwrap();
    cluster.reach_target();
    assert_eq!(cluster.status(), Some(ChangeStatus::NeedsRestart));
    cluster.crash().unwrap();
    assert_eq!(cluster.size(), (1, 4 * GIB));
    assert_eq!(crate::plan::restart(cluster.state()).steps.len(), 1);
    let mut edited = cluster.clone();
    edited.update(|vm| vm.vcpus = 2).unwrap();
    assert_eq!((edited.status(), edited.size()), (None, (2, 4 * GIB)));
    cluster.stop().unwrap();
    assert_eq!((cluster.status(), cluster.size()), (None, (1, 12 * GIB)));
}

#[test]
fn a_reboot_leaves_its_node_only_for_one_that_fits_the_change() {
    for (full, stays) in [(2, true), (1, false)] {
        let mut cluster = outgrown(&[full]);
        cluster.control(GuestControl::Reboot).unwrap();
        cluster.observe(ObservedState::Stopped).unwrap();
        assert_eq!((cluster.status(), cluster.size()), (None, (1, 12 * GIB)));
        assert_eq!(cluster.is_on(1), stays);
        assert_eq!(
            crate::plan::restart(cluster.state()).steps.is_empty(),
            stays
        );
    }
}

#[test]
fn a_failover_keeps_every_disk_until_the_lost_process_is_fenced() {
    let mut cluster = Cluster::with_shared_disks();
    cluster.await_removal(2);
    cluster.lapse(1).unwrap();
    cluster.fail_over(2).unwrap();
    assert_eq!(cluster.desired_vm().machine.disks.len(), 2);
    cluster.observe(ObservedState::Paused).unwrap();
    assert_rejected(
        cluster.apply(cluster.hardware_report(|_| {})),
        "may still be running",
    );
    // A paused VM would never show that it has the lease.
    assert_rejected(cluster.control(GuestControl::Pause), "since its failover");
    assert_rejected(cluster.add_disk(3), "since its failover");
    cluster.observe(ObservedState::Running).unwrap();
    cluster.reach_target();
    assert!(!cluster.is_attached(2) && cluster.status().is_none());
}

#[test]
fn the_new_headroom_after_a_failover_does_not_let_the_vm_exceed_its_template() {
    let mut cluster = outgrown(&[]);
    cluster.want(|vm| vm.vcpus = 2).unwrap();
    cluster.reach_target();
    cluster.want(|vm| vm.vcpus = 8).unwrap();
    cluster.lapse(1).unwrap();
    cluster.fail_over(2).unwrap();
    cluster.observe(ObservedState::Running).unwrap();
    cluster.reach_target();
    assert_eq!(cluster.size(), (2, 4 * GIB));
    assert_eq!(cluster.status(), Some(ChangeStatus::NeedsRestart));
}

#[test]
fn a_forced_removal_frees_a_disk_only_if_no_disk_lease_can_protect_the_old_process() {
    for (failover, is_kept) in [
        (FailoverPolicy::Restart { priority: 1 }, true),
        (FailoverPolicy::Never, false),
    ] {
        let mut cluster = Cluster::with_shared_disks();
        cluster.await_removal(2);
        let set_policy = commands::set_policy(VM, Default::default(), failover);
        cluster.apply(set_policy).unwrap();
        cluster.lapse(1).unwrap();
        cluster.remove(1, true).unwrap();
        cluster.stop().unwrap();
        assert_eq!(cluster.is_attached(2), is_kept);
        cluster.start(2).unwrap();
        assert_eq!(cluster.vm().controls.is_changing(), is_kept);
    }
}

#[test]
fn a_rollback_resumes_with_the_headroom_of_its_snapshot_unless_the_nics_have_changed() {
    for adds_nic in [false, true] {
        let mut cluster = Cluster::with_shared_disks();
        cluster.want(|vm| vm.memory_bytes = 2 * GIB).unwrap();
        cluster.reach_target();
        let headroom = cluster.vm().template.hardware.headroom;
        let job = cluster.begin(tasks::snapshot(VM, "before", true)).unwrap();
        cluster.finish(job).unwrap();
        cluster.add_disk(2).unwrap();
        cluster
            .want(|vm| vm.networks.extend(adds_nic.then(|| nic(1))))
            .unwrap();
        cluster.reach_target();
        let snapshot = cluster.state().snapshots_of(VM).next().unwrap().id;
        let job = cluster.begin(tasks::rollback(VM, snapshot, true)).unwrap();
        cluster.observe(ObservedState::Stopped).unwrap();
        cluster.finish(job).unwrap();
        let JobPhase::Succeeded(result) = &cluster.job(job).phase else {
            panic!("the rollback has not succeeded")
        };
        assert_eq!(result.resumes.is_some(), !adds_nic);
        assert_eq!(
            cluster.vm().template.hardware.headroom == headroom,
            !adds_nic
        );
        assert!(cluster.is_on(1) && !cluster.is_attached(2));
    }
}
