//! Sends a command to a VM's guest agent, in whichever process runs the VM (GA-02).

use std::time::Duration;

use godwit_proto::cluster::Owner;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::GuestId;
use godwit_proto::peer::PeerRequest;
use godwit_proto::process::AgentReply;

use super::{VmRequests, not_running};
use crate::rpc::peer::{parse_document, peer_of};

/// Longer than a process waits for its agent and its standby.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(40);

impl VmRequests {
    /// The log learns of a handover late, so both ends of a migration are asked.
    pub(crate) async fn agent_command(
        &self,
        guest: GuestId,
        command: String,
    ) -> Result<AgentReply, CodedError> {
        let nodes = self.replica.with_state(|state| {
            let nodes = match state.guest(guest).map(|guest| guest.ownership.owner) {
                None | Some(Owner::Nobody) => return Err(not_running()),
                Some(Owner::Node { node, .. }) => vec![node],
                Some(Owner::Moving(ends)) => vec![ends.source, ends.target],
            };
            let nodes = nodes
                .into_iter()
                .filter(|node| *node == self.me || state.holds_lease(*node));
            nodes
                .map(|node| peer_of(state, node))
                .collect::<Result<Vec<_>, _>>()
        })?;
        if nodes.is_empty() {
            return Err(
                CodedError::new(ErrorCode::NodeNotReady, "the VM's node is down")
                    .with_fix("wait for the node, or for the VM's failover"),
            );
        }
        for node in &nodes {
            let request = PeerRequest::AgentCommand(Box::new((guest, command.clone())));
            match self
                .call(node, request, COMMAND_TIMEOUT)
                .await
                .and_then(parse_document)
            {
                Ok(AgentReply::NotSent) => {}
                Ok(reply) => return Ok(reply),
                Err(error)
                    if matches!(error.code(), ErrorCode::FeatureLevel | ErrorCode::Denied) =>
                {
                    return Err(error);
                }
                Err(error) => {
                    tracing::info!(%error, %guest, "lost the response of a guest agent");
                    return Ok(AgentReply::Lost);
                }
            }
        }
        Ok(AgentReply::NotSent)
    }
}
