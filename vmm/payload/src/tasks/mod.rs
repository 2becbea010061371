//! The workloads.

mod added_disk;
mod added_memory;
mod balloon;
mod blk;
mod blk_bench;
mod cache;
mod chase;
mod check;
mod console;
mod dirty;
mod finish;
mod heartbeat;
mod hot_plug;
mod ledger;
mod marks;
mod net;
mod regs;
mod rng;
mod tpm;
mod watchdog;

pub use balloon::BalloonTask;
pub use blk::BlkTask;
pub use blk_bench::BlkBenchTask;
pub use cache::CacheTask;
pub use chase::ChaseTask;
pub use check::CheckTask;
pub use console::ConsoleTask;
pub use dirty::DirtyTask;
pub use finish::Finish;
pub use heartbeat::Heartbeat;
pub use hot_plug::HotPlugTask;
pub use ledger::LedgerTask;
pub use net::NetTask;
pub use regs::RegsTask;
pub use rng::RngTask;
pub use tpm::TpmTask;
pub use watchdog::{PanicTask, WatchdogTask};

use crate::cpu::CpuBlock;
use crate::logic::span::Span;
use crate::pci::Pci;
use crate::schedule::Next;

/// Where a task that drives a device is set up.
pub struct Site<'a> {
    /// The processor that sets it up.
    pub me: &'a CpuBlock,
    /// The one that will run it, and takes its interrupts.
    pub cpu: &'a CpuBlock,
    pub pci: Pci,
    pub free: &'a mut Span,
}

/// One workload on one processor.
#[allow(clippy::large_enum_variant)] // each lives alone in a page
pub enum Task {
    Heartbeat(Heartbeat),
    Dirty(DirtyTask),
    Chase(ChaseTask),
    Check(CheckTask),
    Regs(RegsTask),
    Blk(BlkTask),
    BlkBench(BlkBenchTask),
    Cache(CacheTask),
    Net(NetTask),
    Rng(RngTask),
    Console(ConsoleTask),
    HotPlug(HotPlugTask),
    Balloon(BalloonTask),
    Watchdog(WatchdogTask),
    Panic(PanicTask),
    Tpm(TpmTask),
    Ledger(LedgerTask),
    Finish(Finish),
}

impl Task {
    /// Does a little, then says when it wants to do more.
    pub fn poll(&mut self, cpu: &CpuBlock, now: u64) -> Next {
        match self {
            Self::Heartbeat(task) => task.poll(cpu, now),
            Self::Dirty(task) => task.poll(cpu, now),
            Self::Chase(task) => task.poll(cpu, now),
            Self::Check(task) => task.poll(cpu, now),
            Self::Regs(task) => task.poll(cpu, now),
            Self::Blk(task) => task.poll(cpu, now),
            Self::BlkBench(task) => task.poll(cpu, now),
            Self::Cache(task) => task.poll(cpu, now),
            Self::Net(task) => task.poll(cpu, now),
            Self::Rng(task) => task.poll(cpu, now),
            Self::Console(task) => task.poll(cpu, now),
            Self::HotPlug(task) => task.poll(cpu, now),
            Self::Balloon(task) => task.poll(cpu, now),
            Self::Watchdog(task) => task.poll(cpu, now),
            Self::Panic(task) => task.poll(cpu, now),
            Self::Ledger(task) => task.poll(cpu, now),
            Self::Tpm(task) => task.poll(cpu, now),
            Self::Finish(task) => task.poll(cpu, now),
        }
    }

    /// Will be done without being told.
    pub fn ends_by_itself(&self) -> bool {
        match self {
            Self::Blk(task) => task.ends_by_itself(),
            Self::Net(task) => task.ends_by_itself(),
            Self::BlkBench(_) | Self::Rng(_) => true,
            Self::Heartbeat(_)
            | Self::Dirty(_)
            | Self::Cache(_)
            | Self::Chase(_)
            | Self::Check(_)
            | Self::Regs(_)
            | Self::Console(_)
            | Self::HotPlug(_)
            | Self::Balloon(_)
            | Self::Watchdog(_)
            | Self::Panic(_)
            | Self::Tpm(_)
            | Self::Ledger(_)
            | Self::Finish(_) => false,
        }
    }
}
