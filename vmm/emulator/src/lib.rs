//! The emulator, for hosts without KVM. It runs 1 to 8 vCPUs with x86-64 up to level 2, and emulates the
//! local and the I/O APIC, kvmclock and the other interfaces that guests of KVM use.
//!
//! ```text
//! physical page -> decode -> blocks of operations -> run 20 times -> compiled
//!                              ^ dropped when the page is written
//! ```
//!
//! Guest and host are both x86-64. So the host's own instructions compute results and flags, and guest memory has the
//! host's memory model, which makes locked instructions atomic between processors.
//!
//! **It does not isolate a guest as KVM does.** A bug in this crate is a bug in the process that runs the guest, and
//! has the rights of that process.

#![allow(unsafe_code)]

#[macro_use]
mod handlers;

mod alu;
mod apic;
mod arena;
mod asm;
mod clock;
mod code;
mod cpu;
mod debug;
mod decode;
#[cfg(test)]
mod difftest;
mod exception;
mod exec;
mod float;
mod interrupts;
mod jit;
mod jumps;
mod machine;
mod mmu;
mod msr;
mod native;
mod op;
mod pc;
mod ports;
mod rare;
mod segmented;
mod shape;
mod smp;
mod state;
mod string;
mod stubs;
mod system;
#[cfg(test)]
mod tests;

use std::fmt;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use godwit_memory::BitmapParts;
use godwit_memory::GuestRam;
use godwit_proto::state::clock::ClockState;
use godwit_proto::state::irqchip::IrqchipState;
use godwit_proto::state::vcpu::{CpuidEntry, VcpuState};
use godwit_vcpu_interface::boot::BootRegisters;
use godwit_vcpu_interface::{Exit, Outside};
use kvm_bindings::{kvm_regs, kvm_sregs};

use cpu::Cpu;
use machine::Machine;

pub use interrupts::InterruptPorts;

/// The most vCPUs of a guest.
pub const MAX_VCPUS: u32 = machine::MAX_VCPUS;

/// Why the software processor cannot do what it was asked.
#[derive(Debug, thiserror::Error)]
pub enum SoftwareError {
    /// The number of vCPUs is not possible.
    #[error("the emulator supports 1 to {MAX_VCPUS} vCPUs, not {vcpus}; use fewer vCPUs")]
    Vcpus {
        /// The requested number.
        vcpus: u32,
    },
    /// This process may not execute the code that it compiles.
    #[error(
        "cannot allocate memory for compiled code; the emulator needs executable shared memory, which a \
         security module or the sysctl vm.memfd_noexec may forbid"
    )]
    Executable(#[source] io::Error),
    /// The saved state has something that the software processor does not support.
    #[error("the emulator cannot resume from {what}")]
    State {
        /// The unsupported part.
        what: String,
    },
}

/// The part of a guest's machine that its processors share.
pub struct Vm {
    machine: Arc<Machine>,
    tells_writers: bool,
}

impl Vm {
    /// Creates a machine with `vcpus` processors and the memory `ram`. With `tells_writers`, the dirty log tells which
    /// vCPU wrote.
    ///
    /// # Errors
    /// [`SoftwareError::Vcpus`].
    pub fn new(vcpus: u32, ram: &GuestRam, tells_writers: bool) -> Result<Self, SoftwareError> {
        Ok(Self {
            machine: Machine::new(vcpus, ram)?,
            tells_writers,
        })
    }

    /// The number of pages that each vCPU was the first to write since the log was read, for the time since the last
    /// call; `None` unless the machine was created with `tells_writers`.
    pub fn written_by_vcpu(&self) -> Option<Vec<u64>> {
        self.tells_writers.then(|| self.machine.take_writers())
    }

    /// The interrupt controllers and doorbells, for devices.
    pub fn interrupts(&self) -> InterruptPorts {
        InterruptPorts(self.machine.clone())
    }

    /// Creates processor `index` in its power-on state.
    ///
    /// # Errors
    /// [`SoftwareError::Executable`].
    pub fn create_vcpu(&self, index: u32) -> Result<(Vcpu, Kicker), SoftwareError> {
        let id = index as usize;
        let cpu = Cpu::new(self.machine.clone(), id)?;
        let machine = self.machine.clone();
        Ok((Vcpu(cpu), Kicker { machine, id }))
    }

    /// Sets the number of processors that exist, which is at most that of [`Vm::new`]. None may be running.
    pub fn set_vcpus(&self, vcpus: u32) {
        self.machine.set_present(vcpus as usize);
    }

    /// Adds the PICs and the PIT, which a guest with a BIOS has already.
    pub fn add_pc_chips(&self) {
        self.machine.pc.get_or_init(pc::PcChips::new);
    }

    /// Makes video memory appear at `address`, below 4 GiB. Existing TLB entries still lead to it until the guest flushes them.
    pub fn move_video_memory(&self, address: u64) {
        self.machine.memory.move_video(address);
    }

    /// Starts or stops logging the pages that processors write.
    pub fn set_logging(&self, log_writes: bool) {
        self.machine.set_logging(log_writes);
    }

    /// The pages that processors have written since the last call, one bit per page, for the `len` bytes at guest
    /// address `start`.
    pub fn take_written(&self, start: u64, len: u64) -> Vec<u64> {
        self.machine.take_written(start, len)
    }

    /// Reads the devices' dirty log at guest address `start` through `take`. It also tells which decoded code is out of
    /// date.
    pub fn take_device_log(&self, start: u64, take: impl FnOnce() -> BitmapParts) -> BitmapParts {
        self.machine.take_device_log(start, take)
    }

    /// The state of the interrupt controllers, in KVM's format.
    pub fn save_irqchip(&self) -> IrqchipState {
        self.machine.save_irqchip()
    }

    /// Restores the state that [`Vm::save_irqchip`] or KVM returned.
    pub fn restore_irqchip(&self, state: &IrqchipState) {
        self.machine.restore_irqchip(state);
    }

    /// The current state of kvmclock.
    pub fn save_clock(&self) -> ClockState {
        self.machine.save_clock()
    }

    /// Sets kvmclock to `state` and lets it continue from there.
    pub fn restore_clock(&self, state: &ClockState) {
        self.machine.clock.set(state.clock_ns);
    }
}

/// A vCPU. It belongs to the thread that runs it.
pub struct Vcpu(Box<Cpu>);

impl Vcpu {
    /// The vCPU's number, which is also its APIC id.
    pub fn index(&self) -> u32 {
        self.0.id as u32
    }

    /// Sets the CPUID table.
    pub fn set_cpuid(&mut self, entries: Vec<CpuidEntry>) {
        self.0.set_cpuid(entries);
    }

    /// Runs the guest until a kick, a device or the guest itself ends the run. The guest accesses devices through
    /// `outside`; the number of these accesses is added to `exits`.
    pub fn run(&mut self, outside: &Arc<Outside>, exits: &AtomicU64) -> Exit {
        self.0.run(outside, exits)
    }

    /// Informs the guest's watchdogs that it was paused.
    pub fn mark_paused(&mut self) {
        self.0.tell_clock(true);
    }

    /// The complete state of the vCPU, with its TSC as of the moment when kvmclock showed `clock_ns`.
    pub fn save(&mut self, clock_ns: Option<u64>) -> VcpuState {
        self.0.save(clock_ns)
    }

    /// Restores the state that [`Vcpu::save`] or KVM returned.
    ///
    /// # Errors
    /// [`SoftwareError::State`].
    pub fn restore(
        &mut self,
        state: &VcpuState,
        clock_ns: Option<u64>,
    ) -> Result<(), SoftwareError> {
        self.0.restore(state, clock_ns)
    }

    /// Sets the registers for a kernel's entry.
    pub fn boot(&mut self, registers: &BootRegisters) {
        self.0.boot(registers);
    }

    /// The registers for the report about a crashed guest.
    pub fn registers(&self) -> (kvm_regs, kvm_sregs) {
        self.0.registers()
    }
}

impl fmt::Debug for Vcpu {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Vcpu").field(&self.0.id).finish()
    }
}

/// Makes a vCPU leave the guest, from any thread.
pub struct Kicker {
    machine: Arc<Machine>,
    id: usize,
}

impl Kicker {
    /// Makes the current run, or else the next one, return at once.
    pub fn raise(&self) {
        let mailbox = &self.machine.processors[self.id];
        mailbox.kicked.store(true, Ordering::SeqCst);
        mailbox.notice();
    }

    /// Allows the vCPU to enter the guest again.
    pub fn lower(&self) {
        let mailbox = &self.machine.processors[self.id];
        mailbox.kicked.store(false, Ordering::SeqCst);
    }
}

/// Locks `mutex`, also after a thread has panicked with it.
fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
