//! The interface of the daemon to the API.

use std::pin::Pin;

use godwit_control_plane::state::State;
use godwit_proto::api::{
    AuditPage, AuditQuery, AuditRecord, CephAccess, GuestUsage, History, HostUsage, JoinToken,
    NodeUsage, SerialLog, Standing,
};
use godwit_proto::cluster::{Applied, Command, RbdPool};
use godwit_proto::codes::CodedError;
use godwit_proto::id::{
    Epoch, GuestId, IdentityId, MigrationId, NodeId, PoolId, RequestId, Revision,
};
use godwit_proto::peer::{HistoryPoint, HistoryQuery, SeriesId};
use godwit_proto::process::{AgentReply, ConsoleKind};
use prometheus_client::registry::Registry;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;

use super::images::Images;

/// A boxed future, for methods of trait objects.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// A guest's console as a stream of bytes in both directions.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// The interface of the daemon to the API. Every node has a replica of the state; writes go to the
/// leader, on whichever node it is.
pub trait Cluster: Images + super::Backups + super::Notifications {
    /// Commits `command` and returns the result of applying it. With the same `request` it is
    /// applied only once. After success the command is on the disks of a majority, but may not be
    /// applied on this node yet. Ends within seconds even without a majority
    /// ([`ErrorCode::NoQuorum`](godwit_proto::codes::ErrorCode::NoQuorum)).
    fn propose(
        &self,
        command: Command,
        actor: String,
        identity: Option<IdentityId>,
        request: Option<RequestId>,
    ) -> BoxFuture<'_, Result<Applied, CodedError>>;

    /// Waits until the state that [`Cluster::read`] shows is at least as new as this call. Ends
    /// within seconds even without a majority, with the same code.
    fn linearize(&self) -> BoxFuture<'_, Result<(), CodedError>>;

    /// Calls `reader` once, before it returns, with the state of this node's replica. The reader
    /// must not block.
    fn read(&self, reader: &mut dyn FnMut(&State));

    /// The revision of this node's replica.
    fn changes(&self) -> watch::Receiver<Revision>;

    /// The state of this node in its cluster. Does not wait.
    fn status(&self) -> ClusterStatus;

    /// How recently this node's replica was confirmed. Does not wait, and does not read the state.
    fn freshness(&self) -> super::Freshness {
        super::Freshness::default()
    }

    /// Whether this node is known to be unable to connect a VM to a host bridge.
    fn lacks_bridge(&self, _bridge: &str) -> bool {
        false
    }

    /// The MAC address of a machine, other than a VM of this cluster, that answers for `address` on this node's LAN.
    fn address_user(&self, _address: std::net::Ipv4Addr) -> BoxFuture<'_, Option<[u8; 6]>> {
        Box::pin(std::future::ready(None))
    }

    /// What keeps some clients from reaching a LAN address through this node.
    fn address_warning(&self, _address: std::net::Ipv4Addr) -> BoxFuture<'_, Option<String>> {
        Box::pin(std::future::ready(None))
    }

    /// What this node's host already uses of a subnet.
    fn subnet_overlap(&self, _range: godwit_network::Range) -> BoxFuture<'_, Option<String>> {
        Box::pin(std::future::ready(None))
    }

    /// [`ClusterStatus::quorum`] alone, which every request of an identity needs.
    fn has_quorum(&self) -> bool {
        self.status().quorum
    }

    /// Issues a token with which one host can join through this node. If there is a `creator`, the host is admitted
    /// only if [`crate::check_token_creator`] accepts it then.
    fn issue_join_token(
        &self,
        worker: bool,
        creator: Option<String>,
    ) -> BoxFuture<'_, Result<JoinToken, CodedError>>;

    /// Begins to take this node out of the cluster, and returns when that has begun.
    fn leave(&self) -> BoxFuture<'_, Result<(), CodedError>>;

    /// The progress of a migration: JSON of `godwit_migration::report::Progress`; `None` if its
    /// source reports none, because the migration has not begun or has ended.
    fn progress(&self, migration: MigrationId)
    -> BoxFuture<'_, Result<Option<String>, CodedError>>;

    /// All readings of a migration, as its source tells them: a line of JSON for each, as from [`Cluster::progress`], from
    /// its beginning until it ends.
    fn readings(
        &self,
        migration: MigrationId,
    ) -> BoxFuture<'_, Result<Box<dyn Stream>, CodedError>>;

    /// Asks for a migration to be canceled. Only its record shows whether it was.
    fn cancel_migration(&self, migration: MigrationId) -> BoxFuture<'_, Result<(), CodedError>>;

    /// Ends a guest at once; does nothing if it does not run.
    fn end_guest(&self, guest: GuestId) -> BoxFuture<'_, Result<(), CodedError>>;

    /// Resets a running VM, on whichever node it runs.
    fn reset_guest(&self, guest: GuestId) -> BoxFuture<'_, Result<(), CodedError>>;

    /// A VM's serial output `after` the epoch and the offset of an earlier part, or else the end of it.
    fn serial_log(
        &self,
        guest: GuestId,
        after: Option<(Epoch, u64)>,
    ) -> BoxFuture<'_, Result<SerialLog, CodedError>>;

    /// Forecasts the move of a guest to `target`, without moving it: JSON of
    /// `godwit_migration::forecast::Forecast`.
    fn forecast(&self, guest: GuestId, target: NodeId)
    -> BoxFuture<'_, Result<String, CodedError>>;

    /// The resources that a guest uses now; `None` if it does not run, or its node does not respond
    /// at once.
    fn guest_usage(&self, guest: GuestId) -> BoxFuture<'_, Option<GuestUsage>>;

    /// Whether a VM on this node has lost its standby, and holds its output for lack of a quorum. Asks no other node.
    fn is_output_blocked(&self, _guest: GuestId) -> bool {
        false
    }

    /// How busy a node is, and what all its guests use, in one request; `None` if it does not respond at once.
    fn host_usage(&self, node: NodeId) -> BoxFuture<'_, Option<HostUsage>>;

    /// How busy a node is; `None` if it does not respond at once.
    fn node_usage(&self, node: NodeId) -> BoxFuture<'_, Option<NodeUsage>> {
        Box::pin(async move { self.host_usage(node).await.map(|usage| usage.node) })
    }

    /// The last hour of a node's load, or that of a VM while it ran there; `None` if the node does not respond at once.
    fn history(&self, node: NodeId, guest: Option<GuestId>) -> BoxFuture<'_, Option<History>>;

    /// Reads the stored history from the nodes that respond.
    fn stored_history(&self, query: HistoryQuery) -> BoxFuture<'_, StoredHistory>;

    /// Has a node hand over what only it may have, before it is removed. Returns a warning if it has not.
    fn prepare_removal(&self, _node: NodeId) -> BoxFuture<'_, Option<String>> {
        Box::pin(std::future::ready(None))
    }

    /// Sends a command in JSON to a VM's guest agent, at most once.
    fn agent_command(
        &self,
        guest: GuestId,
        command: String,
    ) -> BoxFuture<'_, Result<AgentReply, CodedError>>;

    /// The end of the serial log of a VM's last process that has exited, if a node that responds has it.
    fn ended_serial_log(&self, guest: GuestId) -> BoxFuture<'_, Option<SerialLog>>;

    /// Makes a node restart its daemon with the installed binary. Returns once the node has checked the binary.
    fn restart(&self, node: NodeId) -> BoxFuture<'_, Result<(), CodedError>>;

    /// Has a node check and describe its host. Ends within half a minute, and needs no majority.
    fn host_report(
        &self,
        node: NodeId,
    ) -> BoxFuture<'_, Result<godwit_proto::api::HostReport, CodedError>>;

    /// Has a node estimate how many bytes of each of its `volumes` still equal their image, by volume ID.
    fn image_bytes(
        &self,
        node: NodeId,
        volumes: Vec<godwit_proto::id::VolumeId>,
    ) -> BoxFuture<'_, Result<std::collections::BTreeMap<String, u64>, CodedError>>;

    /// Refuses a path from which guests may not use files, according to this node's configuration. Returns whether
    /// it exists on this node.
    fn allows(&self, path: String) -> BoxFuture<'_, Result<bool, CodedError>>;

    /// Marks a directory of this node as that of a shared pool, so that other nodes recognise it. Without `pool`
    /// it only checks whether that is possible.
    fn mark_pool(
        &self,
        directory: String,
        pool: Option<PoolId>,
    ) -> BoxFuture<'_, Result<(), CodedError>>;

    /// Verifies access to a Ceph pool, and stores its key on this node. Returns what the log may contain, and warnings.
    fn register_ceph(
        &self,
        pool: String,
        access: CephAccess,
    ) -> BoxFuture<'_, Result<(RbdPool, Vec<String>), CodedError>>;

    /// Waits briefly until all hosts have the key of `rbd`. Returns the names of those that have not confirmed it.
    fn await_ceph_key(&self, pool: PoolId, rbd: RbdPool) -> BoxFuture<'_, Vec<String>>;

    /// Connects to a TCP port of a guest, on whichever node it runs.
    fn connect(
        &self,
        guest: GuestId,
        port: u16,
    ) -> BoxFuture<'_, Result<Box<dyn Stream>, CodedError>>;

    /// Connects to a console of a guest, on whichever node it runs.
    fn console(
        &self,
        guest: GuestId,
        which: ConsoleKind,
    ) -> BoxFuture<'_, Result<Box<dyn Stream>, CodedError>>;

    /// The SHA-256 of the cluster's CA certificate.
    fn authority(&self) -> [u8; 32];

    /// Appends a record to this node's audit log, with this node's name in `node`. Does not wait.
    fn audit(&self, record: AuditRecord);

    /// The records of all nodes that `query` selects.
    fn read_audit(&self, query: AuditQuery) -> BoxFuture<'_, AuditPage>;

    /// Adds the daemon's own metrics to those of the API; called once.
    fn register_metrics(&self, registry: &mut Registry);
}

/// The result of a [`HistoryQuery`].
#[derive(Clone, Debug, Default)]
pub struct StoredHistory {
    /// The points of each series that has any, oldest first.
    pub series: std::collections::BTreeMap<SeriesId, Vec<HistoryPoint>>,
    /// Whether points may be missing, because their copies are damaged or on nodes that did not respond.
    pub is_incomplete: bool,
}

/// The state of a node in its cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterStatus {
    /// This node.
    pub node: NodeId,
    /// Its name.
    pub name: String,
    /// The version of its program.
    pub version: String,
    /// Its data directory.
    pub data_dir: String,
    /// The leader, if this node knows one.
    pub leader: Option<NodeId>,
    /// The latest term that this node knows.
    pub term: u64,
    /// Nodes that vote, and whether they answer, if this node knows.
    pub voters: Vec<(NodeId, Option<bool>)>,
    /// Whether the voters are being changed; `voters` has both sets then.
    pub voters_changing: bool,
    /// The members of the Raft group whose round trip from this node slows elections down.
    pub slow_links: Vec<(NodeId, std::time::Duration)>,
    /// Nodes that replicate without a vote.
    pub learners: Vec<NodeId>,
    /// The revision of this node's replica.
    pub revision: Revision,
    /// Whether a majority of the voters can be reached, as far as this node knows.
    pub quorum: bool,
    /// Whether this node is a member, as far as it knows.
    pub standing: Standing,
    /// What holds up that it leaves; or why it is no member, or not yet.
    pub held_up: Option<String>,
    /// The reason why the node does not take part in decisions.
    pub fault: Option<String>,
}
