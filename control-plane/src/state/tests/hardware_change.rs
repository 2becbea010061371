//! Changes of a running VM's hardware.

use godwit_proto::cluster::{
    ChangeStatus, Command, GuestControl, MigrationCommand, ObjectRef, ObservedState,
    OperationRecord, OperationType, RbdPool, ResourceCommand, VolumeContent,
};
use godwit_proto::id::{MigrationId, NetworkId, PoolId};
use godwit_proto::process::HardwareStatus;

use super::changing::{GIB, assert_rejected, disk, nic};
use super::replicated::{Cluster, VM, node, volume};
use super::{commands, restored};
use crate::agent::hardware::Change;
use crate::state::{JobPlace, Refusal, Restore};
use crate::volumes::{FileFacts, VolumeError, VolumeFiles, before_boot};

fn slot(cluster: &Cluster, id: &str) -> u8 {
    let devices = cluster.vm().template.devices().unwrap();
    devices.disk_or_nic(id).unwrap().slot
}

fn progress(cluster: &mut Cluster) -> Result<(), Refusal> {
    let (node, epoch) = cluster.vm().ownership.runners().next().unwrap();
    cluster.control(GuestControl::Progress(node, epoch))
}

#[test]
fn additions_enter_the_template_before_the_node_applies_them() {
    let mut cluster = Cluster::with_local_disks();
    cluster
        .want(|vm| {
            (vm.vcpus, vm.memory_bytes) = (3, 2 * GIB);
            vm.volumes.push(disk(2));
            vm.networks.push(nic(1));
        })
        .unwrap();
    assert!(cluster.is_attached(2) && cluster.desired_vm().controls.is_changing);
    assert_eq!(cluster.size(), (3, 2 * GIB));
    assert_eq!(cluster.of(2).writer.epoch, cluster.of(1).writer.epoch);
    cluster.reach_target();
    assert_eq!((cluster.status(), cluster.size()), (None, (3, 2 * GIB)));
    assert_eq!(cluster.vm().template.networks.len(), 2);
}

#[test]
fn removals_leave_the_template_only_when_the_node_reports_them() {
    let mut cluster = Cluster::with_local_disks();
    cluster.await_removal(2);
    assert!(matches!(
        cluster.status(),
        Some(ChangeStatus::AwaitsGuest(_))
    ));
    assert!(!cluster.desired_vm().controls.is_changing);
    assert!(matches!(cluster.erase(2), Err(Refusal::InUse { .. })));
    progress(&mut cluster).unwrap();
    assert!(progress(&mut cluster).is_err());
    cluster.reach_target();
    assert_eq!((cluster.status(), cluster.of(2).writer.epoch), (None, None));
    cluster.erase(2).unwrap();

    cluster.want(|vm| vm.networks.clear()).unwrap();
    let id = NetworkId::from_bytes([0; 16]);
    let delete = Command::Resource(ResourceCommand::DeleteNetwork { id });
    assert!(cluster.apply(delete.clone()).is_err());
    cluster.reach_target();
    cluster.apply(delete).unwrap();
}

#[test]
fn the_resize_of_a_paused_vm_succeeds_and_stays_pending() {
    let mut cluster = Cluster::with_local_disks();
    cluster.control(GuestControl::Pause).unwrap();
    cluster.want(|vm| vm.memory_bytes = 2 * GIB).unwrap();
    let state = cluster.state();
    let open = state.open_record(ObjectRef::Guest(VM), OperationType::HardwareChange);
    let id = open.unwrap().id;
    let report = cluster.hardware_report(|status| status.plugged_memory_bytes = GIB);
    cluster.apply(report).unwrap();
    assert!(matches!(
        cluster.status(),
        Some(ChangeStatus::AwaitsGuest(_))
    ));
    let record: &OperationRecord = cluster.state().object(id).unwrap();
    assert!(record.ended.is_some() && record.error.is_none());
}

#[test]
fn a_vm_keeps_the_capacity_that_its_guest_has_not_released() {
    let mut cluster = Cluster::with_local_disks();
    cluster
        .want(|vm| (vm.vcpus, vm.memory_bytes) = (4, 4 * GIB))
        .unwrap();
    cluster.reach_target();
    cluster
        .want(|vm| (vm.vcpus, vm.memory_bytes) = (1, GIB))
        .unwrap();
    assert_eq!(cluster.size(), (4, 4 * GIB));
    let mut status = HardwareStatus::default();
    let report = cluster.hardware_report(|it| {
        (it.vcpus, it.memory_bytes, it.plugged_memory_bytes) = (2, 3 * GIB, 3 * GIB);
        status = it.clone();
    });
    cluster.apply(report).unwrap();
    assert_eq!(cluster.size(), (2, 3 * GIB));
    let guest = cluster.desired_vm();
    let change = Change::of(&guest).unwrap();
    assert_eq!(change.progress(node(1), &status), None);
    (status.memory_bytes, status.plugged_memory_bytes) = (GIB, GIB);
    cluster
        .apply(change.progress(node(1), &status).unwrap())
        .unwrap();
    cluster.reach_target();
    assert_eq!((cluster.status(), cluster.size()), (None, (1, GIB)));
}

#[test]
fn what_exceeds_the_headroom_waits_for_a_restart() {
    let mut cluster = Cluster::with_local_disks();
    cluster.want(|vm| (vm.vcpus, vm.rng) = (5, false)).unwrap();
    assert_eq!(cluster.status(), Some(ChangeStatus::NeedsRestart));
    assert_eq!(cluster.desired_vm().controls.target, None);
    cluster.want(|vm| vm.memory_bytes = 6 * GIB).unwrap();
    cluster.reach_target();
    assert_eq!(cluster.size(), (1, 4 * GIB));
    assert_eq!(cluster.status(), Some(ChangeStatus::NeedsRestart));
    cluster
        .want(|vm| (vm.vcpus, vm.rng, vm.memory_bytes) = (1, true, 4 * GIB))
        .unwrap();
    assert_eq!(cluster.status(), None);
}

#[test]
fn devices_keep_their_slots_through_changes_and_restarts() {
    let mut cluster = Cluster::with_shared_disks();
    let first = ["disk1", "lan"].map(|id| slot(&cluster, id));
    cluster.add_disk(2).unwrap();
    cluster.add_disk(3).unwrap();
    let (second, third) = (slot(&cluster, "disk2"), slot(&cluster, "disk3"));
    cluster.remove_disk(2).unwrap();
    cluster.want(|vm| vm.networks.push(nic(1))).unwrap();
    assert_ne!(
        slot(&cluster, "net1"),
        second,
        "the disk may still be in it"
    );
    cluster.reach_target();
    cluster.want(|vm| vm.hardware.balloon = true).unwrap();
    cluster.observe(ObservedState::Stopped).unwrap();
    cluster.start(2).unwrap();
    assert_eq!(["disk1", "lan"].map(|id| slot(&cluster, id)), first);
    assert_eq!(slot(&cluster, "disk3"), third);
}

#[test]
fn a_device_without_a_free_slot_or_name_is_rejected() {
    let mut cluster = Cluster::with_shared_disks();
    for number in 4..=14 {
        cluster.create_shared(number, PoolId::from_bytes([0; 16]));
    }
    // With the first disk and NIC, the entropy device and the memory device, these fill the 29 slots.
    cluster
        .want(|vm| vm.networks.extend((1..=15).map(nic)))
        .unwrap();
    cluster
        .want(|vm| vm.volumes.extend((4..=13).map(disk)))
        .unwrap();
    assert_rejected(cluster.add_disk(14), "PCI slots");
    cluster.remove_disk(13).unwrap();
    assert_rejected(cluster.add_disk(14), "PCI slots");
    let reuse = cluster.want(|vm| {
        vm.volumes.push(disk(13));
        vm.volumes.last_mut().unwrap().volume = volume(14);
    });
    assert_rejected(reuse, "disk13 is in use");
    assert_rejected(cluster.add_disk(13), "is removing disk13");
    assert!(!cluster.is_attached(14));
    cluster.reach_target();
    cluster.add_disk(14).unwrap();
}

#[test]
fn a_report_of_an_old_generation_or_epoch_or_of_too_much_is_rejected() {
    let mut cluster = Cluster::with_local_disks();
    cluster.want(|vm| vm.vcpus = 2).unwrap();
    let old = cluster.hardware_report(|_| {});
    cluster.add_disk(2).unwrap();
    cluster.sync();
    assert_rejected(cluster.apply(old), "was changed again");
    assert_rejected(
        cluster.apply(cluster.hardware_report(|it| it.vcpus = 3)),
        "size",
    );
    let too_little = cluster.hardware_report(|it| it.memory_bytes = GIB / 2);
    assert_rejected(cluster.apply(too_little), "size");
    let old = cluster.hardware_report(|_| {});
    cluster.lapse(1).unwrap();
    cluster.fail_over(2).unwrap();
    assert!(matches!(
        cluster.apply(old),
        Err(Refusal::StaleEpoch { .. })
    ));
    cluster.observe(ObservedState::Running).unwrap();
    let current = cluster.hardware_report(|_| {});
    cluster.apply(current.clone()).unwrap();
    assert!(cluster.apply(current).is_err());
}

#[test]
fn what_the_node_could_not_add_is_freed_and_shown_as_a_failure() {
    let mut cluster = Cluster::with_local_disks();
    cluster.add_disk(2).unwrap();
    cluster.want(|vm| vm.vcpus = 2).unwrap();
    let report = cluster.hardware_report(|status| {
        status.devices.retain(|id| id != "disk2");
        status.vcpus = 1;
    });
    cluster.apply(report).unwrap();
    let text = "the node could not add disk2, vCPUs".into();
    assert_eq!(cluster.status(), Some(ChangeStatus::Failed(text)));
    assert!(!cluster.is_attached(2) && !cluster.vm().controls.is_changing());
    assert_eq!(cluster.size(), (1, GIB));
    cluster.observe(ObservedState::Stopped).unwrap();
    assert_eq!((cluster.is_attached(2), cluster.size()), (false, (2, GIB)));
}

#[test]
fn a_change_must_fit_on_the_node_even_if_that_is_cordoned() {
    let mut cluster = Cluster::with_local_disks();
    cluster.fill(1, 13 * GIB);
    cluster.cordon(1);
    let does_not_fit = |outcome| matches!(outcome, Err(Refusal::DoesNotFit { .. }));
    assert!(does_not_fit(cluster.want(|vm| vm.memory_bytes = 4 * GIB)));
    cluster.create_volume(3, &[2, 3]);
    assert!(does_not_fit(cluster.add_disk(3)));
    cluster.want(|vm| vm.memory_bytes = 2 * GIB).unwrap();
    // A node that has become too small must still let its VMs shrink.
    cluster.join(1, |report| report.capacity.memory_bytes = 8 * GIB);
    cluster.want(|vm| vm.memory_bytes = GIB).unwrap();
}

#[test]
fn a_vm_without_hot_plug_gets_no_device_while_it_runs() {
    let mut cluster = Cluster::running(3);
    cluster.create_volume(2, &[1, 2]);
    assert_rejected(cluster.add_disk(2), "without hot plug");
    assert_rejected(
        cluster.want(|vm| vm.networks.push(nic(1))),
        "without hot plug",
    );
    cluster.remove_disk(1).unwrap();
    assert_eq!(cluster.status(), Some(ChangeStatus::NeedsRestart));
    assert!(cluster.is_attached(1));
}

#[test]
fn changes_and_migrations_exclude_each_other_until_the_memory_has_arrived() {
    let mut cluster = Cluster::with_shared_disks();
    cluster.want(|vm| vm.vcpus = 2).unwrap();
    assert_rejected(cluster.migrate(2), "changing its hardware");
    let migration = MigrationId::from_bytes(cluster.new_id());
    let in_place = commands::prepare_in_place(migration, VM);
    assert_rejected(cluster.apply(in_place), "changing its hardware");
    cluster.await_removal(2);
    let migration = MigrationId::from_bytes(cluster.new_id());
    cluster.migrate(2).unwrap();
    assert_rejected(cluster.add_disk(3), "being migrated");
    assert!(progress(&mut cluster).is_err());
    cluster.open_window().unwrap();
    let epoch = cluster.vm().ownership.highest;
    cluster.apply(commands::complete(migration, epoch)).unwrap();
    assert_rejected(cluster.add_disk(3), "receiving its memory");
    assert_rejected(progress(&mut cluster), "receiving its memory");
    let arrived = MigrationCommand::MemoryArrived { migration };
    cluster.apply(Command::Migration(arrived)).unwrap();
    progress(&mut cluster).unwrap();
    assert_eq!(cluster.target().remove, ["disk2"]);
}

#[test]
fn changes_and_jobs_exclude_each_other() {
    let mut cluster = Cluster::with_shared_disks();
    let job = cluster.begin_snapshot();
    assert_rejected(cluster.add_disk(2), "has an unfinished");
    assert_rejected(cluster.control(GuestControl::Pause), "has an unfinished");
    cluster.finish(job).unwrap();
    cluster.add_disk(2).unwrap();
    let place = |cluster: &Cluster| cluster.state().place_of_task(job, &cluster.job(job).task);
    assert_eq!(place(&cluster), JobPlace::Later);
    cluster.reach_target();
    assert_eq!(place(&cluster), JobPlace::On(node(1)));
}

#[test]
fn the_disk_with_the_lease_stays_while_the_vm_runs() {
    let mut cluster = Cluster::with_shared_disks();
    cluster.want(|vm| vm.volumes = vec![disk(2)]).unwrap();
    // Otherwise a failure to add the new disk would leave the VM without its lease.
    assert!(cluster.target().remove.is_empty());
    let without = cluster.hardware_report(|it| it.devices.retain(|id| !id.starts_with("disk")));
    assert_rejected(cluster.apply(without), "lease");
    cluster.reach_target();
    assert_eq!(cluster.status(), Some(ChangeStatus::NeedsRestart));
    cluster.observe(ObservedState::Stopped).unwrap();
    assert!(!cluster.is_attached(1) && cluster.is_attached(2));

    let mut cluster = Cluster::with_local_disks();
    cluster.create_shared(3, PoolId::from_bytes([0; 16]));
    assert_rejected(cluster.add_disk(3), "first disk in a shared pool");
}

#[test]
fn rbd_and_unconverted_volumes_are_not_hot_plugged() {
    let mut cluster = Cluster::with_shared_disks();
    let id = PoolId::from_bytes([0x7f; 16]);
    let rbd = Box::new(RbdPool {
        pool: "rbd".into(),
        user: "godwit".into(),
        options: Default::default(),
        key_digest: [0; 32],
    });
    let name = "ceph".into();
    cluster
        .apply(Command::Resource(ResourceCommand::CreateRbdPool {
            id,
            name,
            rbd,
        }))
        .unwrap();
    cluster.join(1, |report| {
        report.pools = vec![PoolId::from_bytes([0; 16]), id];
    });
    cluster.create_shared(4, id);
    assert_rejected(cluster.add_disk(4), "RBD pool");
    cluster.observe(ObservedState::Stopped).unwrap();
    cluster.update(|vm| vm.volumes.push(disk(4))).unwrap();
    cluster.start(1).unwrap();
    cluster.remove_disk(4).unwrap();
    assert_eq!(cluster.status(), Some(ChangeStatus::NeedsRestart));

    let mut cluster = Cluster::with_local_disks();
    cluster.create_plain(3, 1, 0).unwrap();
    assert_rejected(cluster.add_disk(3), "not been converted");
}

#[test]
fn a_state_snapshot_has_the_pending_change_and_is_rejected_if_that_is_inconsistent() {
    let mut cluster = Cluster::with_shared_disks();
    cluster.await_removal(2);
    cluster.control(GuestControl::Pause).unwrap();
    assert_eq!(restored(cluster.state()).guest(VM), Some(cluster.vm()));
    for damage in 0..3 {
        let (mut state, mut vm) = (cluster.state().clone(), cluster.vm().clone());
        let wanted = &mut vm.controls.change.as_mut().unwrap().wanted;
        match damage {
            0 => wanted.volumes[0].volume = volume(3),
            1 => wanted.memory_bytes = u64::MAX,
            _ => {
                let headroom = vm.template.hardware.headroom.as_mut();
                headroom.unwrap().added_memory_bytes = u64::MAX;
            }
        }
        state.guests.put(vm);
        let mut restore = Restore::new();
        for chunk in state.snapshot().unwrap() {
            restore.push(&chunk).unwrap();
        }
        assert!(restore.finish().is_err(), "{damage}");
    }
}

#[test]
fn an_added_volume_is_not_blank_after_a_crash_before_the_report() {
    let mut cluster = Cluster::with_shared_disks();
    for number in [4, 5] {
        let create = ResourceCommand::CreateVolume {
            id: volume(number),
            name: format!("v{number}"),
            pool: PoolId::from_bytes([0; 16]),
            node: None,
            size_bytes: GIB,
            content: Some(VolumeContent { is_blank: true }),
            replicas: 0,
            image: None,
        };
        cluster.apply(Command::Resource(create)).unwrap();
        cluster.add_disk(number).unwrap();
    }
    let (owner, epoch) = cluster.vm().ownership.runners().next().unwrap();
    let generation = cluster.vm().meta.generation;
    let uses = |by, number| GuestControl::UseVolume(by, epoch, volume(number));
    assert!(cluster.control(uses(node(2), 5)).is_err());
    assert_rejected(cluster.control(uses(owner, 2)), "is not attached");
    cluster.control(uses(owner, 4)).unwrap();
    assert_eq!(cluster.vm().meta.generation, generation);
    cluster.crash().unwrap();
    let state = restored(cluster.state());
    let is_blank = |number| state.is_blank(state.volume(volume(number)).unwrap());
    assert!(!is_blank(4));
    assert!(is_blank(5), "its file may not exist yet");

    let boot = |number, length: Option<u64>| {
        let files = VolumeFiles {
            main: length.map(|size_bytes| FileFacts {
                size_bytes,
                inode: 1,
            }),
            ..VolumeFiles::none(volume(number))
        };
        let volume = state.volume(volume(number)).unwrap();
        before_boot(volume, owner, epoch.next(), &files).map(|ops| ops.len())
    };
    for length in [None, Some(GIB / 2)] {
        assert_eq!(boot(4, length), Err(VolumeError::Missing));
    }
    assert_eq!(boot(5, Some(GIB)), Ok(0), "an existing file is kept");
    assert_eq!(boot(5, None), Ok(1), "the guest never had this disk");
}
