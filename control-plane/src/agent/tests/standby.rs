//! The nodes of a primary with epoch 2, and of its standby with epoch 3.

use godwit_proto::cluster::{GuestControl, Standby, StandbyChange};
use godwit_proto::id::Timestamp;
use godwit_proto::peer::StandbyFinding;
use godwit_proto::process::{StandbyPhase, StandbyRequest, StandbyStatus};

use super::*;
use crate::agent::primary_finding;
use crate::lease::Grant;
use crate::ownership::standby::switchover_reason;

const STANDBY: Epoch = Epoch::new(3);

fn with_standby(mut vm: DesiredGuest, is_armed: bool) -> DesiredState {
    let (node, primary) = if vm.epoch == STANDBY {
        (NODE, PEER)
    } else {
        (PEER, NODE)
    };
    vm.controls.standby = Some(Box::new(Standby {
        node,
        epoch: STANDBY,
        primary,
        primary_epoch: Epoch::new(2),
        token: Some("token".into()),
        is_armed,
        timeout_ms: 200,
        since: Timestamp::from_millis(0),
        switchover: Default::default(),
    }));
    state(5, vec![vm])
}

fn process(epoch: u64, doing: Doing, phase: StandbyPhase) -> [Found; 1] {
    [Found {
        standby: Some(StandbyStatus {
            epoch: STANDBY,
            phase,
        }),
        ..found(epoch, doing)
    }]
}

fn change(actions: &[Action]) -> Option<StandbyChange> {
    actions.iter().find_map(|action| match action {
        Action::Propose(Command::Guest(GuestCommand::Control { control, .. })) => {
            match &**control {
                GuestControl::Standby(command) => Some(command.change.clone()),
                _ => None,
            }
        }
        _ => None,
    })
}

#[test]
fn output_is_released_only_on_a_desired_state_from_after_the_assignment() {
    let mut agent = fresh();
    let found = process(2, Doing::Running, StandbyPhase::Protected);
    let mut vm = guest(2, Role::Owner);
    vm.observed = ObservedState::Running;
    assert_eq!(decide(&mut agent, &state(4, vec![vm.clone()]), &found), []);
    vm.aborted = Some(STANDBY);
    let armed = with_standby(vm.clone(), true);
    assert_eq!(decide(&mut agent, &armed, &found), []);
    vm.role = Role::Source(moving(Window::Closed, Some("token")));
    let release = Action::Standby {
        guest: GUEST,
        epoch: vm.epoch,
        request: Box::new(StandbyRequest::Release(STANDBY)),
    };
    assert_eq!(decide(&mut agent, &state(6, vec![vm]), &found), [release]);
}

#[test]
fn a_crashed_primary_is_reported_after_its_standby_had_time_to_take_over() {
    let mut agent = fresh();
    let found = [found(2, Doing::Ended(End::Failed(error())))];
    let armed = with_standby(guest(2, Role::Owner), true);
    assert_eq!(decide(&mut agent, &armed, &found), []);
    let end = Duration::from_millis(3_200);
    assert_eq!(agent.next_wake(), Some(end));
    assert_eq!(
        reported(&agent.decide(end, &found)),
        Some(ObservedState::Failed(error()))
    );
    assert!(agent.next_wake() > Some(end));
}

#[test]
fn a_takeover_is_repeated_quickly_and_given_up_unless_the_standby_is_armed() {
    for is_armed in [false, true] {
        let mut agent = fresh();
        let found = process(3, Doing::Starting, StandbyPhase::WantsTakeover(7));
        let desired = with_standby(guest(3, Role::Standby), is_armed);
        let first = decide(&mut agent, &desired, &found);
        assert!(matches!(first[..], [Action::Arbitrate(GUEST, _)]));
        agent.record_finding(s(1), (GUEST, STANDBY), StandbyFinding::StandbyBetter);
        let second = again(&mut agent, &found);
        assert_eq!(change(&second), Some(StandbyChange::TakeOver(7)));
        assert_eq!(again(&mut agent, &found), []);
        assert_eq!(agent.decide(Duration::from_millis(1_050), &found), second);
        agent.record_finding(s(4), (GUEST, STANDBY), StandbyFinding::StandbyBetter);
        let last = change(&agent.decide(s(4), &found)).unwrap();
        assert_eq!(matches!(last, StandbyChange::Drop(Some(_))), !is_armed);
    }
}

#[test]
fn a_primary_delays_its_drop_for_a_standby_that_should_take_over() {
    use StandbyFinding::{Equal, PrimaryContinues, PrimaryGone, StandbyBetter};

    let silence = CodedError::new(ErrorCode::LinkLost, "silent");
    for (error, links, waits, finding) in [
        (silence.clone(), Equal, false, PrimaryContinues),
        (silence, StandbyBetter, true, PrimaryContinues),
        (switchover_reason(), Equal, true, PrimaryGone),
    ] {
        let mut agent = fresh();
        let found = process(2, Doing::Running, StandbyPhase::Ended(Some(error.clone())));
        assert_eq!(primary_finding(&found, GUEST, Epoch::new(2)), Some(finding));
        let desired = with_standby(guest(2, Role::Owner), true);
        assert_eq!(change(&decide(&mut agent, &desired, &found)), None);
        agent.record_finding(s(1), (GUEST, STANDBY), links);
        assert_eq!(change(&again(&mut agent, &found)).is_none(), waits);
        let late = change(&agent.decide(s(4), &found));
        assert_eq!(late, Some(StandbyChange::Drop(Some(error))));
    }
}

#[test]
fn a_committed_takeover_waits_for_a_lease() {
    let mut agent = fresh();
    let found = process(3, Doing::Starting, StandbyPhase::WantsTakeover(7));
    agent.learn(&owning(6, 3)).unwrap();
    let mut takes_over = |renewed_at, now| {
        let grant = Grant {
            incarnation: Incarnation::new(1),
            valid_for: s(10),
        };
        agent.lease.renewed(s(renewed_at), grant);
        let is_request = |action: &Action| matches!(action, Action::Standby { .. });
        agent.decide(s(now), &found).iter().any(is_request)
    };
    assert!(!takes_over(0, 9), "it would expire during the rewind");
    assert!(!takes_over(0, 30));
    assert!(takes_over(30, 30));
}
