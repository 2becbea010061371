//! Requests between nodes about jobs, backups, the content of VMs and the audit log.

use std::sync::Arc;
use std::time::Duration;

use godwit_control_plane::state::State;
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

use super::Jobs;
use crate::rpc::peer::{ask_for_document, peer_of, wrong_answer};
use crate::storage::growth::prepare_growth;
use crate::threads::run_blocking;

/// Longer than a process waits for its guest agent, or a node for an exiting process.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

impl Jobs {
    /// Responds to a member.
    pub(crate) async fn answer(
        self: &Arc<Self>,
        from: NodeId,
        request: DataRequest,
    ) -> Result<Reply, CodedError> {
        let document = match request {
            DataRequest::Secret(target) => json!(self.send_secret(from, target).await),
            DataRequest::Changes {
                guest,
                epoch,
                since,
            } => json!(self.own_changes(guest, epoch, since).await),
            DataRequest::Progress(job) => json!(self.active().get(&job)),
            DataRequest::GuestAgent(guest) => json!(self.guest_agent(guest).await?),
            DataRequest::Revision => json!(self.log.with_state(|state| state.revision().get())),
            DataRequest::PrepareGrowth(volume, size_bytes) => {
                prepare_growth(&self.log, &self.storage, volume, size_bytes).await?;
                json!(null)
            }
            DataRequest::Clone(request) => json!(self.serve_clone(from, *request).await?),
            DataRequest::ReceiverKey(id) => json!(self.notifier.send_key(from, id).await),
            DataRequest::QuorumAlert(id) => json!(self.notifier.own_alerts.has_no_quorum(id)),
            DataRequest::Notify(request) => json!(self.notifier.send_for_peer(&request).await),
            DataRequest::PoolUsage(pool) => json!(self.own_pool_usage(pool).await?),
            DataRequest::DataUsage(volumes) => json!(self.own_data_usage(&volumes).await?),
            DataRequest::Flows(query) => {
                let guests = self.guests.clone();
                json!(run_blocking(move || guests.export_flows(&query)).await??)
            }
            DataRequest::Region(volume, region) => {
                return self
                    .send_region(from, volume, region)
                    .await
                    .map(Reply::Stream);
            }
            DataRequest::Audit(query) => json!(self.audit.answer(&query).await?),
            DataRequest::Export(volume) => {
                let is_witness = |state: &State| state.node(from).is_none_or(Node::is_witness);
                if self.log.with_state(is_witness) {
                    let text = "a witness has no access to volumes";
                    return Err(CodedError::new(ErrorCode::RequestInvalid, text)
                        .with_fix("send the request to a member that is not a witness"));
                }
                return self.export(volume).await.map(Reply::Stream);
            }
        };
        Ok(PeerResponse::Text(Some(document.to_string())).into())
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
        let request = PeerRequest::Data(Box::new(request));
        ask_for_document(&self.peers, &peer, &request, RESPONSE_TIMEOUT).await
    }

    pub(super) async fn guest_agent(&self, guest: GuestId) -> Result<GuestAgent, CodedError> {
        let Some(dir) = self.guests.running_dir(guest) else {
            return Ok(GuestAgent::default());
        };
        let query = run_blocking(move || {
            Client::connect(&dir.join("guest.sock"))?.request(&Request::GuestAgent)
        });
        match query.await?.map_err(|error| error.coded())? {
            Response::Json(text) => serde_json::from_str(&text).map_err(|_| wrong_answer()),
            _ => Err(wrong_answer()),
        }
    }
}
