//! What all long-running operations share (`docs/spec/operations.md`).
//!
//! | module | job |
//! |---|---|
//! | `conflicts` | the table of what excludes what |
//! | `activities` | what is in progress on a VM, and the checks against the table |
//! | `records` | opens and closes the records after each command |
//! | `lifecycle` | when an operation of each type begins and ends |
//! | `progress` | its phase, what it waits for, and how to cancel it |

mod activities;
mod conflicts;
mod lifecycle;
mod progress;
mod records;

pub use activities::Conflict;
pub use conflicts::{Activity, VmAction};
pub(crate) use lifecycle::resyncing;
pub use progress::{Cancellation, Progress};
