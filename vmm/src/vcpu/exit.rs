//! The exits of a vCPU, and how they are served.

use std::fmt;

use godwit_vcpu_interface::{CrashCause, Exit, Outside};
use kvm_ioctls::VcpuExit;

use crate::kvm;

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

impl fmt::Display for Crash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "vcpu {}: {}", self.vcpu, self.cause)
    }
}

/// `KVM_EXIT_DIRTY_RING_FULL`, which kvm-ioctls does not name.
const EXIT_DIRTY_RING_FULL: u32 = 31;

/// Runs the guest until an exit, and serves it. Guests probe for devices with accesses that no device answers: these read as
/// ones, and writes to them are ignored.
pub(crate) fn serve_next(
    vcpu: &mut kvm::Vcpu,
    outside: &Outside,
) -> Result<Exit, kvm_ioctls::Error> {
    let Outside { pio, mmio, .. } = outside;
    Ok(match vcpu.run()? {
        VcpuExit::IoIn(port, _) => {
            for data in vcpu.port_accesses() {
                pio.read(port.into(), data);
            }
            Exit::Served
        }
        VcpuExit::IoOut(port, _) => {
            for data in vcpu.port_accesses() {
                pio.write(port.into(), data);
            }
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
        VcpuExit::Hyperv => {
            vcpu.handle_hyperv_exit();
            Exit::Served
        }
        VcpuExit::Intr | VcpuExit::Hlt | VcpuExit::IrqWindowOpen => Exit::Served,
        VcpuExit::Shutdown => Exit::Stopped(CrashCause::TripleFault),
        VcpuExit::InternalError => Exit::Stopped(CrashCause::InternalError {
            suberror: vcpu.internal_error(),
        }),
        VcpuExit::FailEntry(reason, _) => Exit::Stopped(CrashCause::FailEntry { reason }),
        VcpuExit::Unsupported(EXIT_DIRTY_RING_FULL) => Exit::RingFull,
        other => Exit::Stopped(CrashCause::UnknownExit {
            exit: format!("{other:?}"),
        }),
    })
}
