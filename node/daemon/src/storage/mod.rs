//! The storage tasks that need the Raft log, other nodes or VM processes. They decide when files change, and
//! [`godwit_storage::Storage`] changes them.

pub(crate) mod growth;
pub(crate) mod images;
pub(crate) mod local_pools;
mod pool_tasks;
pub(crate) mod pools;
pub(crate) mod rbd;
pub(crate) mod replicas;
pub(crate) mod retention;
pub(crate) mod scrub;
pub(crate) mod space_guard;
mod transfer;
pub(crate) mod volume_gc;
pub(crate) mod volumes;

/// The storage of a test node with the data directory `data`.
#[cfg(test)]
pub(crate) fn open_for_test(
    data: &crate::config::DataDir,
    allowed_paths: Option<&[std::path::PathBuf]>,
) -> godwit_storage::Storage {
    let node = godwit_proto::id::NodeId::from_bytes([9; 16]);
    godwit_storage::Storage::open(node, b"ca", data.storage_layout(), allowed_paths).unwrap()
}
