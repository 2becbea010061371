//! Prepares the file of a volume before the log has its new size (REP-13).

use godwit_proto::cluster::{Replication, Volume};
use godwit_proto::replica_file::ReplicaHeader;

use super::replica_files::recorded_size;
use super::{FileFacts, VolumeError};

/// Whether the `data` file of a volume, or of its primary, must be extended to `size_bytes` before that size is committed.
///
/// Without metadata it must, because a file that is shorter than its volume counts as truncated. With metadata it must not,
/// because a replica that is longer than its volume counts as modified.
///
/// # Errors
/// The file is incomplete, or larger than `size_bytes`, or `volume` is outdated.
pub fn before_growth(
    volume: &Volume,
    is_blank: bool,
    size_bytes: u64,
    data: Option<FileFacts>,
    header: Option<ReplicaHeader>,
) -> Result<bool, VolumeError> {
    let primary = volume.mirrored().and_then(Replication::primary);
    // The node may have created the metadata from a newer state than the caller's.
    if primary.is_none() && volume.node.is_some() && header.is_some() {
        return Err(VolumeError::UnexpectedMetadata);
    }
    let recorded = primary.and_then(|primary| recorded_size(primary, data, header));
    let least = recorded.unwrap_or(if is_blank { 0 } else { volume.size_bytes });
    match data.map_or(0, |data| data.size_bytes) {
        length if length < least => Err(VolumeError::Missing),
        length if length > size_bytes => Err(VolumeError::Larger(length)),
        // A blank volume gets its file too: a VM that starts before the commit would create it with the old size.
        _ => Ok(recorded.is_none()),
    }
}
