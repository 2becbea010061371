//! Tests two hosts and a witness.

use godwit_proto::cluster::{
    ArchCapabilities, ClusterCommand, Command, CpuChoice, CpuDetails, FeatureLevel, NodeReport,
    PoolKind,
};
use godwit_proto::codes::ErrorCode;
use godwit_proto::id::{GuestId, ImageId, NodeId, PoolId, VolumeId};

use super::{commands, restored};
use crate::feature_level::{check_new_role, requirement};
use crate::scheduler::{Purpose, Rejection, Scheduler};
use crate::state::Refusal;
use crate::workload::Workload;

const CAPABILITIES: Option<ArchCapabilities> = Some(ArchCapabilities(0x44));

fn join(report: NodeReport) -> Command {
    commands::join(report, true)
}

/// The witness is the last of the nodes.
fn cluster() -> (Workload, [NodeId; 3]) {
    let mut workload = Workload::of_nodes(0, 1);
    let mut reports = [workload.node(0), workload.node(1), workload.witness(2)];
    for host in &mut reports[..2] {
        host.cpu.details = Some(CpuDetails {
            arch_capabilities: CAPABILITIES,
            ..CpuDetails::default()
        });
    }
    let nodes = reports.map(|report| {
        let node = report.id;
        workload.apply(join(report)).unwrap();
        workload.apply(commands::grant_lease(node)).unwrap();
        node
    });
    workload.raise_level(FeatureLevel::COMMITTED);
    (workload, nodes)
}

/// Creates a VM that fits on every host.
fn create_vm(workload: &mut Workload) -> GuestId {
    let new = workload.plain_guest(CpuChoice::Cluster);
    let id = new.id;
    workload.make(new);
    id
}

#[test]
fn a_witness_gets_no_vm_volume_or_image() {
    let (mut workload, [.., witness]) = cluster();
    workload.state = restored(&workload.state);
    assert!(!workload.state.inventory().is_open(witness));
    let guest = create_vm(&mut workload);
    let started = workload.apply(commands::start(guest, witness)).unwrap_err();
    assert_ne!(
        workload.start(&mut Scheduler::new(), guest).unwrap(),
        witness
    );
    let vm = workload.state.guest(guest).unwrap();
    let migrated = workload.state.check_fits(vm, witness, Purpose::Move);
    for refusal in [started, migrated.unwrap_err()] {
        let Refusal::DoesNotFit { rejections, .. } = refusal else {
            panic!("{refusal}")
        };
        assert_eq!(rejections, [Rejection::Witness]);
    }

    let pool = PoolId::from_bytes([99; 16]);
    let create = commands::create_pool(pool, "local", PoolKind::Local, "pools/local");
    workload.apply(create).unwrap();
    let volume = VolumeId::from_bytes([99; 16]);
    for command in [
        commands::create_volume(volume, "disk", pool, Some(witness), 512),
        commands::create_image(ImageId::from_bytes([99; 16]), "image", 512, witness),
    ] {
        let refusal = workload.apply(command).unwrap_err();
        assert!(matches!(refusal, Refusal::Witness { .. }), "{refusal}");
    }
}

#[test]
fn a_witness_does_not_narrow_the_common_cpu_features() {
    let (mut workload, _) = cluster();
    workload
        .apply(Command::Cluster(ClusterCommand::RaiseBaseline))
        .unwrap();
    let vm = create_vm(&mut workload);
    workload.start(&mut Scheduler::new(), vm).unwrap();
    let vm = workload.state.guest(vm).unwrap();
    let baseline = workload.state.baseline(vm.baseline.unwrap()).unwrap();
    assert!(baseline.features.features.contains(&"avx2".into()));
    assert_eq!(vm.boot_cpu.unwrap().arch_capabilities, CAPABILITIES);
}

#[test]
fn the_last_host_cannot_be_removed_beside_a_witness() {
    let (mut workload, [first, last, witness]) = cluster();
    workload.apply(commands::remove(first, false)).unwrap();
    let is_last = |workload: &mut Workload, force| {
        matches!(
            workload.apply(commands::remove(last, force)),
            Err(Refusal::LastHost { .. })
        )
    };
    assert!(is_last(&mut workload, false));
    assert!(is_last(&mut workload, true));
    let not_ready = workload.node(3);
    workload.apply(join(not_ready)).unwrap();
    assert!(is_last(&mut workload, false));
    workload.apply(commands::remove(last, true)).unwrap();
    workload.apply(commands::remove(witness, false)).unwrap();
}

#[test]
fn a_member_keeps_its_role_and_a_witness_reports_no_resources() {
    let (mut workload, _) = cluster();
    let with_pool = NodeReport {
        pools: vec![PoolId::from_bytes([0; 16])],
        ..workload.witness(2)
    };
    for report in [workload.witness(0), workload.node(2), with_pool] {
        let refusal = workload.apply(join(report)).unwrap_err();
        assert!(refusal.to_string().contains("witness"), "{refusal}");
    }
    let again = join(workload.witness(2));
    workload.apply(again.clone()).unwrap();
    Workload::of_nodes(0, 1).apply(again).unwrap_err();
}

#[test]
fn a_witness_needs_feature_level_3() {
    let mut old = Workload::of_nodes(2, 1);
    let command = join(old.witness(3));
    let error = check_new_role(&old.state, "witness").unwrap_err();
    assert_eq!(error.code(), ErrorCode::FeatureLevel);
    let needed = requirement(&old.state, &command).unwrap();
    assert_eq!(needed.level, FeatureLevel::COMMITTED);
    let (new, _) = cluster();
    check_new_role(&new.state, "witness").unwrap();
    assert_eq!(requirement(&new.state, &command), None);
}
