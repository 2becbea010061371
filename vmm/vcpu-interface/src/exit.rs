//! What a vCPU runs with, and why it returns.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use crate::bus::Bus;
use crate::fence::Fence;

/// Why a vCPU returned to its thread.
#[derive(Debug, PartialEq, Eq)]
pub enum Exit {
    /// The exit has been served: enter the guest again, unless a request comes first.
    Served,
    /// The thread was kicked because it has a request.
    Kicked,
    /// The dirty ring is full: harvest it, then enter the guest again.
    RingFull,
    /// The guest cannot continue.
    Stopped(CrashCause),
}

/// What a vCPU can access outside of guest memory, and what keeps it out of the guest.
pub struct Outside {
    /// The port I/O bus.
    pub pio: Bus,
    /// The memory-mapped I/O bus.
    pub mmio: Bus,
    /// Keeps vCPUs out of the guest after its deadline.
    pub fence: Arc<Fence>,
    /// Set by a device whose register ends the run (power-off, reset): the vCPU that wrote to it
    /// does not continue.
    pub yield_requested: Arc<AtomicBool>,
}

/// Why a guest cannot continue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CrashCause {
    /// The guest faulted while handling a double fault; real hardware would reset.
    TripleFault,
    /// KVM could not continue (`KVM_EXIT_INTERNAL_ERROR`), with its suberror: 1 emulation failed, 2
    /// two exceptions at once, 3 event delivery, 4 unexpected exit.
    InternalError {
        /// The suberror.
        suberror: u32,
    },
    /// The processor refused the guest's state (`KVM_EXIT_FAIL_ENTRY`).
    FailEntry {
        /// The hardware's reason.
        reason: u64,
    },
    /// KVM exited for a reason that this program does not know.
    UnknownExit {
        /// KVM's description.
        exit: String,
    },
    /// `KVM_RUN` itself failed.
    RunFailed {
        /// The kernel's error.
        error: String,
    },
    /// The emulator reached code that it cannot run.
    NotRunnable {
        /// The code and its address: an instruction that is not implemented, or an address without
        /// memory.
        code: String,
    },
    /// Guest memory could not be provided, for instance because a snapshot's page is damaged.
    Memory {
        /// What is wrong.
        error: String,
    },
}

impl fmt::Display for CrashCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::TripleFault => f.write_str("triple fault"),
            Self::InternalError { suberror } => {
                write!(f, "KVM internal error, suberror {suberror}")?;
                match suberror {
                    1 => f.write_str(" (instruction emulation failed)"),
                    2 => f.write_str(" (simultaneous exceptions)"),
                    3 => f.write_str(" (exit during event delivery)"),
                    4 => f.write_str(" (unexpected exit)"),
                    _ => Ok(()),
                }
            }
            Self::FailEntry { reason } => {
                write!(f, "VM entry failed, hardware reason {reason:#x}")
            }
            Self::UnknownExit { exit } => write!(f, "unknown KVM exit: {exit}"),
            Self::RunFailed { error } => write!(f, "KVM_RUN failed: {error}"),
            Self::NotRunnable { code } => write!(f, "the emulator cannot run {code}"),
            Self::Memory { error } => write!(f, "guest memory is not available: {error}"),
        }
    }
}
