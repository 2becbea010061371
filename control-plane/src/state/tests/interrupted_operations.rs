//! Standby seedings and CA replacements across changes of the leader and losses of nodes.

use godwit_proto::cluster::CertificateCommand::{
    self, AddCa, FinishCa, ReplaceCa, Report, SwitchCa,
};
use godwit_proto::cluster::{
    CertificateReport, ClusterCommand, Command, ObjectRef, OperationRecord, OperationType,
    StandbyChange,
};
use godwit_proto::codes::ErrorCode;
use godwit_proto::id::OperationId;

use super::replicated::{Cluster, VM, node};
use super::restored;

/// Elects a leader that has only a snapshot of the state.
fn elect(cluster: &mut Cluster, number: u8) {
    cluster.workload.state = restored(cluster.state());
    let lead = ClusterCommand::Lead { node: node(number) };
    cluster.apply(Command::Cluster(lead)).unwrap();
}

fn record(cluster: &Cluster, id: OperationId) -> &OperationRecord {
    cluster.state().object(id).unwrap()
}

/// `None` once the operation has ended.
fn phase(cluster: &Cluster, id: OperationId) -> Option<&'static str> {
    let progress = cluster.state().progress(record(cluster, id));
    progress.map(|progress| progress.phase)
}

/// `None` while the operation is in progress.
fn outcome(cluster: &Cluster, id: OperationId) -> Option<Result<(), ErrorCode>> {
    let found = record(cluster, id);
    let error = found.error.as_ref().map(|error| error.code());
    found.ended.map(|_| error.map_or(Ok(()), Err))
}

fn certify(cluster: &mut Cluster, command: CertificateCommand) {
    cluster.apply(Command::Certificate(command)).unwrap();
}

/// Nodes 1 and 2 report a change of their certificates.
fn report(cluster: &mut Cluster, change: fn(&mut CertificateReport)) {
    for id in [node(1), node(2)] {
        let certificate = cluster.state().node(id).unwrap().current_certificate();
        let mut changed = certificate.report;
        change(&mut changed);
        certify(cluster, Report(id, changed));
    }
}

#[test]
fn a_seeding_outlasts_its_leader_and_succeeds_only_if_both_nodes_stay() {
    let mut cluster = Cluster::running(3);
    cluster.want_standby();
    cluster.standby(2, StandbyChange::Assign).unwrap();
    let (vm, kind) = (ObjectRef::Guest(VM), OperationType::StandbySeeding);
    let id = cluster.state().open_record(vm, kind).unwrap().id;
    elect(&mut cluster, 2);
    assert_eq!(phase(&cluster, id), Some("preparing"));
    let ready = StandbyChange::Ready("token".into());
    cluster.standby(2, ready).unwrap();
    elect(&mut cluster, 3);
    assert_eq!(phase(&cluster, id), Some("copying-memory"));

    for (lost, code) in [(1, ErrorCode::Cancelled), (2, ErrorCode::NodeNotReady)] {
        let mut cluster = cluster.clone();
        cluster.lapse(lost).unwrap();
        assert_eq!(outcome(&cluster, id), Some(Err(code)), "node {lost}");
    }
    cluster.standby(1, StandbyChange::Arm).unwrap();
    // Losing the standby later does not change the outcome.
    cluster.lapse(2).unwrap();
    assert_eq!(outcome(&cluster, id), Some(Ok(())));
}

#[test]
fn a_ca_replacement_outlasts_its_leader_and_waits_for_a_lost_node_until_it_is_removed() {
    let mut cluster = Cluster::new(3);
    certify(&mut cluster, ReplaceCa);
    let (settings, kind) = (ObjectRef::Settings, OperationType::CaReplacement);
    let id = cluster.state().open_record(settings, kind).unwrap().id;
    certify(&mut cluster, AddCa(1, vec![1]));
    report(&mut cluster, |one| one.prepared = 1);
    cluster.lapse(3).unwrap();
    elect(&mut cluster, 2);
    let progress = cluster.state().progress(record(&cluster, id)).unwrap();
    assert_eq!(progress.phase, "distributing");
    assert_eq!(progress.waits_for, ["node n3 does not use the new CA yet"]);

    cluster.remove(3, true).unwrap();
    certify(&mut cluster, SwitchCa(1));
    elect(&mut cluster, 1);
    assert_eq!(phase(&cluster, id), Some("renewing"));
    report(&mut cluster, |one| {
        (one.generation, one.issuer) = (1, Some(1));
    });
    assert_eq!(phase(&cluster, id), Some("ready"));
    certify(&mut cluster, FinishCa);
    assert_eq!(outcome(&cluster, id), Some(Ok(())));
}
