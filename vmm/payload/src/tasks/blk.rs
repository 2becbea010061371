//! Writes numbered blocks and reads them back: no acknowledged write may be
//! missing, no write may come twice. See `logic::block`.

use super::Site;
use super::added_disk::Label;
use crate::cpu::CpuBlock;
use crate::disk::{Disk, Operation};
use crate::line;
use crate::logic::block::{self, Found, Survey, Verdict};
use crate::logic::random::Random;
use crate::logic::rate::Rate;
use crate::logic::workload::Blk;
use crate::schedule::Next;
use crate::virtio::Refused;

/// Requests in flight; fewer than `MIN_BLOCKS`.
pub(super) const DEPTH: usize = 8;
const MIN_BLOCKS: u64 = 2 * DEPTH as u64;
/// Most blocks in use, so that the first reading ends soon.
const MAX_BLOCKS: u64 = 4096;
/// Failed requests before the task gives up.
const MAX_ERRORS: u64 = 64;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Request {
    Idle,
    Survey { index: u64 },
    Write { sequence: u64 },
    Read { index: u64, acknowledged: u64 },
    Flush { up_to: u64 },
    Probe { index: u64 },
}

pub struct BlkTask {
    disk: Disk,
    options: Blk,
    /// Set for a disk that was added, and that no option has named.
    label: Option<Label>,
    /// The survey found a block that is neither zero nor ours.
    has_other_data: bool,
    /// A block to read only to see that it exists.
    probe: Option<u64>,
    blocks: u64,
    requests: [Request; DEPTH],
    survey: Survey,
    surveying: bool,
    /// The first block that the survey has not requested.
    unread: u64,
    /// This run: one more than the newest that the disk knew.
    run: u64,
    /// First and next sequence number of this run.
    first: u64,
    next: u64,
    random: Random,
    rate: Rate,
    writes: u64,
    reads: u64,
    verified: u64,
    lost: u64,
    repeated: u64,
    foreign: u64,
    errors: u64,
    /// Writes known to be on the disk after a flush.
    durable: u64,
    unflushed: u64,
    every: u64,
    report: u64,
}

impl BlkTask {
    pub fn new(site: &mut Site<'_>, options: Blk, every: u64) -> Result<Self, Refused> {
        let depth = DEPTH as u16;
        let disk = Disk::open(
            site,
            options.device,
            options.block,
            depth,
            options.size,
            options.poll,
        )?;
        Self::over(disk, options, None, every)
    }

    /// Uses a disk that is open for `DEPTH` requests and has none in flight.
    pub(super) fn over(
        mut disk: Disk,
        options: Blk,
        label: Option<Label>,
        every: u64,
    ) -> Result<Self, Refused> {
        disk.spread(options.stride);
        let blocks = disk.blocks.min(MAX_BLOCKS);
        if blocks < MIN_BLOCKS {
            return Err("disk-too-small");
        }
        if disk.read_only && !options.verify_only {
            return Err("disk-read-only");
        }
        Ok(Self {
            blocks,
            disk,
            options,
            label,
            has_other_data: false,
            probe: None,
            requests: [Request::Idle; DEPTH],
            survey: Survey::new(blocks),
            surveying: true,
            unread: 0,
            run: 0,
            first: 0,
            next: 0,
            random: Random::new(1),
            rate: Rate::new(options.rate),
            writes: 0,
            reads: 0,
            verified: 0,
            lost: 0,
            repeated: 0,
            foreign: 0,
            errors: 0,
            durable: 0,
            unflushed: 0,
            every,
            report: 0,
        })
    }

    pub fn ends_by_itself(&self) -> bool {
        self.options.verify_only
    }

    pub(super) fn disk(&mut self) -> &mut Disk {
        &mut self.disk
    }

    /// Reads this block soon. A failure counts as an error.
    pub(super) fn probe(&mut self, index: u64) {
        self.probe = Some(index);
    }

    /// Replaces `poll` before an eject. True once all writes are flushed and reported, or the disk keeps failing.
    pub(super) fn drain(&mut self, cpu: &CpuBlock, now: u64) -> bool {
        self.collect();
        if self.errors <= MAX_ERRORS && self.requests != [Request::Idle; DEPTH] {
            return false;
        }
        // It has not written.
        if self.run == 0 {
            return true;
        }
        let up_to = self.acknowledged();
        if self.errors <= MAX_ERRORS && self.disk.can_flush && self.durable < up_to {
            self.send(Request::Flush { up_to });
            self.disk.kick();
            return false;
        }
        self.say(cpu, now);
        true
    }

    fn collect(&mut self) {
        while let Some(back) = self.disk.pop() {
            match back {
                Ok((slot, done)) => self.finish(slot, done),
                Err(_) => self.repeated += 1,
            }
        }
    }

    pub fn poll(&mut self, cpu: &CpuBlock, now: u64) -> Next {
        self.collect();
        if self.errors > MAX_ERRORS {
            line!(
                cpu,
                "error blk={} reason=too-many-errors",
                self.options.device
            );
            return Next::Done;
        }
        if self.surveying {
            if self.survey.finished() {
                return self.begin(cpu, now);
            }
            // Concurrent requests, because each round trip takes milliseconds on a busy host.
            let first = self.unread;
            while self.unread < self.blocks && self.send(Request::Survey { index: self.unread }) {
                self.unread += 1;
            }
            if self.unread > first {
                self.disk.kick();
            }
            return if self.options.poll {
                Next::Busy
            } else {
                Next::Interrupt
            };
        }
        let sent = self.send_due(now);
        if sent {
            self.disk.kick();
        }
        if now >= self.report {
            self.say(cpu, now);
        }
        if self.options.poll || sent {
            return Next::Busy;
        }
        // Either full, waiting for the device, or ahead of the rate.
        Next::At(
            self.rate
                .next(now)
                .map_or(self.report, |time| time.min(self.report)),
        )
    }

    /// The disk was read; start to write, or stop.
    fn begin(&mut self, cpu: &CpuBlock, now: u64) -> Next {
        self.surveying = false;
        let (survey, complete) = (self.survey, self.survey.complete());
        let found = format_args!(
            "blocks={} last={} complete={complete} empty={} bad={} run={}",
            self.blocks, survey.last, survey.empty, survey.bad, survey.run
        );
        match &self.label {
            None => line!(cpu, "blk-verify device={} {found}", self.options.device),
            Some(label) if self.has_other_data => {
                line!(cpu, "hot-plug unused {label} reason=has-data");
                return Next::Done;
            }
            Some(label) => line!(cpu, "added-blk-verify {label} {found} time_ns={now}"),
        }
        if self.options.verify_only {
            return Next::Done;
        }
        // Writes that were in flight when the last run ended may be missing
        // in between; they are done again so that no hole stays.
        self.run = self.survey.run + 1;
        self.first = match self.label {
            None => complete.max(survey.last.saturating_sub(DEPTH as u64)) + 1,
            // Also after a power cut, so that `durable` never counts past a gap.
            Some(_) => complete + 1,
        };
        self.next = self.first;
        self.rate.start(now);
        self.report = now + self.every;
        Next::Busy
    }

    fn send_due(&mut self, now: u64) -> bool {
        let mut sent = false;
        if let Some(index) = self.probe
            && self.send(Request::Probe { index })
        {
            self.probe = None;
            return true;
        }
        if self.disk.can_flush && self.options.flush != 0 && self.unflushed >= self.options.flush {
            sent |= self.send(Request::Flush {
                up_to: self.acknowledged(),
            });
            if sent {
                self.unflushed = 0;
            }
        }
        // As many reads as writes.
        let mut due = self.rate.due(now).min(DEPTH as u64);
        while due > 0 && self.reads >= self.writes.saturating_sub(DEPTH as u64) {
            // A write must not overtake an earlier one to the same block.
            let oldest = self.acknowledged() + 1;
            if self.next - oldest >= self.blocks
                || !self.send(Request::Write {
                    sequence: self.next,
                })
            {
                break;
            }
            self.next += 1;
            self.rate.done(1);
            due -= 1;
            sent = true;
        }
        while self.reads < self.writes {
            // One of the last writes to each block.
            let oldest = self.first.max(self.next.saturating_sub(self.blocks));
            let sequence = oldest + self.random.below(self.next - oldest);
            if self.requests.contains(&Request::Write { sequence }) {
                break;
            }
            let index = sequence % self.blocks;
            if !self.send(Request::Read {
                index,
                acknowledged: sequence,
            }) {
                break;
            }
            self.reads += 1;
            sent = true;
        }
        sent
    }

    /// The last write before the oldest in flight.
    fn acknowledged(&self) -> u64 {
        let in_flight = self.requests.iter().filter_map(|request| match request {
            Request::Write { sequence } => Some(*sequence),
            _ => None,
        });
        in_flight.min().unwrap_or(self.next) - 1
    }

    /// False when too many requests are in flight.
    fn send(&mut self, request: Request) -> bool {
        let Some(slot) = self.disk.take() else {
            return false;
        };
        let (operation, index) = match request {
            Request::Write { sequence } => {
                let index = sequence % self.blocks;
                block::stamp(self.disk.data(slot), index, self.run, sequence);
                (Operation::Write, index)
            }
            Request::Read { index, .. } | Request::Survey { index } | Request::Probe { index } => {
                (Operation::Read, index)
            }
            Request::Flush { .. } | Request::Idle => (Operation::Flush, 0),
        };
        self.disk.submit(slot, operation, index);
        self.requests[usize::from(slot)] = request;
        true
    }

    fn finish(&mut self, slot: u16, done: bool) {
        let request = core::mem::replace(&mut self.requests[usize::from(slot)], Request::Idle);
        if !done {
            self.errors += 1;
            // Neither may leave a gap.
            let is_repeated = matches!(request, Request::Write { .. } | Request::Survey { .. });
            if is_repeated && self.send(request) {
                self.disk.kick();
            }
            return;
        }
        match request {
            Request::Survey { index } => {
                let found = block::read(self.disk.data(slot), index);
                self.has_other_data |=
                    found == Found::Empty && self.disk.data(slot).iter().any(|word| *word != 0);
                self.survey.add(index, found);
            }
            Request::Write { .. } => {
                self.writes += 1;
                self.unflushed += 1;
            }
            Request::Read {
                index,
                acknowledged,
            } => {
                let found = block::read(self.disk.data(slot), index);
                let issued = block::expected(index, self.next - 1, self.blocks);
                match block::judge(found, self.run, acknowledged, issued) {
                    Verdict::Right => self.verified += 1,
                    Verdict::Lost => self.lost += 1,
                    Verdict::Repeated => self.repeated += 1,
                    Verdict::Foreign => self.foreign += 1,
                }
            }
            Request::Flush { up_to } => self.durable = self.durable.max(up_to),
            Request::Probe { .. } | Request::Idle => {}
        }
    }

    fn say(&mut self, cpu: &CpuBlock, now: u64) {
        self.report = now + self.every;
        let last = self.acknowledged();
        let counters = format_args!(
            "writes={} verified={} lost={} repeated={} foreign={} errors={} last={} durable={} run={} time_ns={now}",
            self.writes,
            self.verified,
            self.lost,
            self.repeated,
            self.foreign,
            self.errors,
            last,
            self.durable,
            self.run
        );
        match &self.label {
            None => line!(cpu, "blk {counters}"),
            Some(label) => line!(cpu, "added-blk {label} {counters}"),
        }
    }
}
