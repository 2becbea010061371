//! Prepares the files of a volume for a start or a migration. The caller [reconciles](super::reconcile()) them first.

use godwit_proto::cluster::{Migration, MigrationPhase, Volume, project_name};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{Epoch, MigrationId, NodeId};

use super::files::{Direction, FileOp, TransitName, VolumeFiles};
use crate::state::{State, may_be_created_blank};

/// Why a volume cannot be used on this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VolumeError {
    /// The volume has data, and its file is missing or too short.
    Missing,
    /// The file has this many bytes, which is more than the size to which the volume should grow.
    Larger(u64),
    /// The file has replica metadata, although this node's state says that the volume has never had a second replica.
    UnexpectedMetadata,
    /// This file competes with another for being the volume.
    Conflict(TransitName),
    /// The log no longer says that the volume is here, or that it migrates here.
    Outdated,
    /// A process uses a file of the volume in the directory to which it should migrate.
    InUse,
    /// The directory to which a stopped VM should migrate has a file of the volume, which may be the source's own.
    Occupied,
}

impl VolumeError {
    /// The error for users. `directory` is the path of the pool on this node.
    #[must_use]
    pub fn coded(&self, volume: &Volume, directory: &str) -> CodedError {
        let (name, path) = (&volume.meta.name, format!("{directory}/{}", volume.id));
        let (text, fix) = match self {
            Self::Missing => (
                format!("the file of volume {name} is missing or incomplete: {path}"),
                format!(
                    "mount the pool's file system, or restore the file under another name and then rename it; to fill \
                     the missing part with zeros instead, run `truncate -s {} FILE` on that path",
                    volume.size_bytes
                ),
            ),
            Self::Larger(length) => (
                format!("the file of volume {name} already has {length} bytes, more than the requested size: {path}"),
                format!(
                    "it was enlarged by hand, or by a resize that the cluster has no record of; run `godwit volume resize {name} --size {}`; \
                     if that exceeds the project's quota, first raise it with `godwit project set {} --disk SIZE`",
                    length.next_multiple_of(512),
                    project_name::project(name)
                ),
            ),
            Self::UnexpectedMetadata => (
                format!("volume {name} is getting replicas, or {path}.replica is a leftover"),
                "try again; if the volume has one replica and the error persists, move that file away".into(),
            ),
            Self::Conflict(copy) => (
                format!(
                    "volume {name} has conflicting copies in {directory}, such as {copy}, and the cluster cannot \
                     determine which is current"
                ),
                format!(
                    "compare the files whose names begin with {}, including any hidden under the pool's mount point; \
                     rename the correct one to that name, and move the others out of the directory",
                    volume.id
                ),
            ),
            Self::Outdated => (
                format!("volume {name} is no longer assigned to this node"),
                "try again".into(),
            ),
            Self::Occupied => (
                format!("volume {name} cannot migrate to this node: {path} already exists"),
                "if both nodes use the same directory, create a shared pool for it; otherwise move that leftover file away".into(),
            ),
            Self::InUse => (
                format!("volume {name} cannot migrate to this node: {path} exists and is in use"),
                "if both nodes use the same directory, create a shared pool for it".into(),
            ),
        };
        CodedError::new(ErrorCode::Disk, text).with_fix(fix)
    }
}

/// Decides whether a VM may boot on `me` under `epoch` from the `files` of a volume, local or shared.
///
/// # Errors
/// The VM would boot from zeros in place of its data, or from one of several copies.
pub fn before_boot(
    volume: &Volume,
    me: NodeId,
    epoch: Epoch,
    files: &VolumeFiles,
) -> Result<Vec<FileOp>, VolumeError> {
    if volume.node.is_some_and(|node| node != me) {
        return Err(VolumeError::Outdated);
    }
    if let Some((copy, _)) = files.transit.first() {
        return Err(VolumeError::Conflict(*copy));
    }
    let found_bytes = files.main.map_or(0, |main| main.size_bytes);
    if found_bytes < volume.size_bytes && !may_be_created_blank(volume, epoch) {
        return Err(VolumeError::Missing);
    }
    check_length(volume, found_bytes, 0)?;
    // An operator may have given a blank volume a smaller image.
    let create = (found_bytes < volume.size_bytes).then(|| FileOp::Create {
        name: volume.id.to_string(),
        size_bytes: volume.size_bytes,
    });
    Ok(create.into_iter().collect())
}

/// Checks that a VM would not get more space from a file of `found_bytes` than its project's quota has counted.
/// `committed_bytes` is a size that the node knows to be committed, which may be newer than `volume`, or 0.
///
/// # Errors
/// The file is larger than the volume.
pub fn check_length(
    volume: &Volume,
    found_bytes: u64,
    committed_bytes: u64,
) -> Result<(), VolumeError> {
    // Below level 4, the file grows before the quota is checked. Files in `default` may have been enlarged by hand.
    if found_bytes > volume.size_bytes.max(committed_bytes)
        && found_bytes != volume.reserved_bytes()
        && project_name::project(&volume.meta.name) != project_name::DEFAULT
    {
        return Err(VolumeError::Larger(found_bytes));
    }
    Ok(())
}

/// Clears the way for the copy that `migration` brings to `me`, and creates its file. Afterwards it is this node's only
/// arriving copy of the volume, so that an earlier attempt can never be mistaken for it.
///
/// `is_main_locked` says whether a process has locked the file that is named after the volume.
///
/// # Errors
/// The migration has ended, or the source uses this very directory.
pub fn before_arrival(
    state: &State,
    me: NodeId,
    migration: MigrationId,
    files: &VolumeFiles,
    is_main_locked: bool,
) -> Result<Vec<FileOp>, VolumeError> {
    let is_pending =
        |found: &&Migration| found.target == me && found.phase == MigrationPhase::Prepared;
    let pending = state.migration(migration).filter(is_pending);
    let pending = pending.ok_or(VolumeError::Outdated)?;
    // Only this makes every copy here outdated.
    let volume = state.volume(files.volume);
    let volume = volume.filter(|volume| volume.node == Some(pending.source));
    let volume = volume.ok_or(VolumeError::Outdated)?;

    let mut ops = Vec::new();
    let mut links = files.of(Direction::Leaving);
    if links.any(|(_, link)| files.is_main(link)) {
        ops.push(FileOp::remove(&volume.id));
    } else if files.main.is_some() {
        if is_main_locked {
            return Err(VolumeError::InUse);
        }
        // No process locks the disk of a stopped VM.
        if pending.offline {
            return Err(VolumeError::Occupied);
        }
        // Nothing says where this file came from, so it is kept for the operator.
        let aside = format!("{}.stale.{migration}", volume.id);
        ops.push(FileOp::rename(&volume.id, &aside));
    }
    ops.extend(files.transit.iter().map(|(name, _)| FileOp::remove(name)));
    let copy = TransitName {
        volume: volume.id,
        direction: Direction::Arriving,
        migration,
        node: me,
    };
    ops.push(FileOp::Create {
        name: copy.to_string(),
        size_bytes: volume.size_bytes,
    });
    Ok(ops)
}

/// Records that the file of a volume leaves `me` by `migration`, which permits its deletion afterwards.
#[must_use]
pub fn before_departure(me: NodeId, migration: MigrationId, files: &VolumeFiles) -> Vec<FileOp> {
    let link = TransitName {
        volume: files.volume,
        direction: Direction::Leaving,
        migration,
        node: me,
    };
    let is_linked = files.transit.iter().any(|(name, _)| *name == link);
    // With conflicting copies, the VM may be using another file than the main one.
    let is_certain = files.main.is_some() && files.of(Direction::Arriving).next().is_none();
    let op = (is_certain && !is_linked).then(|| FileOp::Link {
        name: files.volume.to_string(),
        to: link.to_string(),
    });
    op.into_iter().collect()
}
