//! Requests between nodes about jobs, backups, the content of VMs and the audit log.

use std::sync::Arc;
use std::time::Duration;

use godwit_guest::guest_process::client::Client;
use godwit_peers::peers::Reply;
use godwit_proto::api::GuestAgent;
use godwit_proto::cluster::Node;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{GuestId, NodeId};
use godwit_proto::peer::{DataRequest, PeerRequest, PeerResponse};
use godwit_proto::process::{Request, Response};
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio::task::spawn_blocking;

use super::{Jobs, other_error};
use crate::rpc::peer::{ask, peer_of, wrong_answer};
use crate::storage::growth::prepare_growth;

/// Longer than a process waits for its guest agent, or a node for an exiting process.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

impl Jobs {
    /// Responds to a member.
    pub(crate) async fn answer(self: &Arc<Self>, from: NodeId, request: DataRequest) -> Reply {
        let document = match request {
            DataRequest::Secret(target) => Ok(json!(self.send_secret(from, target).await)),
            DataRequest::Changes {
                guest,
                epoch,
                since,
            } => Ok(json!(self.own_changes(guest, epoch, since).await)),
            DataRequest::Progress(job) => Ok(json!(self.active().get(&job))),
            DataRequest::GuestAgent(guest) => {
                self.guest_agent(guest).await.map(|agent| json!(agent))
            }
            DataRequest::Revision => Ok(json!(self.log.with_state(|state| state.revision().get()))),
            DataRequest::PrepareGrowth(volume, size_bytes) => {
                let prepared = prepare_growth(&self.log, &self.storage, volume, size_bytes).await;
                prepared.map(|()| json!(null))
            }
            DataRequest::Clone(request) => self
                .serve_clone(from, *request)
                .await
                .map(|next| json!(next)),
            DataRequest::ReceiverKey(id) => Ok(json!(self.notifier.send_key(from, id).await)),
            DataRequest::QuorumAlert(id) => Ok(json!(self.notifier.own_alerts.has_no_quorum(id))),
            DataRequest::Notify(request) => Ok(json!(self.notifier.send_for_peer(&request).await)),
            DataRequest::Audit(query) => {
                let records = self.audit.answer(&query).await;
                records.map(|records| json!(records))
            }
            DataRequest::Export(_)
                if self
                    .log
                    .with_state(|state| state.node(from).is_none_or(Node::is_witness)) =>
            {
                Err(CodedError::new(
                    ErrorCode::RequestInvalid,
                    "a witness has no access to volumes",
                )
                .with_fix("send the request to a member that is not a witness"))
            }
            DataRequest::Export(volume) => match self.export(volume).await {
                Ok(stream) => return Reply::Stream(stream),
                Err(error) => Err(error),
            },
        };
        document
            .map_or_else(PeerResponse::Error, |document| {
                PeerResponse::Text(Some(document.to_string()))
            })
            .into()
    }

    /// Sends a request to another node, unless that is known to be down.
    pub(super) async fn ask<T: DeserializeOwned>(
        &self,
        node: NodeId,
        request: DataRequest,
    ) -> Result<T, CodedError> {
        let peer = self.log.with_state(|state| match state.holds_lease(node) {
            true => peer_of(state, node),
            false => Err(CodedError::new(ErrorCode::NodeNotReady, "the node is down")),
        })?;
        match ask(
            &self.peers,
            &peer,
            &PeerRequest::Data(Box::new(request)),
            RESPONSE_TIMEOUT,
        )
        .await?
        {
            PeerResponse::Text(Some(text)) => {
                serde_json::from_str(&text).map_err(|_| wrong_answer())
            }
            _ => Err(wrong_answer()),
        }
    }

    pub(super) async fn guest_agent(&self, guest: GuestId) -> Result<GuestAgent, CodedError> {
        let Some(dir) = self.guests.running_dir(guest) else {
            return Ok(GuestAgent::default());
        };
        let query = spawn_blocking(move || {
            Client::connect(&dir.join("guest.sock"))?.request(&Request::GuestAgent)
        });
        match query
            .await
            .map_err(other_error)?
            .map_err(|error| error.coded())?
        {
            Response::Json(text) => serde_json::from_str(&text).map_err(|_| wrong_answer()),
            _ => Err(wrong_answer()),
        }
    }
}
