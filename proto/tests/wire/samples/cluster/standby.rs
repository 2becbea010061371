//! Samples of standbys.

use godwit_proto::cluster::{
    GuestCommand, GuestControl, Role, Standby, StandbyChange, StandbyCommand, StandbyLoss,
};
use godwit_proto::codes::{CodedError, ErrorCode};

use super::*;

pub(super) fn records() -> Vec<Sample> {
    let (mut vm, epoch) = (guest(Owner::Nobody), Epoch::new(9));
    let error = Some(CodedError::new(ErrorCode::Other, "silent"));
    vm.tuning.wants_standby = true;
    let state = &mut vm.controls.standby;
    (state.takeovers, state.failed_takeovers) = (2, 1);
    state.resuming = Some(Epoch::new(8));
    state.current = Some(Box::new(Standby {
        node: NODE,
        epoch,
        primary: NodeId::from_bytes([9; 16]),
        primary_epoch: Epoch::new(8),
        token: Some("token".into()),
        is_armed: true,
        timeout_ms: 200,
        since: vm.observed.at,
        switchover: Default::default(),
    }));
    state.last_loss = Some(Box::new(StandbyLoss {
        node: NODE,
        at: vm.observed.at,
        error: error.clone(),
        streak: 3,
    }));
    let mut answer = added::heartbeat_answer();
    let desired = &mut answer.desired.as_mut().unwrap().guests[0];
    (desired.role, desired.controls.standby) = (Role::Standby, state.current.clone());
    let command = |change| GuestCommand::Control {
        guest: GUEST,
        control: Box::new(GuestControl::Standby(Box::new(StandbyCommand {
            epoch,
            node: NODE,
            change,
        }))),
        expected: None,
    };
    vec![
        record("guest-with-standby", vm),
        record("heartbeat-answer-with-standby", answer),
        record(
            "guest-command-standby-ready",
            command(StandbyChange::Ready("token".into())),
        ),
        record(
            "guest-command-standby-drop",
            command(StandbyChange::Drop(error)),
        ),
        record(
            "guest-command-standby-take-over",
            command(StandbyChange::TakeOver(7)),
        ),
    ]
}
