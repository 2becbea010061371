//! What the API checks and reports about a VM's standby.

use godwit_control_plane::state::State;
use godwit_proto::api::{Failover, StandbyCondition};
use godwit_proto::cluster::Guest;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::GuestId;

use crate::find;
use crate::service::Api;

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

/// Warns about the connections that a takeover cannot keep.
pub(crate) fn lost_connections(state: &State, guest: &Guest) -> Option<String> {
    let nics = guest.template.networks.iter();
    let mut networks = nics.filter_map(|nic| state.network(nic.network));
    let has_nat = networks.any(|network| network.bridge == godwit_network::BRIDGE);
    (has_nat && guest.wants_standby() && guest.details.address.is_none()).then(|| {
        format!(
            "a takeover keeps the connections of VM {} to other VMs, but not those that use its node's address \
             (outbound NAT, published ports, `vm ssh` and `vm forward`); for external clients, give it a LAN address with --address, or use a bridged network",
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
