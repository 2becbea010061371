//! Migrations between nodes whose CPUs differ in more than their features.

use godwit_proto::cluster::{
    ArchCapabilities, CpuChoice, CpuDetails, CpuLevel, HostTsc, MachineCpu, NodeCpu,
};
use godwit_proto::id::{GuestId, NodeId};

use super::world::{World, against};
use crate::controller::machine;
use crate::plan::drain;
use crate::scheduler::Purpose;
use crate::state::as_restarted;
use crate::state::tests::commands;

/// Adds node `number`, or updates its CPU.
fn report(world: &mut World, number: u8, change: impl FnOnce(&mut NodeCpu)) -> NodeId {
    let node = NodeId::from_bytes([number; 16]);
    let known = world.workload.state.node(node).cloned();
    let mut report = World::new().workload.node(0);
    (report.id, report.name) = (node, format!("n{number}"));
    report.cpu.details = Some(CpuDetails::default());
    change(&mut report.cpu);
    world.apply(commands::join(report, false));
    if known.is_none() {
        world.apply(commands::grant_lease(node));
    }
    node
}

fn tsc(khz: u32, min_khz: u32) -> impl FnOnce(&mut NodeCpu) {
    move |cpu| cpu.details.as_mut().unwrap().tsc = HostTsc { khz, min_khz }
}

fn capabilities(value: u64) -> impl FnOnce(&mut NodeCpu) {
    move |cpu| cpu.details.as_mut().unwrap().arch_capabilities = Some(ArchCapabilities(value))
}

fn start(world: &mut World, name: &str, cpu: CpuChoice, node: NodeId) -> GuestId {
    let mut new = world.new_guest(name, &[]);
    new.template.cpu = cpu;
    world.start_on(new, node)
}

/// Checks that a live migration is rejected, and that a restart on the node is not.
fn assert_lacks(world: &World, vm: GuestId, node: NodeId, missing: &str) {
    let reason = format!("its CPU lacks {missing}, which the running VM requires");
    assert_eq!(against(&world.explain_move(vm), node), [reason]);
    let state = &world.workload.state;
    let vm = state.guest(vm).unwrap();
    state.check_fits(vm, node, Purpose::Move).unwrap_err();
    state
        .check_fits(&as_restarted(vm), node, Purpose::Start)
        .unwrap();
}

fn drain_targets(world: &World, node: NodeId) -> Vec<NodeId> {
    let plan = drain(&world.workload.state, node);
    plan.steps.iter().map(|step| step.node).collect()
}

#[test]
fn a_drain_avoids_a_faster_tsc_without_scaling() {
    let mut world = World::new();
    let source = report(&mut world, 1, tsc(2_400_000, 2_399_400));
    let target = report(&mut world, 2, tsc(3_600_000, 3_599_100));
    let vm = start(&mut world, "vm", CpuChoice::Cluster, source);
    assert_lacks(
        &world,
        vm,
        target,
        "TSC scaling from 3600000 kHz to 2400000 kHz",
    );
    assert_eq!(drain_targets(&world, source), []);
    // With scaling, within KVM's tolerance, and slower.
    for (khz, min_khz) in [
        (3_600_000, 0),
        (2_400_600, 2_400_000),
        (2_000_000, 1_999_500),
    ] {
        report(&mut world, 2, tsc(khz, min_khz));
        assert_eq!(drain_targets(&world, source), [target], "{khz}");
    }
}

#[test]
fn a_vm_with_a_level_needs_the_address_bits_that_it_booted_with() {
    let mut world = World::new();
    let server = report(&mut world, 1, |cpu| cpu.features.physical_bits = 46);
    let desktop = report(&mut world, 2, |cpu| cpu.features.physical_bits = 39);
    let level = CpuChoice::Level(CpuLevel::V2);
    let wide = start(&mut world, "wide", level, server);
    assert_lacks(&world, wide, desktop, "40 physical address bits");
    assert_eq!(drain_targets(&world, server), []);
    start(&mut world, "default", CpuChoice::Cluster, server);
    assert_eq!(drain_targets(&world, server), [desktop]);
    let narrow = start(&mut world, "narrow", level, desktop);
    let other = report(&mut world, 3, |cpu| cpu.features.physical_bits = 39);
    for node in [server, other] {
        assert_eq!(against(&world.explain_move(narrow), node), [""; 0]);
    }
}

#[test]
fn a_vm_starts_with_the_capabilities_that_hold_on_all_members() {
    const RDCL_NO: u64 = 1;
    const MDS_NO: u64 = 1 << 5;
    const RRSBA: u64 = 1 << 19;
    let started = |world: &mut World, name, cpu| {
        let vm = start(world, name, cpu, NodeId::from_bytes([1; 16]));
        let state = &world.workload.state;
        match machine(state, state.guest(vm).unwrap()).cpu {
            MachineCpu::Features(_, seen) => (vm, seen.map(|seen| seen.0)),
            other => panic!("{other:?}"),
        }
    };
    let mut world = World::new();
    report(&mut world, 1, capabilities(RDCL_NO | MDS_NO));
    let older = report(&mut world, 2, capabilities(RDCL_NO));
    let (host, seen) = started(&mut world, "host", CpuChoice::Host);
    assert_eq!(seen, Some(RDCL_NO | MDS_NO));
    assert_lacks(&world, host, older, "mds_no");
    let (early, seen) = started(&mut world, "early", CpuChoice::Cluster);
    assert_eq!(seen, Some(RDCL_NO));
    assert_eq!(against(&world.explain_move(early), older), [""; 0]);

    // A microcode update announces a weakness.
    report(&mut world, 2, capabilities(RDCL_NO | RRSBA));
    assert_lacks(&world, early, older, "immunity to rrsba");
    assert_eq!(
        started(&mut world, "late", CpuChoice::Cluster).1,
        Some(RDCL_NO | RRSBA)
    );

    report(&mut world, 3, |cpu| cpu.details = None);
    assert_eq!(started(&mut world, "last", CpuChoice::Cluster).1, None);
}
