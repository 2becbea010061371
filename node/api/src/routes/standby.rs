//! Turns a VM's standby on or off. The log stores that with its tuning, so it takes a separate command.

use godwit_control_plane::state::State;
use godwit_proto::api::{Failover, SetPolicy, StandbyCondition};
use godwit_proto::cluster::{Command, Guest, GuestCommand, GuestTuning};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{GuestId, Revision};

use crate::find;
use crate::idempotency::ChangeRequest;
use crate::service::{Api, Decision};

/// The numbers of the commands of a request that changes the policy.
pub(super) const SET_POLICY: u8 = 0;
const SET_STANDBY: u8 = 1;

const OUTPUT_BLOCKED: &str =
    "the VM has lost its standby, and its output is held until its node reaches a quorum";

/// Rejects a standby without failover.
pub(super) fn check(standby: bool, failover: Failover) -> Result<(), CodedError> {
    if standby && failover == Failover::Never {
        let error = CodedError::new(ErrorCode::RequestInvalid, "a standby requires failover");
        return Err(error.with_fix("also set failover to restart"));
    }
    Ok(())
}

/// Returns the previous state of the VM if this has changed it.
///
/// This precedes the rest of the request, so that a VM that cannot have a standby keeps its policy.
pub(super) async fn set(
    api: &Api,
    asked: &ChangeRequest,
    name: &str,
    request: &SetPolicy,
) -> Result<Option<Box<Guest>>, CodedError> {
    if request.standby.is_none() && request.failover.is_none() {
        return Ok(None);
    }
    api.refresh(false).await?;
    if api.look(|state| asked.done(SET_POLICY, state))?.is_some() {
        return Ok(None);
    }
    let before = Box::new(api.look(|state| find::guest(state, name).cloned())?);
    let failover = request.failover.unwrap_or(before.failover.into());
    check(request.standby == Some(true), failover)?;
    // Without failover the stored setting has no effect. It is reset here when failover is turned on again.
    let wants_standby = request.standby.unwrap_or(before.wants_standby());
    if failover == Failover::Never || wants_standby == before.tuning.wants_standby {
        return Ok(None);
    }
    let read = request.revision.map(Revision::new);
    api.commit(asked, SET_STANDBY, |state| {
        let guest = find::guest(state, name)?;
        let command = GuestCommand::Tune {
            guest: guest.id,
            tuning: Box::new(GuestTuning {
                wants_standby,
                ..guest.tuning
            }),
            expected: read.or(Some(guest.meta.revision)),
        };
        Ok(Decision {
            command: Command::Guest(command),
            again: read.is_none(),
        })
    })
    .await?;
    Ok(Some(before))
}

/// Warns about the connections that a takeover cannot keep.
pub(super) fn lost_connections(state: &State, guest: &Guest) -> Option<String> {
    let nics = guest.template.networks.iter();
    let mut networks = nics.filter_map(|nic| state.network(nic.network));
    let has_nat = networks.any(|network| network.bridge == godwit_network::BRIDGE);
    (has_nat && guest.wants_standby()).then(|| {
        format!(
            "a takeover keeps the connections of VM {} to other VMs, but not those that use its node's address \
             (outbound NAT, published ports, `vm ssh` and `vm forward`); use a bridged network for external clients",
            guest.meta.name
        )
    })
}

/// Corrects the state of a standby whose loss the log cannot record.
pub(super) fn show_blocked_output(api: &Api, guest: GuestId, vm: &mut godwit_proto::api::Guest) {
    if let Some(shown) = &mut vm.standby
        && api.cluster.is_output_blocked(guest)
    {
        (shown.state, shown.node, shown.since) = (StandbyCondition::Unprotected, None, None);
        shown.reason = Some(format!(
            "{OUTPUT_BLOCKED}; bring a majority of the voters back online"
        ));
        if let Some(protection) = &mut vm.protection {
            let reason = "its node has lost the standby and the quorum";
            *protection = godwit_proto::api::Assessment::warning("no", reason).into();
        }
    }
}

/// Adds what the lack of a quorum does to the VM `name`.
pub(super) fn explain_no_quorum(api: &Api, name: &str, error: CodedError) -> CodedError {
    let is_blocked = error.code() == ErrorCode::NoQuorum
        && api
            .look(|state| find::guest(state, name).map(|guest| guest.id))
            .is_ok_and(|id| api.cluster.is_output_blocked(id));
    match is_blocked {
        true => error.causing(OUTPUT_BLOCKED),
        false => error,
    }
}
