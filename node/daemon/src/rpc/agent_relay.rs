//! Passes a command for a guest agent to the VM's process on this node.

use godwit_guest::guest_process::client::{Client, ClientError};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::GuestId;
use godwit_proto::process::{AgentReply, Request, Response};

use crate::vms::processes::Guests;

/// Tries each process of the VM, which has two during an upgrade in place.
pub(super) fn send(
    guests: &Guests,
    guest: GuestId,
    command: String,
) -> Result<AgentReply, CodedError> {
    let request = Request::AgentCommand(command);
    for (_, dir) in guests.directories(guest) {
        let Ok(mut client) = Client::connect(&dir.join("guest.sock")) else {
            continue;
        };
        let reply = match client.request(&request) {
            Ok(Response::Json(text)) => serde_json::from_str(&text).unwrap_or(AgentReply::Lost),
            Err(ClientError::Refused(error)) if error.code() == ErrorCode::PeerProtocol => {
                let text =
                    "the VM's process runs an older version, without commands for the guest agent";
                return Err(CodedError::new(ErrorCode::FeatureLevel, text)
                    .with_fix("run `godwit cluster upgrade`"));
            }
            _ => AgentReply::Lost,
        };
        if reply != AgentReply::NotSent {
            return Ok(reply);
        }
    }
    Ok(AgentReply::NotSent)
}
