//! Tests the CPU features that guests are promised.

use godwit_proto::cluster::{ClusterCommand, Command, CpuChoice, NodeProcessor, NodeReport};
use godwit_proto::codes::ErrorCode;
use godwit_proto::id::NodeId;

use super::commands;
use crate::scheduler::Scheduler;
use crate::state::Refusal;
use crate::workload::Workload;

fn report(number: u8, features: &[&str]) -> NodeReport {
    let mut report = Workload::of_nodes(0, 2).node(0);
    report.id = NodeId::from_bytes([number; 16]);
    report.name = format!("n{number}");
    report.cpu.features.features = features.iter().map(ToString::to_string).collect();
    report
}

fn join(workload: &mut Workload, report: NodeReport, lower: bool) -> Result<(), Refusal> {
    let node = report.id;
    workload.apply(commands::join(report, lower))?;
    workload.apply(commands::grant_lease(node))?;
    Ok(())
}

fn promised(workload: &Workload) -> Vec<String> {
    let id = workload.state.settings().baseline.unwrap();
    workload
        .state
        .baseline(id)
        .unwrap()
        .features
        .features
        .clone()
}

#[test]
fn a_node_below_the_baseline_is_told_what_it_lacks_and_joins_only_when_that_is_wanted() {
    let mut workload = Workload::of_nodes(0, 1);
    join(&mut workload, report(1, &["avx", "avx2", "sse2"]), false).unwrap();
    join(
        &mut workload,
        report(2, &["avx", "avx2", "avx512f", "sse2"]),
        false,
    )
    .unwrap();
    assert_eq!(promised(&workload), ["avx", "avx2", "sse2"]);
    promise(&mut workload);
    let refused = join(&mut workload, report(3, &["sse2"]), false).unwrap_err();
    assert_eq!(refused.code(), ErrorCode::CpuIncompatible);
    assert!(refused.to_string().ends_with("avx, avx2"), "{refused}");
    join(&mut workload, report(3, &["sse2"]), true).unwrap();
    assert_eq!(promised(&workload), ["sse2"]);
}

/// Creates a guest that is promised the cluster's common CPU features.
fn promise(workload: &mut Workload) {
    let mut new = workload.guest();
    new.template.cpu = CpuChoice::Cluster;
    new.template.networks.clear();
    new.template.volumes.clear();
    workload.make(new);
}

#[test]
fn the_baseline_is_what_all_members_have_until_somebody_was_promised_more() {
    let mut workload = Workload::of_nodes(0, 1);
    join(&mut workload, report(1, &["avx", "avx2", "sse2"]), false).unwrap();
    join(&mut workload, report(2, &["avx", "sse2"]), false).unwrap();
    assert_eq!(promised(&workload), ["avx", "sse2"]);
    join(&mut workload, report(3, &["avx2", "sse2"]), false).unwrap();
    assert_eq!(promised(&workload), ["sse2"]);
    promise(&mut workload);
    let refused = join(&mut workload, report(4, &["avx"]), false).unwrap_err();
    assert_eq!(refused.code(), ErrorCode::CpuIncompatible);
}

#[test]
fn a_member_that_lost_kvm_is_taken_as_it_is_and_gets_no_guest_that_was_promised_more() {
    let mut workload = Workload::of_nodes(0, 1);
    join(&mut workload, report(1, &["avx", "sse2"]), false).unwrap();
    join(&mut workload, report(2, &["avx", "sse2"]), false).unwrap();
    promise(&mut workload);
    let mut weaker = report(1, &["sse2"]);
    weaker.cpu.processor = NodeProcessor::Software { max_vcpus: 8 };
    workload
        .apply(commands::join(weaker.clone(), false))
        .unwrap();
    assert_eq!(workload.state.node(weaker.id).unwrap().cpu, weaker.cpu);
    assert_eq!(promised(&workload), ["avx", "sse2"]);
    let guest = workload.state.guests().next().unwrap().id;
    let node = workload.start(&mut Scheduler::new(), guest);
    assert_eq!(node, Some(NodeId::from_bytes([2; 16])));
    // A machine that is not a member yet must explicitly accept that it lowers the baseline.
    weaker.id = NodeId::from_bytes([3; 16]);
    weaker.name = "n3".into();
    let refused = join(&mut workload, weaker, false).unwrap_err();
    assert_eq!(refused.code(), ErrorCode::CpuIncompatible);
}

#[test]
fn a_node_of_another_vendor_never_joins() {
    let mut workload = Workload::of_nodes(0, 1);
    join(&mut workload, report(1, &["sse2"]), false).unwrap();
    let mut other = report(2, &["sse2"]);
    other.cpu.features.vendor = "AuthenticAMD".into();
    let refused = join(&mut workload, other, true).unwrap_err();
    assert!(matches!(
        refused,
        Refusal::BelowBaseline {
            can_lower: false,
            ..
        }
    ));
}

#[test]
fn a_guest_keeps_what_it_was_promised_when_the_baseline_falls() {
    let mut workload = Workload::of_nodes(0, 1);
    join(&mut workload, report(1, &["avx", "sse2"]), false).unwrap();
    let guest = |workload: &mut Workload, cpu| {
        let new = workload.plain_guest(cpu);
        let id = new.id;
        workload.make(new);
        id
    };
    let early = guest(&mut workload, CpuChoice::Cluster);
    join(&mut workload, report(2, &["sse2"]), true).unwrap();
    let late = guest(&mut workload, CpuChoice::Cluster);
    let first = NodeId::from_bytes([1; 16]);
    workload.apply(commands::cordon(first, "")).unwrap();
    let mut scheduler = Scheduler::new();
    assert_eq!(workload.start(&mut scheduler, early), None);
    assert!(workload.start(&mut scheduler, late).is_some());
    workload.apply(commands::uncordon(first)).unwrap();
    assert_eq!(workload.start(&mut scheduler, early), Some(first));
}

#[test]
fn the_baseline_rises_only_when_that_is_asked_for() {
    let mut workload = Workload::of_nodes(0, 1);
    join(&mut workload, report(1, &["avx", "sse2"]), false).unwrap();
    join(&mut workload, report(2, &["sse2"]), true).unwrap();
    let remove = commands::remove(NodeId::from_bytes([2; 16]), false);
    workload.apply(remove).unwrap();
    assert_eq!(promised(&workload), ["sse2"]);
    let raise = ClusterCommand::RaiseBaseline;
    workload.apply(Command::Cluster(raise)).unwrap();
    assert_eq!(promised(&workload), ["avx", "sse2"]);
}

#[test]
fn promises_that_nobody_holds_are_forgotten_when_there_are_many() {
    let mut workload = Workload::of_nodes(0, 1);
    let all: Vec<String> = (0..200).map(|number| format!("f{number:03}")).collect();
    let all: Vec<&str> = all.iter().map(String::as_str).collect();
    join(&mut workload, report(1, &all), false).unwrap();
    for left in (20..200).rev() {
        join(&mut workload, report(2, &all[..left]), true).unwrap_or_else(|refusal| {
            assert!(matches!(refusal, Refusal::LeaseState { .. }), "{refusal}");
        });
    }
    assert_eq!(promised(&workload).len(), 20);
    let max = godwit_proto::cluster::limits::MAX_BASELINES;
    assert!(workload.state.baselines().len() <= max);
}
