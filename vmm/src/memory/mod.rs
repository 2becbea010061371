//! Guest memory: `godwit-memory`, with its dirty log and the I/O of devices to it.

mod dirty;
pub(crate) mod io_ring;
pub(crate) mod iovec;

pub use dirty::DirtyLog;
pub use godwit_memory::*;
