//! Pools, volumes and images.

pub(super) mod export;
pub(super) mod images;
pub(super) mod pool;
pub(super) mod pool_space;
pub(super) mod pool_status;
pub(super) mod rbd;
pub(super) mod replica_text;
pub(super) mod replicas;
pub(super) mod retained;
pub(super) mod saved_blocks;
pub(super) mod volume;
