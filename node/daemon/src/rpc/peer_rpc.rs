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
use godwit_raft::{HandleError, Replica, Role};

use crate::consensus::cluster_log::{ClusterLog, read_record};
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
    pub(crate) archive: Arc<crate::history::Archive>,
    pub(crate) key: Arc<CaKey>,
    pub(crate) rbd: Arc<RbdPools>,
    pub(crate) admission: Arc<Admission>,
    pub(crate) rotation: Arc<crate::membership::rotation::Rotation>,
    pub(crate) images: Arc<Images>,
    pub(crate) jobs: Arc<crate::jobs::Jobs>,
    pub(crate) disk_leases: Arc<DiskLeases>,
    pub(crate) mesh: Arc<Forwarding>,
    pub(crate) prepared_memory: Arc<crate::vms::prepared_memory::PreparedMemory>,
}

impl PeerRpc {
    async fn answer(&self, from: NodeId, request: PeerRequest) -> Result<Reply, CodedError> {
        if from.is_worker() {
            self.check_worker(from, &request).await?;
        }
        let has_own_check = matches!(
            request,
            PeerRequest::Relay(_)
                | PeerRequest::Raft(_)
                | PeerRequest::Propose(_)
                | PeerRequest::ReadRevision
                | PeerRequest::Heartbeat(_)
                | PeerRequest::Wake
                | PeerRequest::WasRecovered
                | PeerRequest::KeepAuthorityKey(_)
                | PeerRequest::Join(_)
        );
        if !has_own_check {
            self.trust.check_member(from).await?;
        }
        let response = match request {
            PeerRequest::Relay(relayed) => return self.answer_relay(from, relayed).await,
            PeerRequest::Raft(bytes) => {
                let handled = self.replica.handle(from, &bytes).await;
                PeerResponse::Raft(handled.map_err(|error| raft_error(from, &error))?)
            }
            PeerRequest::Propose(bytes) => self.answer_propose(from, &bytes).await?,
            PeerRequest::ReadRevision => match self.log.read_revision().await {
                // The state is the latest one now, so its list of members is up to date.
                PeerResponse::Revision(_) if !self.trust.counts(from) => {
                    return Err(no_member(from));
                }
                answer => answer,
            },
            PeerRequest::Heartbeat(bytes) => {
                let heartbeat: Heartbeat = read_record(&bytes)?;
                if heartbeat.node != from {
                    let text = "a node may send heartbeats only for itself";
                    return Err(CodedError::new(ErrorCode::RequestInvalid, text));
                }
                self.log.answer_heartbeat(&heartbeat)
            }
            PeerRequest::Wake if !self.trust.may_lead(from) => return Err(no_member(from)),
            PeerRequest::Wake => {
                self.agent.wake();
                PeerResponse::Done
            }
            request @ (PeerRequest::Progress { .. }
            | PeerRequest::WatchProgress { .. }
            | PeerRequest::Cancel { .. }
            | PeerRequest::EndGuest { .. }
            | PeerRequest::ResetGuest { .. }
            | PeerRequest::SerialLog { .. }
            | PeerRequest::EndedSerialLog(_)
            | PeerRequest::AgentCommand(_)
            | PeerRequest::Forecast { .. }
            | PeerRequest::AwaitForecast { .. }
            | PeerRequest::GuestUsage { .. }
            | PeerRequest::NodeUsage
            | PeerRequest::History { .. }
            | PeerRequest::Restart
            | PeerRequest::HostReport
            | PeerRequest::ImageBytes(_)
            | PeerRequest::Console { .. }
            | PeerRequest::ConsoleSession(_)
            | PeerRequest::Connect { .. }) => return self.guests.answer(request).await,
            request @ (PeerRequest::ReadImage { .. }
            | PeerRequest::MakeVolume(_)
            | PeerRequest::SettleVolume { .. }) => return self.images.answer(request).await,
            PeerRequest::ReadVolume { .. } => {
                let text = "volumes are copied as replicas";
                return Err(CodedError::new(ErrorCode::NotFound, text));
            }
            PeerRequest::StoredHistory(request) => self.archive.respond(from, *request).await?,
            PeerRequest::AwaitMemory(copy) => self.prepared_memory.receive(from, *copy).await?,
            PeerRequest::ReadDiskLease { guest } => self.disk_leases.respond(guest).await,
            PeerRequest::Data(request) => return self.jobs.answer(from, *request).await,
            PeerRequest::WasRecovered => self
                .replica
                .with_state(|state| crate::membership::lockout::respond(state, self.me, from)),
            PeerRequest::TakeFrames => return Ok(Reply::Stream(self.mesh.links.receive(from))),
            PeerRequest::OpenTunnel(offer) => self.mesh.accept(from, *offer).await,
            PeerRequest::MigrationToken(sent) => {
                let (migration, token) = *sent;
                let kept = self.agent.tokens.receive(&self.log, from, migration, token);
                kept.await.map(|()| PeerResponse::Done)?
            }
            PeerRequest::Standby(query) => self.arbiter.respond(*query).await,
            PeerRequest::KernelTunnel => self.guests.tunnel.respond(from),
            PeerRequest::ReadCephKey { pool } => self.rbd.send_key(from, pool),
            PeerRequest::RenewCertificate(key) => self.rotation.respond(from, &key).await,
            PeerRequest::KeepAuthorityKey(key) => {
                self.trust.may_give_the_key(from).await?;
                self.key.take(&key).map_err(|error| error.coded())?;
                PeerResponse::Done
            }
            PeerRequest::Join(_) => {
                let text = "this host is already a cluster node";
                return Err(CodedError::new(ErrorCode::RequestInvalid, text));
            }
        };
        Ok(response.into())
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

    async fn answer_relay(&self, from: NodeId, relayed: Box<Relayed>) -> Result<Reply, CodedError> {
        let role = self.replica.role().borrow().clone();
        let relay = if relayed.origin == from {
            self.me
        } else {
            from
        };
        if !role.voters.contains(&relay) {
            let text = format!("node {relay} is not a voter, so it cannot relay requests");
            return Err(CodedError::new(ErrorCode::NoQuorum, text));
        }
        if !self.trust.counts(from) {
            return Err(no_member(from));
        }
        if relay == self.me && !role.am_leader {
            let response = relay::forward(&self.replica, &self.peers, relayed).await;
            return Ok(response.into());
        }
        Box::pin(self.answer(relayed.origin, relayed.request.into())).await
    }

    async fn answer_propose(&self, from: NodeId, bytes: &[u8]) -> Result<PeerResponse, CodedError> {
        let (mut entry, proposer) = Entry::decode_proposal(bytes)
            .map_err(|error| CodedError::from_error(ErrorCode::PeerProtocol, &error))?;
        // Only the leader knows the latest state, which decides what is allowed.
        let elsewhere = |role: &Role| (!role.am_leader).then(|| role.leader.as_ref().map(peer));
        let elsewhere = elsewhere(&self.replica.role().borrow());
        if let Some(leader) = elsewhere {
            let leader = leader.filter(|leader| leader.id != self.me);
            return Ok(PeerResponse::NotLeader(leader));
        }
        if !matches!(&entry.command, Command::Node(NodeCommand::Join { .. })) {
            self.trust.check_member(from).await?;
        }
        self.clocks.check(from, entry.header.now);
        let allowed = |state: &State| {
            authorize::check(from, &entry.command, state)?;
            match from.is_worker() {
                true => workers::screen_entry(state, from, &mut entry),
                false => Ok(()),
            }
        };
        self.replica.with_state(allowed)?;
        Ok(self.log.commit_for(proposer, entry).await)
    }
}

fn raft_error(from: NodeId, error: &HandleError) -> CodedError {
    let coded = CodedError::from_error(ErrorCode::PeerProtocol, error);
    match error {
        HandleError::NotMember(_) => no_member(from),
        HandleError::NotVoter(_) => coded.with_fix(
            "if the node is a voter, this resolves as soon as the node that rejected the request reaches \
             a known voter",
        ),
        _ => coded,
    }
}

impl Handler for PeerRpc {
    fn handle(
        self: Arc<Self>,
        from: Option<NodeId>,
        request: PeerRequest,
    ) -> BoxFuture<'static, Reply> {
        Box::pin(async move {
            let reply = match (from, request) {
                (None, PeerRequest::Join(request)) => {
                    let joined = self.admission.admit(&request).await;
                    joined.map(|joined| PeerResponse::Joined(joined).into())
                }
                (Some(from), request) => self.answer(from, request).await,
                (None, _) => Err(CodedError::new(
                    ErrorCode::PeerProtocol,
                    "only nodes of this cluster may send this request",
                )),
            };
            reply.unwrap_or_else(|error| PeerResponse::Error(error).into())
        })
    }

    fn knows(&self, peer: NodeId) -> bool {
        self.trust.knows(peer)
    }
}
