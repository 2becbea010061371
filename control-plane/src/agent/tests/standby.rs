//! The nodes of a primary with epoch 2, and of its standby with epoch 3.

use godwit_proto::cluster::{GuestControl, Standby, StandbyChange};
use godwit_proto::id::Timestamp;
use godwit_proto::process::{StandbyPhase, StandbyRequest, StandbyStatus};

use super::*;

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
    match actions {
        [Action::Propose(Command::Guest(GuestCommand::Control { control, .. }))] => {
            match &**control {
                GuestControl::Standby(command) => Some(command.change.clone()),
                _ => None,
            }
        }
        _ => None,
    }
}

#[test]
fn output_is_released_only_on_a_desired_state_from_after_the_assignment() {
    let mut agent = agent(&Ledger::default());
    let found = process(2, Doing::Running, StandbyPhase::Protected);
    let mut vm = guest(2, Role::Owner);
    vm.observed = ObservedState::Running;
    assert_eq!(decide(&mut agent, &state(4, vec![vm.clone()]), &found), []);
    vm.aborted = Some(STANDBY);
    assert_eq!(
        decide(&mut agent, &with_standby(vm.clone(), true), &found),
        []
    );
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
    let mut agent = agent(&Ledger::default());
    let found = [found(2, Doing::Ended(End::Failed(error())))];
    assert_eq!(
        decide(
            &mut agent,
            &with_standby(guest(2, Role::Owner), true),
            &found
        ),
        []
    );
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
        let mut agent = agent(&Ledger::default());
        let found = process(3, Doing::Starting, StandbyPhase::WantsTakeover(7));
        let first = decide(
            &mut agent,
            &with_standby(guest(3, Role::Standby), is_armed),
            &found,
        );
        assert_eq!(change(&first), Some(StandbyChange::TakeOver(7)));
        assert_eq!(again(&mut agent, &found), []);
        assert_eq!(agent.decide(Duration::from_millis(1_050), &found), first);
        let last = change(&agent.decide(s(4), &found)).unwrap();
        assert_eq!(matches!(last, StandbyChange::Drop(Some(_))), !is_armed);
        assert_eq!(agent.next_wake(), Some(s(5)));
    }
}
