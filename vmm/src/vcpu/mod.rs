//! vCPU threads: running, stopping, saving.
//!
//! Each vCPU belongs to one thread, which takes requests from a channel; no other thread accesses it.
//!
//! ```text
//!            Run                        guest stops (power-off, reset, crash)
//!  Paused ---------> Running ------------------------------------------------.
//!     ^                 |                                                     |
//!     '-----------------'                                                     v
//!           Pause                                                   Paused, event reported
//! ```
//!
//! A thread that has a request for a running vCPU sends the request first and kicks after. The vCPU's
//! thread checks the channel after each exit. An idle vCPU sleeps inside `KVM_RUN`, a paused one in
//! the channel; neither spins.

pub(crate) mod exit;
mod thread;
mod throttle;

pub use exit::Crash;
pub(crate) use exit::VcpuEvent;
pub use godwit_vcpu_interface::CrashCause;
pub(crate) use godwit_vcpu_interface::{Exit, Outside};
pub(crate) use thread::{Restoring, VcpuError, VcpuHandle, VcpuShared};
pub(crate) use throttle::Throttle;
