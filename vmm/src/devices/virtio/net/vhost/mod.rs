//! vhost-net: a kernel thread moves the frames of each queue pair, instead of two worker threads.
//!
//! ```text
//!                       the guest has sent a frame, a second has passed, no suspension
//! activate --> workers ----------------------------------------------------------------> vhost-net
//!                      <----------------------------------------------------------------
//!                       a suspension, a change of MSI-X vectors, an error
//! ```
//!
//! The kernel's writes bypass the dirty log, so it never runs during a migration ([`crate::memory::untracked`]). Every
//! activation begins with the workers: they time the first frame, and resuming a VM does not wait for vhost-net.

mod backend;
mod files;
mod statistics;
mod switch;

pub use files::VHOST_VARIABLE;
pub(crate) use files::VhostFiles;
pub(super) use switch::{Switch, SwitchThread};
