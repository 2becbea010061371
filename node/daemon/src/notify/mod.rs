//! Sends notifications (`docs/spec/notifications.md`). The decisions are in the control plane.
//!
//! The leader sends the problems of the cluster, and commits what it has sent. A node without a quorum can commit nothing,
//! so it sends that problem itself and remembers it in a file. Either can deliver through another node.

mod dispatch;
mod endpoint;
mod findings;
mod keys;
mod own_alerts;
mod relay;
mod smtp;
#[cfg(test)]
mod tests;
mod webhook;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use godwit_api::{BoxFuture, Certificate, Notifications};
use godwit_control_plane::problems::{Batch, notification};
use godwit_peers::peers::Peers;
use godwit_proto::api::{CreateReceiver, Notification};
use godwit_proto::cluster::{Command, HostFinding, Receiver, SealedEndpoint};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{NodeId, ReceiverId, Timestamp};
use godwit_proto::peer::{DataRequest, PeerRequest};
use godwit_storage::Storage;
use serde::de::DeserializeOwned;
use tokio::sync::oneshot;
use tokio::task::{JoinSet, block_in_place};
use tokio::time::timeout;

use crate::config::DataDir;
use crate::consensus::cluster_log::ClusterLog;
use crate::host::clock::now_millis;
use crate::rpc::api_backend::ApiBackend;
use crate::rpc::peer::{ask_for_document, peer_of};
use crate::threads::locked;
use endpoint::{Accepted, Endpoint};
use own_alerts::OwnAlerts;

const PEER_TIMEOUT: Duration = Duration::from_secs(2);
/// Less than the API's limit for a request, which a test must meet.
const SEND_TIMEOUT: Duration = Duration::from_secs(25);
const NO_RESPONSE: &str = "the server did not respond in time";
/// A server that responds byte by byte can hold a thread beyond the timeout.
const MAX_THREADS_PER_RECEIVER: usize = 4;

pub(crate) struct Notifier {
    me: NodeId,
    name: String,
    log: Arc<ClusterLog>,
    peers: Peers,
    storage: Arc<Storage>,
    pub(crate) own_alerts: OwnAlerts,
    /// The keys of the receivers, by their digests.
    keys: Mutex<BTreeMap<[u8; 32], String>>,
    /// When the certificates of clients expire.
    clients: Mutex<BTreeMap<String, Timestamp>>,
    /// The node that tries first to deliver to each receiver, if not this one.
    first_senders: Mutex<BTreeMap<ReceiverId, NodeId>>,
    threads: Mutex<Vec<(ReceiverId, std::thread::JoinHandle<()>)>>,
}

impl Notifier {
    pub(crate) fn new(
        me: NodeId,
        name: &str,
        log: Arc<ClusterLog>,
        peers: Peers,
        storage: Arc<Storage>,
    ) -> Arc<Self> {
        Arc::new(Self {
            me,
            name: name.into(),
            log,
            peers,
            own_alerts: OwnAlerts::load(DataDir::untouched(storage.data_dir()).alerts(), me, name),
            storage,
            keys: Mutex::default(),
            clients: Mutex::default(),
            first_senders: Mutex::default(),
            threads: Mutex::default(),
        })
    }

    fn compose(&self, batch: &Batch) -> Notification {
        self.log
            .with_state(|state| notification(state, &self.name, now_millis(), batch))
    }

    async fn endpoint(&self, receiver: &Receiver) -> Result<Endpoint, String> {
        let key = self.key(receiver).await?;
        Endpoint::new(keys::unseal(&receiver.endpoint, &key)?)
    }

    /// Sends one message from this node. The error has no secrets.
    async fn send(&self, receiver: &Receiver, message: Notification) -> Result<Accepted, String> {
        let endpoint = self.endpoint(receiver).await?;
        let (done, result) = oneshot::channel();
        {
            let mut threads = locked(&self.threads);
            threads.retain(|(_, thread)| !thread.is_finished());
            if threads.iter().filter(|(id, _)| *id == receiver.id).count()
                >= MAX_THREADS_PER_RECEIVER
            {
                return Err("the server has not finished responding to earlier messages".into());
            }
            // Not a thread of the runtime, which would delay the daemon's exit.
            let send = move || drop(done.send(endpoint.send(&message)));
            let thread = std::thread::Builder::new()
                .name("notify".into())
                .spawn(send);
            threads.push((
                receiver.id,
                thread.map_err(|error| format!("cannot start a thread: {error}"))?,
            ));
        }
        match timeout(SEND_TIMEOUT, result).await {
            Ok(Ok(result)) => result,
            _ => Err(NO_RESPONSE.into()),
        }
    }

    /// Asks all other nodes that send notifications, and returns the first useful response. This needs no quorum.
    async fn ask_others<T: DeserializeOwned + Send + 'static>(
        &self,
        request: DataRequest,
        is_useful: impl Fn(&T) -> bool,
    ) -> Option<T> {
        let others: Vec<_> = self.log.with_state(|state| {
            let others = state
                .nodes()
                .filter(|node| node.id != self.me && !node.id.is_worker());
            others
                .filter_map(|node| peer_of(state, node.id).ok())
                .collect()
        });
        let (mut asked, request) = (JoinSet::new(), PeerRequest::Data(Box::new(request)));
        for peer in others {
            let (peers, request) = (self.peers.clone(), request.clone());
            asked.spawn(
                async move { ask_for_document(&peers, &peer, &request, PEER_TIMEOUT).await },
            );
        }
        while let Some(response) = asked.join_next().await {
            if let Ok(Ok(value)) = response
                && is_useful(&value)
            {
                return Some(value);
            }
        }
        None
    }
}

impl Notifications for ApiBackend {
    fn seal_receiver(&self, request: &CreateReceiver) -> Result<SealedEndpoint, CodedError> {
        Endpoint::new(request.clone()).map_err(|text| {
            CodedError::new(ErrorCode::RequestInvalid, text)
                .with_fix("see `godwit notify add --help`")
        })?;
        let (sealed, key) = keys::seal(request)?;
        block_in_place(|| self.0.storage.store_backup_secret(&key))?;
        Ok(sealed)
    }

    fn unseal_receiver(
        &self,
        receiver: Receiver,
    ) -> BoxFuture<'_, Result<CreateReceiver, CodedError>> {
        Box::pin(async move {
            let key = self.0.notifier.key(&receiver).await;
            key.and_then(|key| keys::unseal(&receiver.endpoint, &key))
                .map_err(|reason| {
                    CodedError::new(
                        ErrorCode::Other,
                        format!("cannot read receiver {}: {reason}", receiver.meta.name),
                    )
                })
        })
    }

    fn test_receiver(&self, receiver: Receiver) -> BoxFuture<'_, Result<Notification, CodedError>> {
        Box::pin(async move {
            let (notifier, batch) = (&self.0.notifier, Batch::default());
            let message = notifier.compose(&batch);
            let send = async {
                notifier.await_key(&receiver).await.map_err(String::from)?;
                notifier.send(&receiver, message.clone()).await
            };
            let sent = timeout(SEND_TIMEOUT, send).await;
            let sent = sent.unwrap_or_else(|_| Err(NO_RESPONSE.into()));
            let sent = sent.and_then(|accepted| accepted.rejected.map_or(Ok(message), Err));
            // No retry is pending after a rejected recipient, so only the next delivery would clear that error.
            if sent.is_ok() && receiver.error.is_some() && receiver.owed.is_empty() {
                let clear = Command::Notify(batch.delivered(&receiver));
                drop(notifier.log.propose_as_node(clear).await);
            }
            sent.map_err(|reason| {
                let text = format!(
                    "node {} cannot notify receiver {}: {reason}",
                    self.0.name, receiver.meta.name
                );
                CodedError::new(ErrorCode::Other, text)
                    .with_fix("check the server; to change its settings, delete the receiver and add it again")
            })
        })
    }

    fn saw_certificate(&self, certificate: &Certificate) {
        let mut clients = locked(&self.0.notifier.clients);
        let expiry = Timestamp::from_millis(certificate.ends_at.saturating_mul(1000));
        if clients.len() < HostFinding::MAX || clients.contains_key(&certificate.client) {
            clients.insert(certificate.client.clone(), expiry);
        }
    }
}
