//! Prepares the files of a volume for a start. The caller [reconciles](super::reconcile()) them first.

use godwit_proto::cluster::{Volume, project_name};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{Epoch, NodeId};

use super::files::{FileOp, TransitName, VolumeFiles};
use crate::state::may_be_created_blank;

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
    /// The log no longer says that the volume is here.
    Outdated,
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
