//! Delivers a message through another node if this one cannot reach the receiver.

use std::time::Duration;

use godwit_control_plane::problems::{Batch, one_line};
use godwit_proto::api::Notification;
use godwit_proto::cluster::Receiver;
use godwit_proto::id::NodeId;
use godwit_proto::peer::{DataRequest, PeerRequest, PeerResponse, RelayedNotification};

use super::{Accepted, Notifier, SEND_TIMEOUT};
use crate::rpc::peer::{ask, peer_of};
use crate::threads::locked;

/// The most nodes that try in one attempt. The next attempt continues with the following ones.
const MAX_SENDERS: usize = 5;
/// The other node may have to fetch the key first.
const RELAY_TIMEOUT: Duration = SEND_TIMEOUT.saturating_add(Duration::from_secs(5));
const MAX_ERROR_BYTES: usize = 400;

impl Notifier {
    /// Lets one node after another try, beginning with the one that last succeeded. The error names the node.
    pub(super) async fn send_from_any_node(
        &self,
        receiver: &Receiver,
        batch: &Batch,
    ) -> Result<Accepted, String> {
        let message = self.compose(batch);
        let senders = self.senders(receiver);
        let mut reported = None;
        for (index, (node, name)) in senders.iter().enumerate().take(MAX_SENDERS) {
            let sent = match *node == self.me {
                true => self.send(receiver, message.clone()).await,
                false => self.send_through(*node, receiver, &message).await,
            };
            let next = senders[(index + usize::from(sent.is_err())) % senders.len()].0;
            locked(&self.first_senders).insert(receiver.id, next);
            match sent {
                Ok(accepted) => return Ok(accepted),
                Err(error) => {
                    tracing::warn!(receiver = receiver.meta.name, node = name, %error, "cannot send a notification");
                    if reported.is_none() || *node == self.me {
                        reported = Some(format!("node {name}: {error}"));
                    }
                }
            }
        }
        Err(one_line(&reported.unwrap_or_default(), MAX_ERROR_BYTES))
    }

    /// Responds to a member that is not a worker.
    pub(crate) async fn send_for_peer(
        &self,
        request: &RelayedNotification,
    ) -> Result<Accepted, String> {
        let receiver = self
            .log
            .with_state(|state| state.object::<Receiver>(request.receiver).cloned())
            .ok_or("it does not know the receiver")?;
        let mut message: Notification =
            serde_json::from_str(&request.message).map_err(|_| "it cannot read the message")?;
        message.node.clone_from(&self.name);
        self.send(&receiver, message).await
    }

    /// This node and the others that may send, with their names, in the order in which they try.
    fn senders(&self, receiver: &Receiver) -> Vec<(NodeId, String)> {
        let mut senders = vec![(self.me, self.name.clone())];
        self.log.with_state(|state| {
            let others = state.nodes().filter(|node| {
                state.has_level_5()
                    && node.id != self.me
                    && !node.id.is_worker()
                    && state.holds_lease(node.id)
            });
            senders.extend(others.map(|node| (node.id, node.meta.name.clone())));
            locked(&self.first_senders).retain(|id, _| state.object::<Receiver>(*id).is_some());
        });
        let first = locked(&self.first_senders).get(&receiver.id).copied();
        let first = senders.iter().position(|(node, _)| Some(*node) == first);
        senders.rotate_left(first.unwrap_or(0));
        senders
    }

    async fn send_through(
        &self,
        node: NodeId,
        receiver: &Receiver,
        message: &Notification,
    ) -> Result<Accepted, String> {
        let peer = self.log.with_state(|state| peer_of(state, node));
        let peer = peer.map_err(|error| error.message)?;
        let request = DataRequest::Notify(Box::new(RelayedNotification {
            receiver: receiver.id,
            message: serde_json::json!(message).to_string(),
        }));
        let request = PeerRequest::Data(Box::new(request));
        match ask(&self.peers, &peer, &request, RELAY_TIMEOUT).await {
            Ok(PeerResponse::Text(Some(text))) => serde_json::from_str(&text)
                .unwrap_or_else(|_| Err("its response is invalid".into())),
            Ok(PeerResponse::Error(error)) => Err(error.message),
            _ => Err("it did not respond".into()),
        }
    }
}
