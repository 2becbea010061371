//! Pools, volumes and images on this node, and the host paths that VMs may use.

pub(crate) mod allowed_paths;
pub(crate) mod directory;
pub(crate) mod images;
pub(crate) mod pool_space;
pub(crate) mod pools;
pub(crate) mod space_guard;
pub(crate) mod volume_gc;
pub(crate) mod volumes;
