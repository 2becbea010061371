//! Requests of the API about guests and nodes. Each goes to the node that can answer it, which may be this one.
//!
//! Usage changes all the time and is not worth a commit, so the node that measures it is asked.
//!
//! A forecast takes two requests:
//!
//! ```text
//! API --> any node -- Forecast --> source -- AwaitForecast --> target
//!                                    |  <---- address, token -----'
//!                                    '== the guest's process == samples ==> a process of the target
//! ```

mod agent;
mod console;
mod forward;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use godwit_control_plane::state::State;
use godwit_proto::api::{GuestUsage, History, HostReport, HostUsage, SerialLog};
use godwit_proto::cluster::{LeaseState, Owner};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{Epoch, GuestId, MigrationId, NodeId, VolumeId};
use godwit_proto::peer::{Peer, PeerRequest, PeerResponse};
use godwit_raft::Replica;
use serde::de::DeserializeOwned;

use crate::rpc::peer::{ask, parse_document, peer_of, wrong_answer};
use crate::rpc::vm_handlers::{VmHandlers, no_guest, no_migration};
use godwit_peers::peers::{Duplex, Peers, Reply};

/// How long a node may take to answer from memory.
const PEER_TIME: Duration = Duration::from_secs(5);
/// How long a whole forecast may take.
const FORECAST_TIME: Duration = Duration::from_secs(40);
/// How long a node may take to check its new binary.
const RESTART_TIME: Duration = Duration::from_secs(15);
/// How long a reset may take, which loads the kernel again.
const RESET_TIME: Duration = Duration::from_secs(15);
/// How long to wait for the usage that a node reports. Without its answer the rest is shown.
const USAGE_TIME: Duration = Duration::from_millis(500);

/// Asks nodes about their guests.
pub(crate) struct VmRequests {
    pub(crate) me: NodeId,
    pub(crate) replica: Replica,
    pub(crate) peers: Peers,
    /// Answers for this node.
    pub(crate) own: Arc<VmHandlers>,
}

impl VmRequests {
    /// Returns the progress of a migration, as its source reports it.
    pub(crate) async fn progress(
        &self,
        migration: MigrationId,
    ) -> Result<Option<String>, CodedError> {
        let source = self.source_of(migration)?;
        let request = PeerRequest::Progress { migration };
        match self.call(&source, request, PEER_TIME).await? {
            PeerResponse::Text(text) => Ok(text),
            _ => Err(wrong_answer()),
        }
    }

    /// Returns all readings of a migration until it ends, as its source tells them: a line of JSON for each.
    pub(crate) async fn readings(
        &self,
        migration: MigrationId,
    ) -> Result<Box<dyn Duplex>, CodedError> {
        let source = self.source_of(migration)?;
        self.stream(&source, PeerRequest::WatchProgress { migration })
            .await
    }

    /// Tells the source of a migration to cancel it.
    pub(crate) async fn cancel(&self, migration: MigrationId) -> Result<(), CodedError> {
        let source = self.source_of(migration)?;
        self.tell(&source, PeerRequest::Cancel { migration }).await
    }

    /// Tells the node of a guest to end the guest at once.
    pub(crate) async fn end(&self, guest: GuestId) -> Result<(), CodedError> {
        match self.host_of(guest) {
            Some(host) => self.tell(&host, PeerRequest::EndGuest { guest }).await,
            None => Ok(()),
        }
    }

    /// Resets a VM, on whichever node it runs.
    pub(crate) async fn reset(&self, guest: GuestId) -> Result<(), CodedError> {
        let host = self
            .replica
            .with_state(|state| peer_of(state, owner(state, guest)?))?;
        let request = PeerRequest::ResetGuest { guest };
        self.call(&host, request, RESET_TIME).await.map(drop)
    }

    /// Reads a part of a VM's serial output, on whichever node it runs.
    pub(crate) async fn serial_log(
        &self,
        guest: GuestId,
        after: Option<(Epoch, u64)>,
    ) -> Result<SerialLog, CodedError> {
        let host = self.host_of(guest).ok_or_else(not_running)?;
        let after = after.map(Box::new);
        let request = PeerRequest::SerialLog { guest, after };
        parse_document(self.call(&host, request, PEER_TIME).await?)
    }

    /// Returns the newest log that a node keeps of a VM's processes that have exited.
    pub(crate) async fn ended_serial_log(&self, guest: GuestId) -> Option<SerialLog> {
        let (nodes, highest) = self.replica.with_state(|state| {
            let up = state
                .nodes()
                .filter(|node| node.id == self.me || state.holds_lease(node.id));
            let nodes = Vec::from_iter(up.filter_map(|node| peer_of(state, node.id).ok()));
            Some((nodes, state.guest(guest)?.ownership.highest))
        })?;
        let read = async |node| {
            let response = self.call(node, PeerRequest::EndedSerialLog(guest), PEER_TIME);
            let response = tokio::time::timeout(PEER_TIME, response).await;
            parse_document::<SerialLog>(response.ok()?.ok()?).ok()
        };
        let logs = futures_util::future::join_all(nodes.iter().map(read)).await;
        let logs = logs
            .into_iter()
            .flatten()
            .filter(|log| log.epoch <= highest.get());
        logs.max_by_key(|log| log.epoch)
    }

    /// Forecasts the migration of a guest to `target`, and returns JSON. The guest is not moved.
    pub(crate) async fn forecast(
        &self,
        guest: GuestId,
        target: NodeId,
    ) -> Result<String, CodedError> {
        let source = self.replica.with_state(|state| owner(state, guest))?;
        if source == target {
            let text = "the VM is already running on that node";
            return Err(
                CodedError::new(ErrorCode::WrongState, text).with_fix("choose a different node")
            );
        }
        let source = self.replica.with_state(|state| peer_of(state, source))?;
        let request = PeerRequest::Forecast { guest, target };
        match self.call(&source, request, FORECAST_TIME).await? {
            PeerResponse::Text(Some(forecast)) => Ok(forecast),
            _ => Err(wrong_answer()),
        }
    }

    /// Sends a request that is answered by a stream to the node of a guest.
    async fn stream_of(
        &self,
        guest: GuestId,
        request: PeerRequest,
    ) -> Result<Box<dyn Duplex>, CodedError> {
        let host = self.host_of(guest).ok_or_else(not_running)?;
        self.stream(&host, request).await
    }

    /// Sends a request that is answered by a stream.
    async fn stream(
        &self,
        node: &Peer,
        request: PeerRequest,
    ) -> Result<Box<dyn Duplex>, CodedError> {
        if node.id != self.me {
            return self.peers.stream(node, &request, PEER_TIME).await;
        }
        match self.own.answer(request).await? {
            Reply::Stream(stream) => Ok(stream),
            Reply::Response(_) => Err(wrong_answer()),
        }
    }

    /// Returns what a guest uses, on whichever node it runs.
    pub(crate) async fn guest_usage(&self, guest: GuestId) -> Option<GuestUsage> {
        let host = self.host_of(guest)?;
        self.usage(&host, PeerRequest::GuestUsage { guest }).await
    }

    /// Returns the load of a node, and what its guests use.
    pub(crate) async fn host_usage(&self, node: NodeId) -> Option<HostUsage> {
        let node = self.replica.with_state(|state| peer_of(state, node)).ok()?;
        self.usage(&node, PeerRequest::NodeUsage).await
    }

    /// Returns the last hour of a node's load, or that of a VM on the node.
    pub(crate) async fn history(&self, node: NodeId, guest: Option<GuestId>) -> Option<History> {
        let node = self.replica.with_state(|state| peer_of(state, node)).ok()?;
        self.usage(&node, PeerRequest::History { guest }).await
    }

    pub(crate) async fn host_report(&self, node: NodeId) -> Result<HostReport, CodedError> {
        let node = self.replica.with_state(|state| peer_of(state, node))?;
        let time = crate::host::report::CHECK_TIMEOUT + PEER_TIME;
        parse_document(self.call(&node, PeerRequest::HostReport, time).await?).map_err(|_| {
            CodedError::new(ErrorCode::PeerProtocol, "the node sent an invalid report")
        })
    }

    /// Has a node estimate how many bytes of each volume still equal its image.
    pub(crate) async fn image_bytes(
        &self,
        node: NodeId,
        volumes: Vec<VolumeId>,
    ) -> Result<BTreeMap<String, u64>, CodedError> {
        let node = self.replica.with_state(|state| peer_of(state, node))?;
        let response = self.call(&node, PeerRequest::ImageBytes(volumes), PEER_TIME);
        parse_document(response.await?).map_err(|_| wrong_answer())
    }

    /// Makes a node restart its daemon with the installed binary.
    pub(crate) async fn restart(&self, node: NodeId) -> Result<(), CodedError> {
        let node = self.replica.with_state(|state| peer_of(state, node))?;
        self.call(&node, PeerRequest::Restart, RESTART_TIME)
            .await
            .map(drop)
    }

    async fn usage<T: DeserializeOwned>(&self, node: &Peer, request: PeerRequest) -> Option<T> {
        let holds_lease = |state: &State| {
            let lease = state.lease(node.id);
            lease.is_some_and(|lease| lease.state == LeaseState::Held)
        };
        // Another node without a lease is probably lost: do not wait for it.
        if node.id != self.me && !self.replica.with_state(holds_lease) {
            return None;
        }
        parse_document(self.call(node, request, USAGE_TIME).await.ok()?).ok()
    }

    async fn tell(&self, node: &Peer, request: PeerRequest) -> Result<(), CodedError> {
        match self.call(node, request, PEER_TIME).await? {
            PeerResponse::Done => Ok(()),
            _ => Err(wrong_answer()),
        }
    }

    /// Has `node` answer a request. This node answers its own requests without a connection and a time limit.
    async fn call(
        &self,
        node: &Peer,
        request: PeerRequest,
        within: Duration,
    ) -> Result<PeerResponse, CodedError> {
        if node.id != self.me {
            return ask(&self.peers, node, &request, within).await;
        }
        match self.own.answer(request).await? {
            Reply::Response(response) => Ok(response),
            Reply::Stream(_) => Err(wrong_answer()),
        }
    }

    /// Returns the source of a migration.
    fn source_of(&self, migration: MigrationId) -> Result<Peer, CodedError> {
        let found = self.replica.with_state(|state| {
            let source = state.migration(migration)?.source;
            peer_of(state, source).ok()
        });
        found.ok_or_else(no_migration)
    }

    /// Returns the node that has a guest, or its source while it migrates.
    fn host_of(&self, guest: GuestId) -> Option<Peer> {
        self.replica.with_state(|state| {
            let host = match state.guest(guest)?.ownership.owner {
                Owner::Nobody => return None,
                Owner::Node { node, .. } => node,
                Owner::Moving(handoff) => handoff.source,
            };
            peer_of(state, host).ok()
        })
    }
}

/// Returns the node that runs a guest, if the guest is not migrating.
fn owner(state: &State, guest: GuestId) -> Result<NodeId, CodedError> {
    match state.guest(guest).ok_or_else(no_guest)?.ownership.owner {
        Owner::Node { node, .. } => Ok(node),
        Owner::Nobody => Err(not_running()),
        Owner::Moving(_) => Err(
            CodedError::new(ErrorCode::WrongState, "the VM is being migrated")
                .with_fix("wait for the migration to finish"),
        ),
    }
}

fn not_running() -> CodedError {
    CodedError::new(ErrorCode::WrongState, "the VM is not running").with_fix("start the VM")
}
