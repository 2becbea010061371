//! Subject `run`: one guest, from its start to its devices.

mod block;
mod memory;
mod start;

use super::{Part, image};

/// How long a program may take to show something that takes it seconds at worst.
const PATIENCE: std::time::Duration = std::time::Duration::from_secs(60);

/// The parts, by name.
pub(super) const PARTS: &[Part] = &[
    ("start", start::measure),
    ("idle memory and wakeups", memory::measure),
    ("virtio-blk read", block::reads),
    ("virtio-blk write", block::writes),
];
