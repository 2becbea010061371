//! Implements the API's cluster operations for a node.

use std::sync::Arc;
use std::time::Duration;

use godwit_control_plane::state::State;
use godwit_proto::api::{
    AuditPage, AuditQuery, AuditRecord, CephAccess, GuestUsage, History, HostUsage, JoinToken,
    SerialLog,
};
use godwit_proto::cluster::{Applied, Command, MigrationPhase, RbdPool};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{
    Epoch, GuestId, IdentityId, MigrationId, NodeId, PoolId, RequestId, Revision,
};
use godwit_proto::process::ConsoleKind;
use godwit_raft::Role;
use prometheus_client::registry::Registry;
use tokio::sync::watch;

use crate::metrics::{HostCollector, VmCollector};
use crate::node::Node;
use crate::threads::run_blocking;
use crate::vms::processes::net;
use godwit_api::{BoxFuture, Cluster, ClusterStatus, Stream};

/// A voter that has not answered the leader for so long cannot be reached. It is asked several times a second.
const SILENCE: Duration = Duration::from_secs(1);
/// After this time, a voter no longer counts for the quorum that the leader reports.
const QUORUM_SILENCE: Duration = Duration::from_secs(4);

/// A node, as the API's [`Cluster`].
pub(crate) struct ApiBackend(pub(crate) Arc<Node>);

impl ApiBackend {
    /// Whether a voter answers, as far as this node knows without asking: the leader hears from all voters, the others
    /// only from the leader.
    fn reaches(&self, voter: NodeId, role: &Role, has_majority: bool) -> Option<bool> {
        let is_leader = role.leader.as_ref().map(|leader| leader.id) == Some(voter);
        match voter == self.0.id {
            true => Some(true),
            false if role.am_leader => {
                let answered = role.answered.get(&voter);
                Some(answered.is_some_and(|at| at.elapsed() < SILENCE))
            }
            false => (is_leader && has_majority).then_some(true),
        }
    }
}

impl Cluster for ApiBackend {
    fn propose(
        &self,
        command: Command,
        actor: String,
        identity: Option<IdentityId>,
        request: Option<RequestId>,
    ) -> BoxFuture<'_, Result<Applied, CodedError>> {
        Box::pin(async move {
            // Without its store this node could not read the result of the command.
            self.0.log.sound()?;
            self.0.log.propose(command, actor, identity, request).await
        })
    }

    fn linearize(&self) -> BoxFuture<'_, Result<(), CodedError>> {
        Box::pin(self.0.log.linearize())
    }

    fn read(&self, reader: &mut dyn FnMut(&State)) {
        self.0.replica.with_state(|state| reader(state));
    }

    fn changes(&self) -> watch::Receiver<Revision> {
        self.0.replica.changes()
    }

    fn status(&self) -> ClusterStatus {
        let role = self.0.replica.role().borrow().clone();
        let has_majority = self.has_quorum();
        let voters = role.voters.iter();
        let voters = voters.map(|voter| (*voter, self.reaches(*voter, &role, has_majority)));
        ClusterStatus {
            node: self.0.id,
            name: self.0.name.clone(),
            version: godwit_system::version::current().into(),
            data_dir: self.0.storage.data_dir().display().to_string(),
            leader: role.leader.as_ref().map(|leader| leader.id),
            term: role.term,
            voters: voters.collect(),
            voters_changing: role.becoming.is_some(),
            slow_links: self.0.round_trips.slow_links(),
            learners: role.learners.iter().copied().collect(),
            revision: self.0.replica.with_state(State::revision),
            quorum: has_majority,
            standing: self.0.membership.shown(),
            held_up: self.0.membership.held_up(),
            fault: (self.0.replica.fault().map(|fault| fault.to_string()))
                .or_else(|| self.0.unlogged_fault.borrow().clone()),
        }
    }

    fn freshness(&self) -> godwit_api::Freshness {
        self.0.log.freshness(self.has_quorum())
    }

    fn lacks_bridge(&self, bridge: &str) -> bool {
        !net::has_bridge(bridge) || net::may_make_taps().is_err()
    }

    fn address_user(&self, address: std::net::Ipv4Addr) -> BoxFuture<'_, Option<[u8; 6]>> {
        let config = godwit_network::Config::new(self.0.jobs.cluster.to_string());
        let probe = run_blocking(move || {
            godwit_network::lan::other_users(&config, &[address])
                .into_values()
                .next()
        });
        Box::pin(async { probe.await.ok()? })
    }

    fn address_warning(&self, address: std::net::Ipv4Addr) -> BoxFuture<'_, Option<String>> {
        let found = run_blocking(move || {
            let reason = godwit_network::lan::unavailable(&[address].into()).remove(&address);
            let unavailable =
                reason.map(|reason| format!("this node cannot serve {address}: {reason}"));
            unavailable.or_else(|| godwit_network::lan::routing_warning(address))
        });
        Box::pin(async { found.await.ok()? })
    }

    fn subnet_overlap(&self, range: godwit_network::Range) -> BoxFuture<'_, Option<String>> {
        let found = run_blocking(move || godwit_network::NatNetwork::overlap(range));
        Box::pin(async { Some(found.await.ok()??.to_string()) })
    }

    fn has_quorum(&self) -> bool {
        let role = self.0.replica.role().borrow().clone();
        // A leader that is cut off still renews its own lease for a while.
        let is_silent = |voter: &&NodeId| {
            let answered = role.answered.get(*voter).filter(|_| **voter != self.0.id);
            role.am_leader && answered.is_some_and(|at| at.elapsed() >= QUORUM_SILENCE)
        };
        let silent = role.voters.iter().filter(is_silent).count();
        let is_cut_off = silent > 0 && 2 * silent >= role.voters.len();
        role.leader.is_some() && !is_cut_off && self.0.log.sees_majority() && !self.0.log.is_stuck()
    }

    fn issue_join_token(
        &self,
        worker: bool,
        creator: Option<String>,
    ) -> BoxFuture<'_, Result<JoinToken, CodedError>> {
        let admission = self.0.admission.clone();
        let issue = move || admission.issue_token(worker, creator.as_deref());
        Box::pin(async move { run_blocking(issue).await? })
    }

    fn leave(&self) -> BoxFuture<'_, Result<(), CodedError>> {
        Box::pin(self.0.leaving.leave())
    }

    fn progress(
        &self,
        migration: MigrationId,
    ) -> BoxFuture<'_, Result<Option<String>, CodedError>> {
        Box::pin(self.0.vm_requests.progress(migration))
    }

    fn readings(
        &self,
        migration: MigrationId,
    ) -> BoxFuture<'_, Result<Box<dyn Stream>, CodedError>> {
        Box::pin(async move {
            let stream = self.0.vm_requests.readings(migration).await?;
            Ok(Box::new(stream) as Box<dyn Stream>)
        })
    }

    fn cancel_migration(&self, migration: MigrationId) -> BoxFuture<'_, Result<(), CodedError>> {
        let log = &self.0.log;
        let is_prepared = log.with_state(|state| {
            let found = state.migration(migration);
            found.is_some_and(|found| found.phase == MigrationPhase::Prepared)
        });
        Box::pin(async move {
            // Until the window opens, the log decides. That works before the source sends, and while either node is down.
            if is_prepared {
                let error = CodedError::new(ErrorCode::Cancelled, "the migration was canceled");
                let abort = crate::storage::space_guard::abort(migration, error);
                match log.propose_as_node(abort).await {
                    Err(error) if error.code() == ErrorCode::WrongState => {}
                    result => return result.map(drop),
                }
            }
            let asked = self.0.vm_requests.cancel(migration).await;
            asked.map_err(|error| match error.code() {
                ErrorCode::WrongState => error,
                _ => error
                    .causing("only the source node can cancel during the handover")
                    .with_fix("the migration may still complete; see `godwit migration list`"),
            })
        })
    }

    fn end_guest(&self, guest: GuestId) -> BoxFuture<'_, Result<(), CodedError>> {
        Box::pin(self.0.vm_requests.end(guest))
    }

    fn reset_guest(&self, guest: GuestId) -> BoxFuture<'_, Result<(), CodedError>> {
        Box::pin(self.0.vm_requests.reset(guest))
    }

    fn serial_log(
        &self,
        guest: GuestId,
        after: Option<(Epoch, u64)>,
    ) -> BoxFuture<'_, Result<SerialLog, CodedError>> {
        Box::pin(self.0.vm_requests.serial_log(guest, after))
    }

    fn forecast(
        &self,
        guest: GuestId,
        target: NodeId,
    ) -> BoxFuture<'_, Result<String, CodedError>> {
        Box::pin(self.0.vm_requests.forecast(guest, target))
    }

    fn guest_usage(&self, guest: GuestId) -> BoxFuture<'_, Option<GuestUsage>> {
        Box::pin(self.0.vm_requests.guest_usage(guest))
    }

    fn is_output_blocked(&self, guest: GuestId) -> bool {
        let mut all = self.0.vm_handlers.guests.usage().into_iter();
        all.any(|(id, usage)| id == guest && usage.is_output_blocked)
    }

    fn host_usage(&self, node: NodeId) -> BoxFuture<'_, Option<HostUsage>> {
        Box::pin(self.0.vm_requests.host_usage(node))
    }

    fn history(&self, node: NodeId, guest: Option<GuestId>) -> BoxFuture<'_, Option<History>> {
        Box::pin(self.0.vm_requests.history(node, guest))
    }

    fn stored_history(
        &self,
        query: godwit_proto::peer::HistoryQuery,
    ) -> BoxFuture<'_, godwit_api::StoredHistory> {
        Box::pin(self.0.peer_rpc.archive.read(query))
    }

    fn prepare_removal(&self, node: NodeId) -> BoxFuture<'_, Option<String>> {
        Box::pin(self.0.peer_rpc.archive.prepare_removal(node))
    }

    fn agent_command(
        &self,
        guest: GuestId,
        command: String,
    ) -> BoxFuture<'_, Result<godwit_proto::process::AgentReply, CodedError>> {
        Box::pin(self.0.vm_requests.agent_command(guest, command))
    }

    fn ended_serial_log(&self, guest: GuestId) -> BoxFuture<'_, Option<SerialLog>> {
        Box::pin(self.0.vm_requests.ended_serial_log(guest))
    }

    fn host_report(
        &self,
        node: NodeId,
    ) -> BoxFuture<'_, Result<godwit_proto::api::HostReport, CodedError>> {
        Box::pin(self.0.vm_requests.host_report(node))
    }

    fn image_bytes(
        &self,
        node: NodeId,
        volumes: Vec<godwit_proto::id::VolumeId>,
    ) -> BoxFuture<'_, Result<std::collections::BTreeMap<String, u64>, CodedError>> {
        Box::pin(self.0.vm_requests.image_bytes(node, volumes))
    }

    fn restart(&self, node: NodeId) -> BoxFuture<'_, Result<(), CodedError>> {
        Box::pin(self.0.vm_requests.restart(node))
    }

    fn allows(&self, path: String) -> BoxFuture<'_, Result<bool, CodedError>> {
        let storage = self.0.storage.clone();
        let resolve = move || {
            let resolved = storage.resolve_allowed_path(&path, ErrorCode::RequestInvalid);
            resolved.map(|path| path.exists())
        };
        // The path may lead to a network file system, which can block.
        Box::pin(async move { run_blocking(resolve).await? })
    }

    fn register_ceph(
        &self,
        pool: String,
        access: CephAccess,
    ) -> BoxFuture<'_, Result<(RbdPool, Vec<String>), CodedError>> {
        Box::pin(self.0.peer_rpc.rbd.register(pool, access))
    }

    fn await_ceph_key(&self, pool: PoolId, rbd: RbdPool) -> BoxFuture<'_, Vec<String>> {
        Box::pin(self.0.peer_rpc.rbd.clone().await_key(pool, rbd))
    }

    fn mark_pool(
        &self,
        directory: String,
        pool: Option<PoolId>,
    ) -> BoxFuture<'_, Result<(), CodedError>> {
        let (storage, replica) = (self.0.storage.clone(), self.0.replica.clone());
        let exists = move |id| replica.with_state(|state| state.pool(id).is_some());
        let mark = move || storage.mark_pool(&directory, pool, exists);
        // A network file system can block.
        Box::pin(async move { run_blocking(mark).await? })
    }

    fn console(
        &self,
        guest: GuestId,
        which: ConsoleKind,
    ) -> BoxFuture<'_, Result<Box<dyn Stream>, CodedError>> {
        Box::pin(async move {
            let stream = self.0.vm_requests.console(guest, which).await?;
            Ok(Box::new(stream) as Box<dyn Stream>)
        })
    }

    fn connect(
        &self,
        guest: GuestId,
        port: u16,
    ) -> BoxFuture<'_, Result<Box<dyn Stream>, CodedError>> {
        Box::pin(async move {
            let stream = self.0.vm_requests.connect(guest, port).await?;
            Ok(Box::new(stream) as Box<dyn Stream>)
        })
    }

    fn authority(&self) -> [u8; 32] {
        godwit_peers::identity::sha256(self.0.rotation.certificates.borrow().issuer())
    }

    fn audit(&self, record: AuditRecord) {
        self.0.audit.append(record);
    }

    fn read_audit(&self, query: AuditQuery) -> BoxFuture<'_, AuditPage> {
        let node = &self.0;
        Box::pin(async move {
            let peers = &node.peer_rpc.peers;
            crate::audit::read_all(&node.audit, node.id, &node.replica, peers, &query).await
        })
    }

    fn register_metrics(&self, registry: &mut Registry) {
        registry.register_collector(Box::new(VmCollector(self.0.vm_handlers.clone())));
        registry.register_collector(Box::new(HostCollector {
            agent: self.0.peer_rpc.agent.clone(),
            audit: self.0.audit.clone(),
            data_dir: self.0.storage.data_dir().into(),
            pools: self.0.pools.clone(),
            replica: self.0.replica.clone(),
        }));
    }
}
