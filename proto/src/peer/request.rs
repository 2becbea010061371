//! The requests between nodes.

use rkyv::{Archive, Deserialize, Serialize};

#[cfg(doc)]
use super::PeerResponse;
use crate::api::Seed;
use crate::cluster::FeatureLevel;
use crate::field::{self, Optional};
use crate::id::{Epoch, GuestId, ImageId, JobId, MigrationId, NodeId, PoolId, TargetId, VolumeId};
use crate::process::{ConsoleKind, ConsoleSession};

/// A request of a node to another one.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum PeerRequest {
    /// Add the sender to the cluster as a node: [`PeerResponse::Joined`].
    Join(JoinRequest),
    /// A message between replicas: [`PeerResponse::Raft`].
    Raft(Vec<u8>),
    /// Commit this log entry, if the receiver leads: [`PeerResponse::Proposed`].
    Propose(Vec<u8>),
    /// Read the revision that includes everything committed so far, if the receiver leads:
    /// [`PeerResponse::Revision`].
    ReadRevision,
    /// The sender is alive; this is the state of its guests. Renew its lease, if the receiver leads:
    /// [`PeerResponse::Heartbeat`].
    Heartbeat(Vec<u8>),
    /// The sender leads, and something has changed for the receiver, which must send a heartbeat
    /// now: [`PeerResponse::Done`].
    Wake,
    /// Read the progress of this migration, whose source is the receiver: [`PeerResponse::Text`].
    Progress {
        /// The migration.
        migration: MigrationId,
    },
    /// Cancel this migration, whose source is the receiver: [`PeerResponse::Done`].
    Cancel {
        /// The migration.
        migration: MigrationId,
    },
    /// Forecast a migration of this guest of the receiver to that node: [`PeerResponse::Text`].
    Forecast {
        /// The guest.
        guest: GuestId,
        /// The node.
        target: NodeId,
    },
    /// Wait briefly for the forecast of a migration of this guest to the receiver:
    /// [`PeerResponse::Awaiting`].
    AwaitForecast {
        /// The guest.
        guest: GuestId,
    },
    /// Read the resource usage of this guest of the receiver: [`PeerResponse::Text`].
    GuestUsage {
        /// The guest.
        guest: GuestId,
    },
    /// Read the load of the receiver and of its guests: [`PeerResponse::Text`].
    NodeUsage,
    /// Connect this stream to a console of a guest of the receiver: [`PeerResponse::Done`], then raw
    /// bytes.
    Console {
        /// The guest.
        guest: GuestId,
        /// The console.
        which: ConsoleKind,
    },
    /// The receiver is a voter and must store the key of the cluster's authority (PKCS #8):
    /// [`PeerResponse::Done`] when it is on disk.
    KeepAuthorityKey(Vec<u8>),
    /// End this guest of the receiver at once, whatever its state: [`PeerResponse::Done`] when that
    /// has begun.
    EndGuest {
        /// The guest.
        guest: GuestId,
    },
    /// Read a disk image, if the receiver has it: [`PeerResponse::Done`], then parts until the image is complete. A part
    /// has a head of two little-endian numbers, then its bytes: how many zeros come before it (u64), and how many bytes
    /// it has (u32, 1 to 1 MiB).
    ReadImage {
        /// The image.
        image: ImageId,
    },
    /// Make the file of a volume that is about to be created: [`PeerResponse::Text`] with its size in bytes.
    /// Boxed, so that the other requests are written as builds without this one write them.
    MakeVolume(Box<NewVolume>),
    /// It is decided whether this volume is created, whose file the receiver made. If not, remove the file:
    /// [`PeerResponse::Done`].
    SettleVolume {
        /// The volume.
        volume: VolumeId,
        /// Whether it was created.
        created: bool,
    },
    /// Connect this stream to a TCP port of a guest of the receiver: [`PeerResponse::Done`], then raw bytes.
    Connect {
        /// The guest.
        guest: GuestId,
        /// The port.
        port: u16,
    },
    /// Take frames for guests of the receiver on the NAT network: [`PeerResponse::Done`], then the sender's frames for as
    /// long as it has any. Each has its length before it (u32, little-endian, up to 65,559), and begins with a virtio-net
    /// header of 10 bytes. A newer stream of the same sender replaces an older one.
    TakeFrames,
    /// Tell how this migration goes, whose source is the receiver: [`PeerResponse::Done`], then a line of JSON for each
    /// reading, from its beginning until it ends.
    WatchProgress {
        /// The migration.
        migration: MigrationId,
    },
    /// A request for the leader that goes through a voter: from its origin to the voter, and from the voter to the leader.
    /// The response is that of the request. Released versions reject it.
    Relay(Box<Relayed>),
    /// Reserved, and always rejected. Removing it would renumber the later requests.
    ReadVolume {
        /// The migration.
        migration: MigrationId,
        /// A volume of its VM.
        volume: VolumeId,
    },
    /// Read a VM's disk lease, for a leader without access to the pool: [`PeerResponse::Text`] with the JSON array
    /// `[epoch, counter]`, unless the lease is unreadable or released.
    ReadDiskLease {
        /// The VM.
        guest: GuestId,
    },
    /// Read the key of an RBD pool: [`PeerResponse::Text`], if the receiver has it.
    ReadCephKey {
        /// The pool.
        pool: PoolId,
    },
    /// Read the last hour of the receiver's load, or that of a VM while it ran there: [`PeerResponse::Text`]. Released
    /// versions reject this request and the following ones.
    History {
        /// The VM.
        guest: Option<GuestId>,
    },
    /// Restart the receiver's daemon with the installed binary: [`PeerResponse::Done`] once that has been checked.
    Restart,
    /// A request about jobs, backups or the content of VMs.
    Data(Box<DataRequest>),
    /// Whether a recovery has removed the sender, which need not be a member: [`PeerResponse::Text`], with the receiver's
    /// name if it has.
    WasRecovered,
    /// Reset this VM of the receiver: [`PeerResponse::Done`].
    ResetGuest {
        /// The VM.
        guest: GuestId,
    },
    /// Read the serial output of this VM of the receiver: [`PeerResponse::Text`] with a [`SerialLog`](crate::api::SerialLog).
    SerialLog {
        /// The VM.
        guest: GuestId,
        /// The epoch and the offset at which the last response ended.
        after: Option<Box<(Epoch, u64)>>,
    },
    /// The token of this migration from the receiver to the sender, which keeps it out of the log because workers can read
    /// that: [`PeerResponse::Done`].
    MigrationToken(Box<(MigrationId, String)>),
    /// Issue the sender's next certificate for this public key, if the receiver has the CA key: [`PeerResponse::Text`] with
    /// the certificate in Base64.
    RenewCertificate(Vec<u8>),
    /// Read what the sender needs to use the receiver's kernel tunnel: [`PeerResponse::Text`] with an offer (TUN-05), if the
    /// receiver has a tunnel. Requires feature level 4.
    KernelTunnel,
    /// Connect this stream to a console of a VM, if a process of the receiver has the VM now: [`PeerResponse::Done`], then
    /// the session.
    ConsoleSession(Box<(GuestId, ConsoleSession)>),
    /// Open a tunnel between the nodes' forwarders, with this secret and these UDP ports of the sender: [`PeerResponse::Text`]
    /// with the receiver's ports, if its forwarder runs. Requires feature level 4.
    OpenTunnel(Box<([u8; 32], [u16; 4])>),
    /// A question about a broken checkpoint stream: [`PeerResponse::Standby`]. Requires feature level 5.
    Standby(Box<super::StandbyQuery>),
    /// Describe the receiver's host: [`PeerResponse::Text`] with a [`HostReport`](crate::api::HostReport) in JSON. Requires
    /// feature level 5.
    HostReport,
    /// Receive and retain this copy of a VM's memory, for a prepared drain: [`PeerResponse::Awaiting`]. Requires feature
    /// level 5.
    AwaitMemory(Box<crate::cluster::MemoryCopy>),
    /// Estimate how many bytes of these volumes still equal their images: [`PeerResponse::Text`] with a JSON object, keyed by
    /// volume ID. Requires feature level 5.
    ImageBytes(Vec<VolumeId>),
    /// Send this JSON command to a VM's guest agent: [`PeerResponse::Text`] with an [`AgentReply`](crate::process::AgentReply).
    /// Requires feature level 5.
    AgentCommand(Box<(GuestId, String)>),
    /// Read the serial log of a VM's last process on the receiver that has exited: [`PeerResponse::Text`], if there is one.
    /// Requires feature level 5.
    EndedSerialLog(GuestId),
    /// A request about the stored history. Requires feature level 5.
    StoredHistory(Box<super::HistoryRequest>),
}

/// A request about jobs, backups or the content of VMs. The response is a [`PeerResponse::Text`].
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum DataRequest {
    /// Read the key and the credentials of a backup target.
    Secret(TargetId),
    /// Read which regions of a VM's disks an exited process has written.
    Changes {
        /// The VM.
        guest: GuestId,
        /// The epoch of the process.
        epoch: Epoch,
        /// Only the writes after the capture with this number; 0 for all.
        since: u32,
    },
    /// Read the progress of a job of the receiver.
    Progress(JobId),
    /// Query the guest agent of a VM of the receiver.
    GuestAgent(GuestId),
    /// Read a volume: [`PeerResponse::Done`], then the stream of `GET /v1/volumes/{volume}/export`.
    Export(VolumeId),
    /// Read the revision of the receiver's own state, which needs no quorum.
    Revision,
    /// Check that the receiver's files of a volume can have this size, and extend the one that must grow before the commit.
    PrepareGrowth(VolumeId, u64),
    /// Read the receiver's audit log. The argument is an [`AuditQuery`](crate::api::AuditQuery) in JSON.
    Audit(String),
    /// Clone the receiver's replica for a job of the sender. Requires feature level 4.
    Clone(Box<CloneRequest>),
    /// Read the key of a receiver of notifications. Requires feature level 4.
    ReceiverKey(crate::id::ReceiverId),
    /// Ask whether the node has notified this receiver of a lost quorum. Requires feature level 4.
    QuorumAlert(crate::id::ReceiverId),
    /// Send a message that the sender could not deliver. Requires feature level 5.
    Notify(Box<RelayedNotification>),
    /// Read this region of the receiver's replica: [`PeerResponse::Done`], then its bytes. Requires feature level 5.
    Region(VolumeId, u64),
    /// Read the [`PoolUsage`](crate::api::PoolUsage) of the receiver's local pool. Requires feature level 5.
    PoolUsage(crate::id::PoolId),
    /// Read the [`DataUsage`](crate::api::DataUsage) of the receiver's copies of these volumes. Requires feature level 5.
    DataUsage(Vec<VolumeId>),
    /// Read the UDP flows of a NIC of the receiver (FWL-15). Requires feature level 5.
    Flows(Box<FlowQuery>),
}

/// Selects the UDP flows of a NIC.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct FlowQuery {
    /// The VM.
    pub guest: GuestId,
    /// The epoch of its process.
    pub epoch: Epoch,
    /// The NIC.
    pub mac: [u8; 6],
    /// Only the flows that had a packet within this time.
    pub active_within_ms: u32,
}

/// A message that another node delivers.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct RelayedNotification {
    /// The receiver of notifications.
    pub receiver: crate::id::ReceiverId,
    /// A [`Notification`](crate::api::Notification) in JSON.
    pub message: String,
}

/// One step in cloning a replica (BAK-21).
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct CloneRequest {
    /// The job's volume.
    pub volume: VolumeId,
    /// The step.
    pub step: CloneStep,
}

/// The steps of a clone, in their order.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum CloneStep {
    /// Share blocks from this offset on. The response is the offset for the next request, or `null` at the end.
    Share(u64),
    /// Write back, at these offsets, what the VM has overwritten since the capture.
    Restore(Vec<(u64, Vec<u8>)>),
    /// The clone now equals the job's volume.
    Finish,
    /// Before `Finish`: check these regions against these digests. Requires feature level 5.
    Verify(Vec<(u64, u64)>),
}

/// A request of a node that cannot reach the leader.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Relayed {
    /// The node that made the request.
    pub origin: NodeId,
    /// The request.
    pub request: LeaderRequest,
}

/// The requests that only the leader answers.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum LeaderRequest {
    /// See [`PeerRequest::Propose`].
    Propose(Vec<u8>),
    /// See [`PeerRequest::ReadRevision`].
    ReadRevision,
    /// See [`PeerRequest::Heartbeat`].
    Heartbeat(Vec<u8>),
}

impl From<LeaderRequest> for PeerRequest {
    fn from(request: LeaderRequest) -> Self {
        match request {
            LeaderRequest::Propose(bytes) => Self::Propose(bytes),
            LeaderRequest::ReadRevision => Self::ReadRevision,
            LeaderRequest::Heartbeat(bytes) => Self::Heartbeat(bytes),
        }
    }
}

/// A volume whose file is to be made.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct NewVolume {
    /// Its id, which is also the name of its file.
    pub id: VolumeId,
    /// Its pool, which the receiver reaches.
    pub pool: PoolId,
    /// Its size in bytes; 0 for that of its content.
    pub size_bytes: u64,
    /// Its content.
    pub source: VolumeSource,
}

/// The content of a new volume.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum VolumeSource {
    /// That of a disk image.
    Image(ImageId),
    /// What cloud-init reads.
    Seed(Seed),
}

/// The request of a machine to become a node.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct JoinRequest {
    /// The secret of a join token.
    pub secret: [u8; 16],
    /// The machine's public key: an uncompressed point of P-256, 65 bytes.
    pub public_key: Vec<u8>,
    /// The host's version.
    pub program: String,
    /// The name for the node.
    pub name: String,
    /// The highest feature level that the host supports. Released versions do not report one.
    #[rkyv(with = Optional<{ field::name("join.level") }>)]
    pub level: Option<FeatureLevel>,
    /// Whether the machine joins as a witness.
    #[rkyv(with = Optional<{ field::name("join.witness") }>)]
    pub witness: bool,
}
