//! The replicas of a volume in a local pool. `docs/spec/replication.md` has the rules.

use rkyv::{Archive, Deserialize, Serialize};
// The daemon passes these types to its processes as JSON.
use serde::{Deserialize as Decode, Serialize as Encode};

use super::{Pool, Volume};
use crate::field::{self, Required};
use crate::id::{Epoch, ImageId, NodeId, PoolId, Timestamp, VolumeId};
use crate::record;
use crate::record::Kind;
use crate::replica_file::DataGeneration;

/// Identifies a replica of one volume. IDs only increase, so a replica that was removed never returns.
pub type ReplicaId = u64;

/// The SHA-256 of the certificate that a process has generated for itself.
pub type CertificateDigest = [u8; 32];

/// The replicas of a volume, and who may write to them.
#[derive(Archive, Serialize, Deserialize, Decode, Encode, Clone, Debug, PartialEq, Eq)]
pub struct Replication {
    /// The number of replicas that the volume should have.
    pub wanted: u8,
    /// The pool that all replicas should be in. It differs from the volume's while the volume moves.
    pub pool: PoolId,
    /// Increases whenever the in-sync set or a writer changes.
    pub version: u64,
    /// The replicas. At least one is in sync.
    pub replicas: Vec<VolumeReplica>,
    /// Replicas whose files have yet to be deleted.
    pub removed: Vec<VolumeReplica>,
    /// The process that may write. Its replica, the primary, is in sync unless it [is detached](Self::is_detached).
    pub writer: VolumeWriter,
    /// The next writer, during a live migration or a move to another pool.
    pub successor: Option<VolumeWriter>,
    /// Whether the successor may take over at any time.
    pub is_handover_open: bool,
    /// The highest term that was assigned.
    pub last_term: u64,
    /// The highest replica ID that was assigned.
    pub last_replica: ReplicaId,
    /// The state of scrubbing.
    pub scrub: Scrub,
    /// What the volume was copied from. It may have been deleted since.
    #[rkyv(with = Required<{ field::name("repl.origin") }, 4>)]
    #[serde(skip)]
    pub origin: Option<VolumeOrigin>,
    /// A generation that every in-sync replica has reached (REP-15).
    #[rkyv(with = Required<{ field::name("repl.generation") }, 4>)]
    #[serde(default)]
    pub generation: DataGeneration,
    /// The replicas whose nodes must confirm them at this version before another replica is removed (REP-09).
    #[rkyv(with = Required<{ field::name("repl.unconfirmed") }, 4>)]
    #[serde(default)]
    pub unconfirmed: Vec<ReplicaId>,
    /// What scrubs have found and could not repair, until a user clears it (REP-28).
    #[rkyv(with = Required<{ field::name("repl.damage") }, 4>)]
    #[serde(skip)]
    pub damage: Option<VolumeDamage>,
    /// The takeover of a standby, until the writer has opened the primary.
    #[rkyv(with = Required<{ field::name("repl.rewind") }, 4>)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rewind: Option<Rewind>,
    /// The space that a new replica needs at least, as far as a copy that had to yield has shown (POOL-09).
    #[rkyv(with = Required<{ field::name("repl.copy-bytes") }, 5>)]
    #[serde(skip)]
    pub copy_bytes: u64,
    /// Whether a replica has failed a digest, and no scrub with another replica has finished since (DIG-04).
    #[rkyv(with = Required<{ field::name("repl.mismatch") }, 5>)]
    #[serde(skip)]
    pub has_mismatch: bool,
}

/// Tells the primary's server to give its undo log to a standby that takes over (REP-31).
#[derive(Archive, Serialize, Deserialize, Decode, Encode, Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rewind {
    /// The standby's term.
    pub term: u64,
    /// The checkpoint from which it resumes.
    pub checkpoint: u64,
}

/// One copy of a volume.
#[derive(Archive, Serialize, Deserialize, Decode, Encode, Clone, Debug, PartialEq, Eq)]
pub struct VolumeReplica {
    /// Its ID.
    pub id: ReplicaId,
    /// Its node.
    pub node: NodeId,
    /// Its pool.
    pub pool: PoolId,
    /// How current it is.
    pub sync: SyncState,
    /// When `sync` last changed.
    pub since: Timestamp,
    /// Whether its node has created its metadata file. Files that are missing afterwards were lost.
    pub is_created: bool,
    /// A term that its metadata is known to have reached. Files with a lower one were rolled back.
    pub term: u64,
    /// Whether it is removed as soon as enough others are in sync.
    pub is_retiring: bool,
    /// The replica that it replaces if the migration that added it completes.
    pub replaces: Option<ReplicaId>,
    /// Its server.
    pub server: Option<ReplicaServer>,
    /// Why its node cannot use its files.
    pub problem: Option<ReplicaProblem>,
    /// Why the writer has dropped it, or cannot resync it.
    pub error: Option<String>,
    /// The progress of a resync that has been running for a second or more.
    pub resync_percent: Option<u8>,
    /// The bytes that its current or last resync transferred, in both directions and before compression.
    pub resync_bytes: u64,
    /// Whether it is removed as soon as the others are confirmed, even if too few are left.
    #[rkyv(with = Required<{ field::name("replica.discard") }, 4>)]
    #[serde(default)]
    pub is_discarded: bool,
    /// Whether it may have the only good version of a block. It is then set aside instead of being overwritten or deleted.
    #[rkyv(with = Required<{ field::name("replica.disputed") }, 4>)]
    #[serde(default)]
    pub is_disputed: bool,
    /// The replica whose damage it may have inherited, and with which it shares one vote in a scrub (REP-16).
    #[rkyv(with = Required<{ field::name("replica.source") }, 4>)]
    #[serde(default)]
    pub source: Option<ReplicaId>,
}

/// What a volume was copied from, and may share blocks with (REP-25).
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum VolumeOrigin {
    /// A disk image.
    Image(ImageId),
    /// The disk of a VM or a snapshot, by the ID that users see.
    Volume(VolumeId),
}

/// How current a replica is.
#[derive(Archive, Serialize, Deserialize, Decode, Encode, Clone, Copy, Debug, PartialEq, Eq)]
pub enum SyncState {
    /// It has never had a complete copy.
    New,
    /// It has every flushed write.
    InSync,
    /// It was in sync once.
    Stale,
}

/// Why a node cannot use the files of a replica.
#[derive(Archive, Serialize, Deserialize, Decode, Encode, Clone, Debug, PartialEq, Eq)]
pub struct ReplicaProblem {
    /// The cause and the fix.
    pub reason: String,
    /// Whether the files were deleted, replaced or rolled back. Otherwise they are only inaccessible.
    pub is_lost: bool,
}

/// How a writer reaches a replica.
#[derive(Archive, Serialize, Deserialize, Decode, Encode, Clone, Debug, PartialEq, Eq)]
pub struct ReplicaServer {
    /// Its IP address and UDP port.
    pub address: String,
    /// Its certificate.
    pub certificate: CertificateDigest,
}

/// The right to write to a volume.
#[derive(Archive, Serialize, Deserialize, Decode, Encode, Clone, Copy, Debug, PartialEq, Eq)]
pub struct VolumeWriter {
    /// Orders the writers of the volume. A replica rejects a term below the highest that it has seen.
    pub term: u64,
    /// The replica that the writer reads.
    pub replica: ReplicaId,
    /// The epoch of the VM process. `None` while no VM runs: the replica's server is the writer then, and only resyncs.
    pub epoch: Option<Epoch>,
    /// The certificate of the process, once it has announced itself.
    pub certificate: Option<CertificateDigest>,
}

/// The state of scrubbing, which compares all blocks of the in-sync replicas.
#[derive(
    Archive, Serialize, Deserialize, Decode, Encode, Clone, Copy, Debug, Default, PartialEq, Eq,
)]
pub struct Scrub {
    /// Whether a scrub is waiting or in progress.
    pub is_requested: bool,
    /// The number of finished scrubs.
    pub count: u64,
    /// When the last one finished.
    pub finished: Option<Timestamp>,
    /// The bytes that the last one repaired.
    pub repaired_bytes: u64,
    /// The bytes that differed without a majority, and were left as they are.
    #[rkyv(with = Required<{ field::name("scrub.conflict") }, 4>)]
    #[serde(default)]
    pub conflict_bytes: u64,
    /// The term of a writer that must not scrub, or 0.
    #[rkyv(with = Required<{ field::name("scrub.barred") }, 4>)]
    #[serde(default)]
    pub barred_term: u64,
    /// When a scrub was canceled, if no other has finished since.
    #[rkyv(with = Required<{ field::name("scrub.canceled") }, 4>)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub canceled: Option<Timestamp>,
    /// The bytes without a majority that the scrub in progress has found so far.
    #[rkyv(with = Required<{ field::name("scrub.found") }, 4>)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub found_bytes: Option<u64>,
    /// Whether the requested scrub also checks and records digests (REP-23). That of a migration does not.
    #[rkyv(with = Required<{ field::name("scrub.audit") }, 4>)]
    #[serde(default)]
    pub uses_digests: bool,
    /// The result of the last scrub that did.
    #[rkyv(with = Required<{ field::name("scrub.digests") }, 4>)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub digests: Option<DigestCheck>,
    /// The damaged bytes that an unfinished scrub has reported.
    #[rkyv(with = Required<{ field::name("scrub.damaged") }, 4>)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub damaged_bytes: Option<u64>,
}

/// The result of checking a volume against its stored digests, after any repairs. It counts whole regions.
#[derive(
    Archive, Serialize, Deserialize, Decode, Encode, Clone, Copy, Debug, Default, PartialEq, Eq,
)]
pub struct DigestCheck {
    /// The bytes that match their digests.
    pub verified_bytes: u64,
    /// The bytes that have changed without a write.
    pub changed_bytes: u64,
    /// The bytes that could not be read.
    pub unreadable_bytes: u64,
    /// The offset of the first damaged region.
    pub first_damage: Option<u64>,
    /// Whether the primary could not store its digests, and has them only in memory.
    #[rkyv(with = Required<{ field::name("digests.unsaved") }, 4>)]
    #[serde(default)]
    pub is_unsaved: bool,
}

impl DigestCheck {
    /// The size of the regions that no replica has intact.
    #[must_use]
    pub const fn damaged_bytes(self) -> u64 {
        self.changed_bytes.saturating_add(self.unreadable_bytes)
    }
}

/// Damage that no replica could repair.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct VolumeDamage {
    /// The size of the damaged regions. Of several findings, it is the largest.
    pub bytes: u64,
    /// The offset of the first damaged region.
    pub offset: u64,
    /// When a scrub last found any.
    pub found: Timestamp,
}

/// Changes the replicas of a volume. Requires feature level 3.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct ReplicaCommand {
    /// The volume.
    pub volume: VolumeId,
    /// The change.
    pub change: ReplicaChange,
}
record!(ReplicaCommand, Kind::ReplicaCommand, version = 1);

/// A change of a volume's replicas.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum ReplicaChange {
    /// Set the number of replicas.
    SetWanted(u8),
    /// Move all replicas to another local pool. Naming the previous pool cancels a move.
    MovePool(PoolId),
    /// Make this replica the only one in sync, and accept the loss of newer writes.
    Recover(ReplicaId),
    /// Compare and repair the in-sync replicas.
    Scrub,
    /// Add a replica on this node, or keep the one that is retiring there.
    Add(NodeId),
    /// Remove this replica once enough others are in sync.
    Retire(ReplicaId),
    /// Remove this replica without waiting for a replacement. The primary must be known to work.
    Discard(ReplicaId),
    /// Make this in-sync replica the primary of a volume whose VM is not running.
    Promote(ReplicaId),
    /// From the node of a volume of a released version: the process with this epoch, if there is one, can mirror.
    Adopt(NodeId, Option<Epoch>),
    /// From a replica's node: its files exist and are valid. A volume's only replica has no server.
    Available(ReplicaId, Option<ReplicaServer>),
    /// From a replica's node: it cannot use the files.
    Unavailable(ReplicaId, ReplicaProblem),
    /// From a removed replica's node: the files are deleted.
    Erased(ReplicaId),
    /// From the node of the writer with this term.
    Report(u64, WriterReport),
    /// From a replica's node: it has checked the files after seeing this version. Requires feature level 4.
    Confirm(ReplicaId, u64),
    /// Stop the scrub. Requires feature level 4.
    CancelScrub,
    /// Forget the damage that scrubs have found. Requires feature level 4.
    ClearDamage,
    /// Give a plain volume a writer and metadata, so that it can have digests. Requires feature level 5.
    AddMetadata,
    /// From the node of this replica: see [`WriterReport::Mismatch`]. Requires feature level 5.
    Mismatch {
        /// The replica.
        replica: ReplicaId,
        /// The offset of the first region that fails its digest.
        offset: u64,
        /// The size of the regions that no replica has intact.
        lost_bytes: u64,
    },
    /// From a new replica's node: its copy must stop, because it has taken this many bytes that VMs need. Requires feature level 5.
    Yield(ReplicaId, u64),
    /// From a replica's node: it has shared its blocks, or has failed to for this reason. Requires feature level 5.
    Shared(ReplicaId, Option<String>),
}

/// What a writer proposes.
#[derive(Archive, Serialize, Deserialize, Decode, Encode, Clone, Debug, PartialEq, Eq)]
pub enum WriterReport {
    /// The writer has this certificate.
    Announce(CertificateDigest),
    /// This replica has stored the writer's term.
    Opened(ReplicaId),
    /// Add a replica to the in-sync set.
    Admit {
        /// The replica.
        replica: ReplicaId,
        /// The version that the writer has seen.
        version: u64,
        /// See [`VolumeReplica::resync_bytes`].
        bytes: u64,
        /// What its first copy has found.
        #[rkyv(with = Required<{ field::name("admit.damage") }, 5>)]
        #[serde(default, skip_serializing_if = "Option::is_none")]
        damage: Option<CopyDamage>,
    },
    /// Remove a replica from the in-sync set, or record why it cannot be resynced. Dropping the primary requires feature level 5.
    Drop {
        /// The replica.
        replica: ReplicaId,
        /// The version that the writer has seen.
        version: u64,
        /// The cause.
        reason: String,
    },
    /// A resync has advanced.
    Progress {
        /// The replica.
        replica: ReplicaId,
        /// See [`VolumeReplica::resync_percent`].
        percent: u8,
        /// See [`VolumeReplica::resync_bytes`].
        bytes: u64,
    },
    /// A scrub has finished.
    Scrubbed {
        /// The number of scrubs before it.
        count: u64,
        /// The bytes that were repaired.
        repaired_bytes: u64,
        /// See [`Scrub::conflict_bytes`].
        #[rkyv(with = Required<{ field::name("report.conflict") }, 4>)]
        #[serde(default)]
        conflict_bytes: u64,
        /// See [`Scrub::digests`].
        #[rkyv(with = Required<{ field::name("report.digests") }, 4>)]
        #[serde(default, skip_serializing_if = "Option::is_none")]
        digests: Option<DigestCheck>,
    },
    /// Every replica that is in sync at this version has stored this generation. Requires feature level 4.
    Generation(u64, DataGeneration),
    /// A resync would overwrite data that only this replica has. Requires feature level 4.
    Diverged(ReplicaId),
    /// From the writer's daemon: the process has format version 3, and its scrub would let the primary win. Requires feature level 4.
    CannotScrub,
    /// An unfinished scrub has found a difference without a majority. Requires feature level 4.
    Conflict {
        /// The number of scrubs before it.
        count: u64,
        /// See [`Scrub::found_bytes`].
        bytes: u64,
    },
    /// An unfinished scrub has found damage in a volume's only replica. Requires feature level 4.
    Damage {
        /// The number of scrubs before it.
        count: u64,
        /// See [`VolumeDamage::offset`].
        offset: u64,
        /// See [`Scrub::damaged_bytes`].
        bytes: u64,
    },
    /// A resync would overwrite a flush that may have completed. Requires feature level 4.
    UnconfirmedFlush(ReplicaId),
    /// A read outside a scrub has found wrong data. Requires feature level 5.
    Mismatch {
        /// Its offset.
        offset: u64,
        /// The size of the regions that no replica has intact. If it is 0, a scrub decides.
        lost_bytes: u64,
    },
}

/// The regions that a copy has found damaged on every replica.
#[derive(Archive, Serialize, Deserialize, Decode, Encode, Clone, Copy, Debug, PartialEq, Eq)]
pub struct CopyDamage {
    /// The offset of the first one.
    pub offset: u64,
    /// The size of all.
    pub bytes: u64,
}

/// A volume of which a node has a replica, in the node's desired state.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct DesiredVolume {
    /// The volume.
    pub volume: Volume,
    /// The pools of the node's replicas.
    pub pools: Vec<Pool>,
    /// The limit for each resync, in bytes per second; `None` for no limit.
    pub resync_rate: Option<u64>,
    /// Whether the node may delete its removed replicas. It may not while the primary is unavailable.
    pub may_erase: bool,
}

impl Replication {
    /// The most replicas that a user may ask for.
    pub const MAX_WANTED: u8 = 3;
    /// The most replicas at a time, including those that are being replaced.
    pub const MAX_REPLICAS: usize = 8;

    /// The state of a volume whose only file is in `pool` on `node`.
    #[must_use]
    pub fn new(node: NodeId, pool: PoolId, wanted: u8, now: Timestamp) -> Self {
        Self {
            wanted,
            pool,
            version: 1,
            replicas: vec![VolumeReplica {
                sync: SyncState::InSync,
                ..VolumeReplica::new(1, node, pool, now)
            }],
            removed: Vec::new(),
            writer: VolumeWriter {
                term: 1,
                replica: 1,
                epoch: None,
                certificate: None,
            },
            successor: None,
            is_handover_open: false,
            last_term: 1,
            last_replica: 1,
            scrub: Scrub::default(),
            origin: None,
            generation: DataGeneration::default(),
            unconfirmed: Vec::new(),
            damage: None,
            rewind: None,
            copy_bytes: 0,
            has_mismatch: false,
        }
    }

    /// Whether the volume has never had a second replica or a writer for its digests. It is then a file without metadata, and `writer` is not updated.
    #[must_use]
    pub const fn is_plain(&self) -> bool {
        self.last_replica == 1
    }

    /// Gives a plain volume a writer and a metadata file, as a second replica would.
    pub const fn add_metadata(&mut self) {
        if self.is_plain() {
            self.last_replica += 1;
        }
    }

    /// Whether no other replica than `id` has ever been complete.
    #[must_use]
    pub fn is_only_complete(&self, id: ReplicaId) -> bool {
        let mut others = self.replicas.iter().filter(|other| other.id != id);
        others.all(|other| other.sync == SyncState::New)
    }

    /// Whether the volume has one replica, and should have no other.
    #[must_use]
    pub const fn is_single(&self) -> bool {
        self.wanted == 1 && self.replicas.len() == 1
    }

    /// The replica with this ID.
    #[must_use]
    pub fn replica(&self, id: ReplicaId) -> Option<&VolumeReplica> {
        self.replicas.iter().find(|replica| replica.id == id)
    }

    /// The writer's replica.
    #[must_use]
    pub fn primary(&self) -> Option<&VolumeReplica> {
        self.replica(self.writer.replica)
    }

    /// The replicas that have every flushed write.
    pub fn in_sync(&self) -> impl Iterator<Item = &VolumeReplica> {
        self.replicas.iter().filter(|replica| replica.is_in_sync())
    }

    /// The best replica on `node`. A node has two only while the volume moves to another pool.
    #[must_use]
    pub fn on(&self, node: NodeId) -> Option<&VolumeReplica> {
        let found = self.replicas.iter().filter(|replica| replica.node == node);
        found.max_by_key(|replica| {
            (
                replica.is_in_sync(),
                replica.problem.is_none(),
                replica.pool == self.pool,
            )
        })
    }

    /// The writer, and its successor if there is one.
    pub fn writers(&self) -> impl Iterator<Item = VolumeWriter> + use<> {
        std::iter::once(self.writer).chain(self.successor)
    }

    /// Whether the writer has opened the primary, and no problem with it is known.
    #[must_use]
    pub fn is_primary_confirmed(&self) -> bool {
        self.primary()
            .is_some_and(|primary| primary.term == self.writer.term && primary.is_usable())
    }

    /// Whether the VM runs on the other replicas, because the primary's disk hangs or has failed (REP-33).
    #[must_use]
    pub fn is_detached(&self) -> bool {
        self.primary().is_some_and(|primary| !primary.is_in_sync())
    }

    /// Whether a scrub has found replicas that differ, and the user has yet to choose between them.
    #[must_use]
    pub fn has_dispute(&self) -> bool {
        self.replicas
            .iter()
            .filter(|replica| replica.is_disputed)
            .count()
            > 1
    }

    /// Adds a finding to the earlier ones, which it may overlap.
    pub fn add_damage(&mut self, new: VolumeDamage) {
        let known = self.damage.unwrap_or(new);
        self.damage = Some(VolumeDamage {
            bytes: known.bytes.max(new.bytes),
            offset: known.offset.min(new.offset),
            found: known.found.max(new.found),
        });
    }

    /// Whether the current writer may scrub.
    #[must_use]
    pub const fn can_scrub(&self) -> bool {
        self.scrub.barred_term != self.writer.term
    }

    /// Whether the volume is moving to another pool.
    #[must_use]
    pub fn is_moving(&self) -> bool {
        self.in_sync().any(|replica| replica.pool != self.pool)
    }
}

impl VolumeReplica {
    /// A replica without files.
    #[must_use]
    pub const fn new(id: ReplicaId, node: NodeId, pool: PoolId, now: Timestamp) -> Self {
        Self {
            id,
            node,
            pool,
            sync: SyncState::New,
            since: now,
            is_created: false,
            term: 0,
            is_retiring: false,
            replaces: None,
            server: None,
            problem: None,
            error: None,
            resync_percent: None,
            resync_bytes: 0,
            is_discarded: false,
            is_disputed: false,
            source: None,
        }
    }

    /// Whether it has every flushed write.
    #[must_use]
    pub fn is_in_sync(&self) -> bool {
        self.sync == SyncState::InSync
    }

    /// Whether a resync may overwrite it. Otherwise it is about to be retained as it is (RET-02).
    #[must_use]
    pub fn may_be_overwritten(&self) -> bool {
        !(self.is_disputed || self.is_discarded && self.sync == SyncState::Stale)
    }

    /// Replicas with the same origin are no evidence for each other's content.
    #[must_use]
    pub fn origin(&self) -> ReplicaId {
        self.source.or(self.replaces).unwrap_or(self.id)
    }

    /// Whether it is in sync and its node can use it.
    #[must_use]
    pub fn is_usable(&self) -> bool {
        self.is_in_sync() && self.problem.is_none()
    }
}

impl Volume {
    /// What a local volume was copied from.
    #[must_use]
    pub fn origin(&self) -> Option<VolumeOrigin> {
        self.replication.as_ref()?.origin
    }

    /// The damage that a user has yet to clear.
    #[must_use]
    pub fn damage(&self) -> Option<VolumeDamage> {
        self.replication.as_ref()?.damage
    }

    /// The replicas, unless the volume is [plain](Replication::is_plain).
    #[must_use]
    pub fn mirrored(&self) -> Option<&Replication> {
        self.replication
            .as_deref()
            .filter(|found| !found.is_plain())
    }

    /// The nodes that have every flushed write of a local volume. A node may occur twice.
    pub fn current_nodes(&self) -> impl Iterator<Item = NodeId> {
        let replicas = self.mirrored().into_iter().flat_map(Replication::in_sync);
        let is_detached = self.mirrored().is_some_and(Replication::is_detached);
        let home = self.node.filter(|_| !is_detached);
        let others =
            replicas.filter(move |replica| replica.is_usable() && Some(replica.node) != home);
        home.into_iter().chain(others.map(|replica| replica.node))
    }
}
