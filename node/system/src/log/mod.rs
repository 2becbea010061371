//! The log of a process that runs a guest. The guest, its peers and clients can cause messages, so [`Gated`]
//! limits how often each message is written, and [`GuestLog`] limits the size of the file.

mod file;
mod gate;
mod recent;

pub use file::GuestLog;
pub use file::shorten;
pub use gate::{Gate, Gated};
pub use recent::RecentWarnings;
