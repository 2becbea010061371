//! The exits of a vCPU, and how they are served.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use kvm_ioctls::VcpuExit;

use crate::bus::Bus;
use crate::fence::Fence;
use crate::memory::layout::CONFIG_DATA_PORT;

/// An event that a vCPU thread reports to the machine, once, before it pauses itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum VcpuEvent {
    /// A device asked to end the run; the device reports the reason through its own event.
    Yielded,
    /// The guest cannot continue.
    Crashed(Crash),
}

/// A guest that cannot continue, with the facts that help a person to find out why.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Crash {
    /// The cause of the crash.
    pub cause: CrashCause,
    /// The vCPU that crashed.
    pub vcpu: u32,
    /// That vCPU's registers, in several lines; or why they cannot be read.
    pub registers: String,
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
    /// The software processor reached code that it cannot run.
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

impl fmt::Display for Crash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "vcpu {}: {}", self.vcpu, self.cause)
    }
}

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

/// `KVM_EXIT_DIRTY_RING_FULL`, which kvm-ioctls does not name.
const EXIT_DIRTY_RING_FULL: u32 = 31;

/// Serves an exit. Guests probe for devices with accesses that no device answers: these read as
/// ones, and writes to them are ignored.
pub(crate) fn handle(exit: VcpuExit<'_>, outside: &Outside) -> Exit {
    let Outside { pio, mmio, .. } = outside;
    match exit {
        // KVM delivers a whole `rep insb` in one exit. Firmware reads this port so, and it has only one byte.
        VcpuExit::IoIn(CONFIG_DATA_PORT, data) => {
            for byte in data.chunks_mut(1) {
                pio.read(CONFIG_DATA_PORT.into(), byte);
            }
            Exit::Served
        }
        VcpuExit::IoIn(port, data) => {
            pio.read(port.into(), data);
            Exit::Served
        }
        VcpuExit::IoOut(port, data) => {
            pio.write(port.into(), data);
            Exit::Served
        }
        VcpuExit::MmioRead(address, data) => {
            mmio.read(address, data);
            Exit::Served
        }
        VcpuExit::MmioWrite(address, data) => {
            mmio.write(address, data);
            Exit::Served
        }
        VcpuExit::Intr | VcpuExit::Hlt | VcpuExit::IrqWindowOpen => Exit::Served,
        VcpuExit::Shutdown => Exit::Stopped(CrashCause::TripleFault),
        VcpuExit::InternalError => Exit::Stopped(CrashCause::InternalError { suberror: 0 }),
        VcpuExit::FailEntry(reason, _) => Exit::Stopped(CrashCause::FailEntry { reason }),
        VcpuExit::Unsupported(EXIT_DIRTY_RING_FULL) => Exit::RingFull,
        other => Exit::Stopped(CrashCause::UnknownExit {
            exit: format!("{other:?}"),
        }),
    }
}
