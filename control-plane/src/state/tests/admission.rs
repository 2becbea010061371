//! Tests machines that were admitted but have not joined.

use godwit_proto::cluster::{
    AdmittedMachine, Applied, ClusterCommand, Command, FeatureLevel, NodeCommand, StateHeader,
    limits,
};
use godwit_proto::codes::ErrorCode;
use godwit_proto::id::{NodeId, Timestamp};
use godwit_proto::record::{Kind, RawRecord, RecordReader};

use super::{commands, restored};
use crate::invariants;
use crate::state::{Refusal, State, TIME_TO_JOIN};
use crate::workload::Workload;

const DAY: u64 = TIME_TO_JOIN.as_millis() as u64;

fn workload(nodes: u32) -> Workload {
    Workload::of_guests(nodes, 9, 3)
}

fn machine(id: NodeId) -> AdmittedMachine {
    AdmittedMachine {
        id,
        name: "new".into(),
        since: Timestamp::from_millis(0),
    }
}

fn apply(state: &mut State, now: u64, command: Command) -> Result<Applied, Refusal> {
    state.try_apply(&commands::entry(Timestamp::from_millis(now), command))
}

fn admit(state: &mut State, now: u64, id: NodeId) {
    let by = state.nodes().next().unwrap().id;
    let admit = state.admission(by, machine(id)).unwrap();
    apply(state, now, admit).unwrap();
}

fn remove(node: NodeId) -> Command {
    commands::remove(node, false)
}

#[test]
fn a_machine_that_was_admitted_is_known_until_it_joins() {
    let mut workload = workload(2);
    let report = workload.node(7);
    let now = workload.state.now().as_millis() + 5;
    let members: Vec<_> = workload.state.nodes().cloned().collect();
    admit(&mut workload.state, now, report.id);
    // The member that admits the machine stays the same, except for its revision.
    for (before, after) in members.iter().zip(workload.state.nodes()) {
        assert_eq!((&before.cpu, &before.pools), (&after.cpu, &after.pools));
        assert_eq!(before.meta.labels, after.meta.labels);
    }
    let mut state = restored(&workload.state);
    let known = state.admitted_machine(report.id).unwrap();
    assert_eq!((known.name.as_str(), known.since.as_millis()), ("new", now));
    assert!(state.node(report.id).is_none());
    let id = report.id;
    let join = commands::join(report, true);
    apply(&mut state, now, join).unwrap();
    assert!(state.node(id).is_some());
    assert_eq!(state.admitted().len(), 0);
    assert_eq!(state.overdue(Timestamp::from_millis(now + 2 * DAY)), []);
}

#[test]
fn a_machine_that_is_removed_before_it_joins_never_does() {
    // Also in a cluster with a single member.
    for nodes in [1, 3] {
        let mut workload = workload(nodes);
        let report = workload.node(7);
        let state = &mut workload.state;
        let baseline = state.settings().baseline;
        assert_eq!(state.stand_in(report.id), None);
        admit(state, 1, report.id);
        let stand_in = state.stand_in(report.id).unwrap();
        apply(state, 2, stand_in).unwrap();
        assert_eq!(state.admitted().len(), 0);
        // If the leader were lost here, its successor would continue.
        assert_eq!(state.overdue(state.now()), [report.id]);
        apply(state, 3, remove(report.id)).unwrap();
        assert_eq!(state.overdue(state.now()), []);
        assert!(state.former_node(report.id).is_some());
        assert_eq!(state.nodes().len(), nodes as usize);
        assert_eq!(state.settings().baseline, baseline);
        assert_eq!(invariants::check(state), []);

        admit(state, 4, report.id);
        assert_eq!(state.admitted().len(), 0, "it was removed");
        let join = commands::join(report, true);
        let refused = apply(state, 5, join).unwrap_err();
        assert_eq!(refused, Refusal::NeverJoined);
        assert_eq!(refused.code(), ErrorCode::NotMember);
        assert!(refused.fix().unwrap().contains("join it as"));
    }
}

#[test]
fn from_level_3_an_admission_is_revoked_without_a_stand_in() {
    let mut workload = workload(2);
    let [revoked, joining] = [7, 8].map(|number| workload.node(number));
    let state = &mut workload.state;
    admit(state, 1, revoked.id);
    admit(state, 1, joining.id);
    assert_eq!(state.removal(revoked.id, false), remove(revoked.id));
    let raise = commands::raise_level(state, FeatureLevel::COMMITTED);
    apply(state, 2, raise).unwrap();
    let [revoke, too_late] = [revoked.id, joining.id].map(|id| state.removal(id, false));
    let join = |report| commands::join(report, true);

    apply(state, 3, revoke.clone()).unwrap();
    assert_eq!((state.nodes().len(), state.admitted().len()), (2, 1));
    let state = &mut restored(state);
    assert_eq!(apply(state, 4, join(revoked)), Err(Refusal::NeverJoined));
    assert_eq!(
        apply(state, 4, revoke).unwrap_err().code(),
        ErrorCode::NotFound
    );

    // A host that joins first is a member, and the API decides again.
    let id = joining.id;
    apply(state, 5, join(joining)).unwrap();
    assert_eq!(
        apply(state, 6, too_late).unwrap_err().code(),
        ErrorCode::Conflict
    );
    assert_eq!(state.removal(id, false), remove(id));
    assert_eq!(invariants::check(state), []);
}

#[test]
fn a_machine_has_a_day_to_join() {
    let mut state = workload(2).state;
    let [early, late] = [8, 9].map(|number| NodeId::from_bytes([number; 16]));
    let now = state.now().as_millis();
    admit(&mut state, now, early);
    admit(&mut state, now + 10, late);
    let overdue = |after: u64| state.overdue(Timestamp::from_millis(now + after));
    assert_eq!(overdue(DAY - 1), []);
    assert_eq!(overdue(DAY), [early]);
    assert_eq!(overdue(DAY + 10), [early, late]);
}

#[test]
fn no_more_machines_are_noted_than_there_may_be() {
    let mut state = workload(2).state;
    let id = |number: usize| {
        let mut bytes = [9; 16];
        bytes[..8].copy_from_slice(&number.to_be_bytes());
        NodeId::from_bytes(bytes)
    };
    for number in 0..limits::MAX_ADMITTED + 3 {
        admit(&mut state, 1, id(number));
    }
    assert_eq!(state.admitted().len(), limits::MAX_ADMITTED);
    assert!(state.admitted_machine(id(0)).is_some());
    assert!(state.admitted_machine(id(limits::MAX_ADMITTED)).is_none());
    assert_eq!(restored(&state).admitted().len(), limits::MAX_ADMITTED);
}

/// The command as an older version sees it: that version skips the optional record of the admitted
/// machine.
fn as_before(command: Command) -> Command {
    match command {
        Command::Cluster(ClusterCommand::Admit { by: report, .. }) => {
            Command::Node(NodeCommand::Join {
                report,
                lower_baseline: false,
            })
        }
        command => command,
    }
}

#[test]
fn members_of_an_older_build_come_to_the_same_state_but_for_the_notes() {
    let mut workload = workload(3);
    let report = workload.node(7);
    let (mut new, mut old) = (workload.state.clone(), workload.state);
    let by = new.nodes().next().unwrap().id;
    let admit = new.admission(by, machine(report.id)).unwrap();
    let both = |new: &mut State, old: &mut State, command: Command| {
        let done = apply(new, 1, command.clone());
        assert_eq!(done, apply(old, 1, as_before(command)));
    };
    both(&mut new, &mut old, admit);

    // In the snapshot, the records of admitted machines are not counted and may be skipped.
    let mut mandatory = 0;
    let mut objects = 0;
    for chunk in new.snapshot().unwrap() {
        let mut reader = RecordReader::new(&chunk).unwrap();
        if let Some(header) = reader.optional::<StateHeader>().unwrap() {
            objects = header.objects;
        }
        let records = reader.remaining();
        let (must, may): (Vec<&RawRecord<'_>>, Vec<_>) =
            records.iter().partition(|record| record.mandatory);
        mandatory += must.len() as u64;
        assert!(
            may.iter()
                .all(|record| record.kind == Kind::AdmittedMachine)
        );
    }
    assert_eq!(mandatory, objects);

    let stand_in = new.stand_in(report.id).unwrap();
    both(&mut new, &mut old, stand_in);
    both(&mut new, &mut old, remove(report.id));
    let join = commands::join(report, true);
    both(&mut new, &mut old, join);
    assert!(new.snapshot().unwrap() == old.snapshot().unwrap());
}
