//! Rescue boots.

use godwit_proto::api::RescueFirmware;
use godwit_proto::cluster::{
    Command, GuestControl, GuestTemplate, NodeCommand, ObservedState, RescueBoot,
};
use godwit_proto::firmware::Firmware;

use super::changing::{assert_rejected, disk};
use super::commands;
use super::replicated::{Cluster, VM, node};
use crate::state::Refusal;

fn rescue(number: u8, is_temporary: bool) -> GuestControl {
    GuestControl::Rescue(Some(Box::new(RescueBoot {
        volume: disk(number).volume,
        is_temporary,
        firmware: RescueFirmware::Bios,
    })))
}

/// A VM that runs the rescue system on volume 2, and its own template.
fn in_rescue(is_temporary: bool) -> (Cluster, GuestTemplate) {
    let mut cluster = Cluster::with_local_disks();
    let labels = [Firmware::BIOS_NODE_LABEL].into_iter().collect();
    let install = NodeCommand::SetLabels {
        node: node(1),
        labels,
        expected: None,
    };
    cluster.apply(Command::Node(install)).unwrap();
    assert_rejected(cluster.control(rescue(2, true)), "stop it first");
    cluster.stop().unwrap();
    cluster.observe(ObservedState::Stopped).unwrap();
    cluster
        .update(|vm| vm.boot.cmdline = Some("quiet".into()))
        .unwrap();
    let own = cluster.vm().template.clone();
    assert_rejected(cluster.control(rescue(1, true)), "must not be attached");
    cluster.control(rescue(2, is_temporary)).unwrap();
    assert_rejected(cluster.update(|vm| vm.vcpus += 1), "rescue boot");
    cluster.apply(commands::start(VM, node(1))).unwrap();
    cluster.observe(ObservedState::Running).unwrap();
    let machine = cluster.desired_vm().machine;
    assert_eq!(
        (machine.disks[0].volume, machine.firmware),
        (disk(2).volume, Some(Firmware::Bios))
    );
    assert_eq!(machine.boot.cmdline, None);
    assert_rejected(cluster.add_disk(3), "rescue boot");
    (cluster, own)
}

#[test]
fn a_rescue_boot_ends_with_a_stop_a_power_off_or_a_reboot_and_deletes_only_its_own_volume() {
    type Request = fn(&mut Cluster) -> Result<(), Refusal>;
    let requests: [Request; 3] = [
        Cluster::stop,
        |_| Ok(()),
        |cluster| cluster.control(GuestControl::Reboot),
    ];
    for (request, is_temporary) in requests.into_iter().zip([true, false, true]) {
        let (mut cluster, own) = in_rescue(is_temporary);
        request(&mut cluster).unwrap();
        cluster.observe(ObservedState::Stopped).unwrap();
        let mut template = cluster.vm().template.clone();
        template.hardware.headroom = None;
        assert_eq!((template, &cluster.vm().controls.rescue), (own, &None));
        let is_kept = |number| {
            cluster
                .state()
                .volume(disk(number).volume)
                .is_some_and(|it| !it.erasing)
        };
        assert!(is_kept(1) && cluster.is_attached(1) && is_kept(2) != is_temporary);
    }
}

#[test]
fn a_rescue_system_that_crashes_boots_again_until_the_vm_is_stopped() {
    let (mut cluster, own) = in_rescue(true);
    cluster.crash().unwrap();
    assert_eq!(cluster.vm().template.volumes[0].volume, disk(2).volume);
    cluster.stop().unwrap();
    assert_eq!(cluster.vm().template, own);
    assert_rejected(
        cluster.control(GuestControl::Rescue(None)),
        "has no rescue boot",
    );
}
