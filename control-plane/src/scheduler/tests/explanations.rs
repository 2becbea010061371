//! Tests that all reasons are reported at once, with what would help.

use godwit_proto::cluster::{
    Capacity, Command, CpuChoice, CpuLevel, GuestCommand, ObservedState, RuleKind, Scope, Strength,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::firmware::Firmware;
use godwit_proto::id::{NetworkId, NodeId, PoolId, VolumeId};

use super::world::{World, against};
use crate::scheduler::{Behind, Verdict};
use crate::state::report_of;
use crate::state::tests::commands;

#[test]
fn a_node_with_everything_against_it_says_all_of_it() {
    let mut world = World::new();
    let node = world.node("small", "", &[("disk", "hdd")]);
    world.node("other", "", &[]);
    let mut report = report_of(world.workload.state.node(node).unwrap().clone());
    report.cpu.level = Some(CpuLevel::V2);
    report.capacity = Capacity {
        memory_bytes: 1 << 30,
        reserved_bytes: 0,
        cpus: 1,
    };
    (report.pools, report.networks) = (Vec::new(), Vec::new());
    world.apply(commands::join(report, true));
    world.apply(commands::cordon(node, "new disks"));
    world.rule(
        "apart",
        "web",
        RuleKind::NodeAffinity {
            nodes: [("zone", "a")].into_iter().collect(),
        },
        Strength::Required,
    );
    let (volume, pool) = (VolumeId::from_bytes([9; 16]), PoolId::from_bytes([0; 16]));
    world.apply(commands::create_volume(volume, "shared", pool, None, 512));
    let mut new = world.new_guest("big", &[("service", "web")]);
    new.template.memory_bytes = 2 << 30;
    new.template.vcpus = 9;
    new.template.cpu = CpuChoice::Level(CpuLevel::V4);
    new.template.node_selector = [("disk", "ssd"), ("gpu", "yes")].into_iter().collect();
    new.template.volumes = vec![godwit_proto::cluster::VolumeAttachment {
        id: "root".into(),
        volume,
        read_only: false,
    }];
    new.template.networks = vec![godwit_proto::cluster::NetworkAttachment {
        id: "lan".into(),
        network: NetworkId::from_bytes([0; 16]),
        mac: [2, 0, 0, 0, 0, 1],
        filter: Default::default(),
    }];
    let explanation = world.explain_new(&new);
    assert_eq!(
        against(&explanation, node),
        [
            "it is cordoned (new disks)",
            "insufficient memory (2048 MiB needed, 1024 MiB free)",
            "insufficient CPU (9 vCPUs needed, 4 free)",
            "its CPU is x86-64-v2, below x86-64-v4",
            "label disk is hdd, not ssd",
            "it has no label gpu=yes",
            "it has no access to pool pool-0",
            "it does not have network net-0",
            "rule apart requires a node with zone=a",
        ]
    );
    let error = explanation.to_error().unwrap();
    assert_eq!(error.code(), ErrorCode::Unschedulable);
    assert_eq!(error.causes.len(), 2, "each node is told");
}

#[test]
fn a_node_without_firmware_says_what_to_install() {
    let mut world = World::new();
    let node = world.node("a", "", &[]);
    let mut new = world.new_guest("web", &[]);
    new.template.node_selector = [Firmware::NODE_LABEL].into_iter().collect();
    let explanation = world.explain_new(&new);
    assert_eq!(
        against(&explanation, node),
        ["it has no UEFI firmware installed"]
    );
    assert_eq!(
        explanation.remedies,
        ["install the package ovmf (Fedora: edk2-ovmf) on node a"]
    );
    let other = world.node("b", "", &[Firmware::NODE_LABEL]);
    assert_eq!(world.explain_new(&new).chosen, Some(other));
}

#[test]
fn what_would_make_it_fit_is_the_smallest_change() {
    let mut world = World::new();
    let a = world.node("a", "", &[]);
    world.node("b", "", &[]);
    let mut new = world.new_guest("huge", &[]);
    new.template.memory_bytes = 20 << 30;
    let explanation = world.explain_new(&new);
    assert_eq!(
        explanation.remedies,
        ["free 4096 MiB on node a, or reduce the VM's memory to 16384 MiB"],
        "the same would help on the other"
    );
    assert_eq!(
        explanation.to_error().unwrap().causes,
        ["a, b: insufficient memory (20480 MiB needed, 16384 MiB free)"]
    );
    world.apply(commands::cordon(a, ""));
    let explanation = world.explain_new(&new);
    assert_eq!(
        explanation.remedies,
        ["free 4096 MiB on node b, or reduce the VM's memory to 16384 MiB"],
        "one step rather than two"
    );
}

#[test]
fn following_a_remedy_makes_the_guest_fit() {
    let mut world = World::new();
    let a = world.node("a", "", &[]);
    world.apply(commands::cordon(a, ""));
    let new = world.new_guest("web-1", &[]);
    let explanation = world.explain_new(&new);
    assert_eq!(explanation.remedies, ["uncordon node a"]);
    world.apply(commands::uncordon(a));
    assert_eq!(world.explain_new(&new).chosen, Some(a));
}

#[test]
fn a_node_that_could_take_it_says_what_made_the_difference() {
    let mut world = World::new();
    let first = world.node("a", "", &[]);
    let second = world.node("b", "", &[]);
    let third = world.node("c", "", &[]);
    let new = world.new_guest("web-1", &[("service", "web")]);
    world.start_on(new, first);
    world.rule(
        "apart",
        "web",
        RuleKind::AntiAffinity(Scope::Node),
        Strength::Preferred { weight: 7 },
    );
    let behind = |explanation: &crate::scheduler::Explanation, node: NodeId| {
        let mut nodes = explanation.nodes.iter();
        match nodes.find(|verdict| verdict.node == node).unwrap().verdict {
            Verdict::Fits { behind, .. } => Some(behind),
            _ => None,
        }
    };
    let new = world.new_guest("web-2", &[("service", "web")]);
    let explanation = world.explain_new(&new);
    assert_eq!(explanation.chosen, Some(second));
    assert_eq!(behind(&explanation, first), Some(Behind::Preference));
    assert_eq!(behind(&explanation, third), Some(Behind::Id));
    let other = world.new_guest("db-1", &[]);
    let explanation = world.explain_new(&other);
    assert_eq!(behind(&explanation, first), Some(Behind::Strategy));
}

#[test]
fn where_a_guest_failed_it_is_started_only_when_nothing_else_takes_it() {
    let mut world = World::new();
    let nodes = ["a", "b", "c"].map(|name| world.node(name, "", &[]));
    let new = world.new_guest("web-1", &[]);
    let guest = new.id;
    world.apply(Command::Guest(GuestCommand::Create(Box::new(new))));
    let state = |state| match state {
        true => ObservedState::Running,
        false => ObservedState::Failed(CodedError::new(ErrorCode::KernelImage, "there is none")),
    };
    let mut try_on = |node: usize, runs: &[bool]| {
        let explanation = world.explain_start(guest);
        assert_eq!(explanation.chosen, Some(nodes[node]));
        world.apply(commands::start(guest, nodes[node]));
        for runs in runs {
            world.workload.report(guest, state(*runs)).unwrap();
        }
        explanation
    };
    for node in [0, 1, 2, 0, 1] {
        try_on(node, &[false]);
    }
    let explanation = try_on(2, &[false]);
    for other in &explanation.nodes[..2] {
        let behind = match other.verdict {
            Verdict::Fits { behind, .. } => behind,
            _ => panic!("{other:?}"),
        };
        assert_eq!(behind, Behind::Failure);
    }
    // Failures from before the guest last ran do not count.
    try_on(0, &[true, false]);
    try_on(1, &[true, false]);
    try_on(0, &[true]);
}

#[test]
fn a_node_without_kvm_takes_only_what_no_other_can_take() {
    let mut world = World::new();
    let (slow, fast) = (world.node("n1", "", &[]), world.node("n2", "", &[]));
    let new = |world: &mut World, name: &str, vcpus, gib: u64| {
        let mut new = world.new_guest(name, &[]);
        new.template.vcpus = vcpus;
        new.template.memory_bytes = gib << 30;
        new
    };
    for name in ["a", "b"] {
        let new = new(&mut world, name, 1, 7);
        world.start_on(new, fast);
    }
    world.workload.lose_kvm(slow, 2).unwrap();

    let small = new(&mut world, "small", 2, 1);
    let explanation = world.explain_new(&small);
    assert_eq!(explanation.chosen, Some(fast));
    let behind = Behind::Software;
    assert!(matches!(explanation.nodes[0].verdict, Verdict::Fits { behind: b, .. } if b == behind));
    let large = new(&mut world, "large", 2, 4);
    assert_eq!(world.explain_new(&large).chosen, Some(slow));
    let wide = new(&mut world, "wide", 3, 4);
    let explanation = world.explain_new(&wide);
    assert_eq!(explanation.chosen, None);
    assert_eq!(
        against(&explanation, slow),
        ["it has no KVM, and the emulator supports at most 2 vCPUs per VM (3 needed)"]
    );
}

#[test]
fn a_large_cluster_is_summed_up() {
    let mut world = World::new();
    for number in 0..12 {
        world.node(&format!("n{number}"), "", &[]);
    }
    let mut new = world.new_guest("huge", &[]);
    new.template.memory_bytes = 20 << 30;
    let error = world.explain_new(&new).to_error().unwrap();
    assert_eq!(error.message, "none of the 12 nodes can run VM huge");
    assert_eq!(error.causes, ["12 with insufficient memory"]);
}
