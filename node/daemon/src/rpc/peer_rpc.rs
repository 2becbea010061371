//! Answers the requests of peers.
//!
//! The transport proves the id of the peer. A certificate shows that the peer was admitted once, not that it
//! is a member now: non-members may only join, send heartbeats, or ask whether a recovery has removed them.

#[cfg(test)]
mod tests;

use std::sync::Arc;

use godwit_control_plane::state::State;
use godwit_proto::cluster::{Command, Entry, Heartbeat, NodeCommand};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::NodeId;
use godwit_proto::peer::{PeerRequest, PeerResponse, Relayed};
use godwit_proto::record::RecordReader;
use godwit_raft::{HandleError, Replica, Role};

use crate::consensus::cluster_log::ClusterLog;
use crate::consensus::disk_leases::DiskLeases;
use crate::consensus::relay;
use crate::membership::admission::Admission;
use crate::membership::ca_key::CaKey;
use crate::network::mesh::Forwarding;
use crate::rpc::authorize;
use crate::rpc::peer::peer;
use crate::rpc::peer_clocks::PeerClocks;
use crate::rpc::peer_trust::{PeerTrust, no_member};
use crate::rpc::vm_handlers::VmHandlers;
use crate::rpc::workers;
use crate::storage::images::Images;
use crate::storage::rbd::RbdPools;
use crate::vms::agent::AgentLoop;
use crate::vms::standby_arbiter::StandbyArbiter;
use godwit_peers::peers::{BoxFuture, Handler, Peers, Reply};

/// Passes each request to the part of the node that answers it, if the peer may ask.
pub(crate) struct PeerRpc {
    pub(crate) me: NodeId,
    pub(crate) replica: Replica,
    pub(crate) peers: Peers,
    pub(crate) log: Arc<ClusterLog>,
    pub(crate) trust: PeerTrust,
    pub(crate) clocks: PeerClocks,
    pub(crate) agent: Arc<AgentLoop>,
    pub(crate) arbiter: Arc<StandbyArbiter>,
    pub(crate) guests: Arc<VmHandlers>,
    pub(crate) key: Arc<CaKey>,
    pub(crate) rbd: Arc<RbdPools>,
    pub(crate) admission: Arc<Admission>,
    pub(crate) rotation: Arc<crate::membership::rotation::Rotation>,
    pub(crate) images: Arc<Images>,
    pub(crate) jobs: Arc<crate::jobs::Jobs>,
    pub(crate) disk_leases: Arc<DiskLeases>,
    pub(crate) mesh: Arc<Forwarding>,
}

impl PeerRpc {
    async fn answer(&self, from: NodeId, request: PeerRequest) -> Reply {
        if from.is_worker()
            && let Err(error) = self.check_worker(from, &request).await
        {
            return PeerResponse::Error(error).into();
        }
        match request {
            PeerRequest::Relay(relayed) => return self.answer_relay(from, relayed).await,
            PeerRequest::Raft(bytes) => match self.replica.handle(from, &bytes).await {
                Ok(bytes) => PeerResponse::Raft(bytes),
                Err(HandleError::NotMember(_)) => PeerResponse::Error(no_member(from)),
                Err(error @ HandleError::NotVoter(_)) => {
                    let error = CodedError::from_error(ErrorCode::PeerProtocol, &error);
                    PeerResponse::Error(error.with_fix(
                        "if the node is a voter, this resolves as soon as the node that rejected the request reaches \
                         a known voter",
                    ))
                }
                Err(error) => {
                    PeerResponse::Error(CodedError::from_error(ErrorCode::PeerProtocol, &error))
                }
            },
            PeerRequest::Propose(bytes) => self.answer_propose(from, &bytes).await,
            PeerRequest::ReadRevision => match self.log.read_revision().await {
                // The state is the latest one now, so its list of members is up to date.
                PeerResponse::Revision(_) if !self.trust.counts(from) => {
                    PeerResponse::Error(no_member(from))
                }
                answer => answer,
            },
            PeerRequest::Heartbeat(bytes) => {
                let heartbeat = RecordReader::new(&bytes).and_then(|mut reader| reader.one());
                match heartbeat {
                    Ok::<Heartbeat, _>(heartbeat) if heartbeat.node == from => {
                        self.log.answer_heartbeat(&heartbeat)
                    }
                    Ok(_) => PeerResponse::Error(CodedError::new(
                        ErrorCode::RequestInvalid,
                        "a node may send heartbeats only for itself",
                    )),
                    Err(error) => {
                        PeerResponse::Error(CodedError::from_error(ErrorCode::PeerProtocol, &error))
                    }
                }
            }
            PeerRequest::Wake => match self.trust.may_lead(from) {
                true => {
                    self.agent.wake();
                    PeerResponse::Done
                }
                false => PeerResponse::Error(no_member(from)),
            },
            request @ (PeerRequest::Progress { .. }
            | PeerRequest::WatchProgress { .. }
            | PeerRequest::Cancel { .. }
            | PeerRequest::EndGuest { .. }
            | PeerRequest::ResetGuest { .. }
            | PeerRequest::SerialLog { .. }
            | PeerRequest::Forecast { .. }
            | PeerRequest::AwaitForecast { .. }
            | PeerRequest::GuestUsage { .. }
            | PeerRequest::NodeUsage
            | PeerRequest::History { .. }
            | PeerRequest::Restart
            | PeerRequest::HostReport
            | PeerRequest::Console { .. }
            | PeerRequest::ConsoleSession(_)
            | PeerRequest::Connect { .. }) => match self.trust.check_member(from).await {
                Ok(()) => return self.guests.answer(request).await,
                Err(error) => PeerResponse::Error(error),
            },
            request @ (PeerRequest::ReadImage { .. }
            | PeerRequest::MakeVolume(_)
            | PeerRequest::SettleVolume { .. }) => match self.trust.check_member(from).await {
                Ok(()) => return self.images.answer(request).await,
                Err(error) => PeerResponse::Error(error),
            },
            PeerRequest::ReadVolume { .. } => {
                let reserved =
                    CodedError::new(ErrorCode::NotFound, "volumes are copied as replicas");
                PeerResponse::Error(
                    self.trust
                        .check_member(from)
                        .await
                        .err()
                        .unwrap_or(reserved),
                )
            }
            PeerRequest::ReadDiskLease { guest } => match self.trust.check_member(from).await {
                Ok(()) => self.disk_leases.respond(guest).await,
                Err(error) => PeerResponse::Error(error),
            },
            PeerRequest::Data(request) => match self.trust.check_member(from).await {
                Ok(()) => return self.jobs.answer(from, *request).await,
                Err(error) => PeerResponse::Error(error),
            },
            PeerRequest::WasRecovered => self
                .replica
                .with_state(|state| crate::membership::lockout::respond(state, self.me, from)),
            PeerRequest::TakeFrames => match self.trust.check_member(from).await {
                Ok(()) => return Reply::Stream(self.mesh.links.receive(from)),
                Err(error) => PeerResponse::Error(error),
            },
            PeerRequest::OpenTunnel(offer) => match self.trust.check_member(from).await {
                Ok(()) => self.mesh.accept(from, *offer).await,
                Err(error) => PeerResponse::Error(error),
            },
            PeerRequest::MigrationToken(sent) => match self.trust.check_member(from).await {
                Ok(()) => {
                    let (migration, token) = *sent;
                    let kept = self.agent.tokens.receive(&self.log, from, migration, token);
                    kept.await.map_or_else(PeerResponse::Error, |()| PeerResponse::Done)
                }
                Err(error) => PeerResponse::Error(error),
            },
            PeerRequest::Standby(query) => match self.trust.check_member(from).await {
                Ok(()) => self.arbiter.respond(*query).await,
                Err(error) => PeerResponse::Error(error),
            },
            PeerRequest::KernelTunnel => match self.trust.check_member(from).await {
                Ok(()) => self.guests.tunnel.respond(from),
                Err(error) => PeerResponse::Error(error),
            },
            PeerRequest::ReadCephKey { pool } => match self.trust.check_member(from).await {
                Ok(()) => self.rbd.send_key(from, pool),
                Err(error) => PeerResponse::Error(error),
            },
            PeerRequest::RenewCertificate(key) => match self.trust.check_member(from).await {
                Ok(()) => self.rotation.respond(from, &key).await,
                Err(error) => PeerResponse::Error(error),
            },
            PeerRequest::KeepAuthorityKey(key) => match self.trust.may_give_the_key(from).await {
                Ok(()) => match self.key.take(&key) {
                    Ok(()) => PeerResponse::Done,
                    Err(error) => PeerResponse::Error(error.coded()),
                },
                Err(error) => PeerResponse::Error(error),
            },
            PeerRequest::Join(_) => PeerResponse::Error(CodedError::new(
                ErrorCode::RequestInvalid,
                "this host is already a cluster node",
            )),
        }
        .into()
    }

    async fn check_worker(&self, worker: NodeId, request: &PeerRequest) -> Result<(), CodedError> {
        let check = |state: &State| workers::check_request(state, worker, request);
        if self.replica.with_state(check).is_ok() {
            return Ok(());
        }
        // A VM or job may have been placed on the worker a moment ago. Without a quorum, the known state decides.
        let _ = self.log.linearize().await;
        self.replica.with_state(check)
    }

    async fn answer_relay(&self, from: NodeId, relayed: Box<Relayed>) -> Reply {
        let role = self.replica.role().borrow().clone();
        let relay = if relayed.origin == from {
            self.me
        } else {
            from
        };
        if !role.voters.contains(&relay) {
            let text = format!("node {relay} is not a voter, so it cannot relay requests");
            return PeerResponse::Error(CodedError::new(ErrorCode::NoQuorum, text)).into();
        }
        if !self.trust.counts(from) {
            return PeerResponse::Error(no_member(from)).into();
        }
        if relay == self.me && !role.am_leader {
            return relay::forward(&self.replica, &self.peers, relayed)
                .await
                .into();
        }
        Box::pin(self.answer(relayed.origin, relayed.request.into())).await
    }

    async fn answer_propose(&self, from: NodeId, bytes: &[u8]) -> PeerResponse {
        let (mut entry, proposer) = match Entry::decode_proposal(bytes) {
            Ok(proposal) => proposal,
            Err(error) => {
                let error = CodedError::from_error(ErrorCode::PeerProtocol, &error);
                return PeerResponse::Error(error);
            }
        };
        // Only the leader knows the latest state, which decides what is allowed.
        let elsewhere = |role: &Role| (!role.am_leader).then(|| role.leader.as_ref().map(peer));
        let elsewhere = elsewhere(&self.replica.role().borrow());
        if let Some(leader) = elsewhere {
            return PeerResponse::NotLeader(leader.filter(|leader| leader.id != self.me));
        }
        let joins = matches!(&entry.command, Command::Node(NodeCommand::Join { .. }));
        if !joins && let Err(error) = self.trust.check_member(from).await {
            return PeerResponse::Error(error);
        }
        self.clocks.check(from, entry.header.now);
        let allowed = |state: &State| {
            authorize::check(from, &entry.command, state)?;
            match from.is_worker() {
                true => workers::screen_entry(state, from, &mut entry),
                false => Ok(()),
            }
        };
        match self.replica.with_state(allowed) {
            Ok(()) => self.log.commit_for(proposer, entry).await,
            Err(error) => PeerResponse::Error(error),
        }
    }
}

impl Handler for PeerRpc {
    fn handle(
        self: Arc<Self>,
        from: Option<NodeId>,
        request: PeerRequest,
    ) -> BoxFuture<'static, Reply> {
        Box::pin(async move {
            match (from, request) {
                (None, PeerRequest::Join(request)) => match self.admission.admit(&request).await {
                    Ok(joined) => PeerResponse::Joined(joined).into(),
                    Err(error) => PeerResponse::Error(error).into(),
                },
                (Some(from), request) => self.answer(from, request).await,
                (None, _) => PeerResponse::Error(CodedError::new(
                    ErrorCode::PeerProtocol,
                    "only nodes of this cluster may send this request",
                ))
                .into(),
            }
        })
    }

    fn knows(&self, peer: NodeId) -> bool {
        self.trust.knows(peer)
    }
}
