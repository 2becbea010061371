//! Answers each request on the serial port with a new entry of a history that is kept in memory and on a disk.
//!
//! An entry depends on the request and on its time of arrival, so a guest that was rolled back cannot reproduce it.

use super::Site;
use crate::cpu::CpuBlock;
use crate::disk::{Disk, Operation};
use crate::logic::block::{self, Found};
use crate::logic::random::mix;
use crate::schedule::Next;
use crate::virtio::Refused;
use crate::{line, serial};

/// Entry `n` is in block `n % BLOCKS`.
const BLOCKS: u64 = 16;
/// The serial port's interrupt is not routed.
const POLL_NS: u64 = 10_000_000;

/// The disk request in flight.
#[derive(Clone, Copy)]
enum Step {
    /// Reads this block at boot.
    Load(u64),
    /// Finds a write that the disk has lost.
    VerifyLast,
    /// Finds a write from a future that a rollback of memory has abandoned.
    VerifyNext,
    Write,
    Flush,
}

pub struct LedgerTask {
    disk: Disk,
    step: Option<Step>,
    /// What the disk must have. An entry's digest takes the place of the run.
    blocks: [Found; BLOCKS as usize],
    count: u64,
    digest: u64,
    next_digest: u64,
    wrong: u64,
}

impl LedgerTask {
    pub fn new(site: &mut Site<'_>, device: u32) -> Result<Self, Refused> {
        let disk = Disk::open(site, device, 4096, 1, 0, false)?;
        if disk.blocks < BLOCKS {
            return Err("disk-too-small");
        }
        let mut task = Self {
            disk,
            step: None,
            blocks: [Found::Empty; BLOCKS as usize],
            count: 0,
            digest: 0,
            next_digest: 0,
            wrong: 0,
        };
        task.send(Step::Load(0))?;
        Ok(task)
    }

    pub fn poll(&mut self, cpu: &CpuBlock, now: u64) -> Next {
        match self.advance(cpu, now) {
            Ok(()) if self.step.is_some() => Next::Interrupt,
            Ok(()) => Next::At(now + POLL_NS),
            Err(reason) => {
                line!(cpu, "error workload=ledger reason={reason}");
                Next::Done
            }
        }
    }

    fn advance(&mut self, cpu: &CpuBlock, now: u64) -> Result<(), Refused> {
        let Some(step) = self.step else {
            let Some(request) = serial::read() else {
                return Ok(());
            };
            // Half a word keeps the reply short.
            self.next_digest = mix(mix(self.digest << 8 | u64::from(request)) ^ now) >> 32;
            return self.send(Step::VerifyLast);
        };
        let slot = match self.disk.pop().transpose()? {
            None => return Ok(()),
            Some((_, false)) => return Err("disk-error"),
            Some((slot, true)) => slot,
        };
        self.step = None;
        let index = self.index(step);
        let found = block::read(self.disk.data(slot), index);
        let known = &mut self.blocks[index as usize];
        match step {
            Step::Load(_) => {
                *known = found;
                if let Found::Write { run, sequence } = found {
                    (self.count, self.digest) = (self.count, self.digest).max((sequence, run));
                }
                if index + 1 < BLOCKS {
                    return self.send(Step::Load(index + 1));
                }
                line!(cpu, "ledger-verify count={}", self.count);
                Ok(())
            }
            Step::VerifyLast => {
                self.wrong += u64::from(found != *known);
                self.send(Step::VerifyNext)
            }
            Step::VerifyNext => {
                self.wrong += u64::from(found != *known);
                self.send(Step::Write)
            }
            Step::Write => {
                *known = found;
                self.send(Step::Flush)
            }
            Step::Flush => {
                self.count += 1;
                let previous = core::mem::replace(&mut self.digest, self.next_digest);
                line!(
                    cpu,
                    "ledger count={} digest={} previous={previous} wrong={}",
                    self.count,
                    self.digest,
                    self.wrong
                );
                Ok(())
            }
        }
    }

    fn index(&self, step: Step) -> u64 {
        match step {
            Step::Load(index) => index,
            Step::VerifyLast => self.count % BLOCKS,
            Step::VerifyNext | Step::Write | Step::Flush => (self.count + 1) % BLOCKS,
        }
    }

    fn send(&mut self, step: Step) -> Result<(), Refused> {
        let (slot, index) = (self.disk.take().ok_or("queue-full")?, self.index(step));
        let operation = match step {
            Step::Write => {
                let data = self.disk.data(slot);
                block::stamp(data, index, self.next_digest, self.count + 1);
                Operation::Write
            }
            Step::Flush => Operation::Flush,
            Step::Load(_) | Step::VerifyLast | Step::VerifyNext => Operation::Read,
        };
        self.disk.submit(slot, operation, index);
        self.disk.kick();
        self.step = Some(step);
        Ok(())
    }
}
