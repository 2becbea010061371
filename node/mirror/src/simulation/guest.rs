//! A guest that writes, flushes and checks its reads, and its handover to another replica.

use std::ops::Range;

use godwit_proto::id::Epoch;

use super::World;
use super::disk::{Content, Open, apply_to};
use super::history::Point;
use super::process::Process;
use crate::rules::{Change, Medium, Route, Writer};

pub(super) struct Guest {
    file: Open,
    /// What it expects to read.
    content: Content,
    size: u64,
    point: Point,
    requests: u64,
    failed_read: Option<Range<u64>>,
    /// Each flush in progress: its ticket, what it covers, and whether the primary has finished it.
    flushes: Vec<(u64, Point, bool)>,
    /// The ticket of the handover for which it is paused.
    pub(super) handover: Option<u64>,
}

impl Guest {
    pub(super) fn check_reads(&self) {
        assert!(
            self.file.has_lost_writes() || self.file.disk.borrow().cached == self.content,
            "the guest reads what it has not written"
        );
    }
}

impl World {
    pub(super) fn boot(&mut self, epoch: Epoch, files: &Open) -> Guest {
        self.note("boot");
        let content = files.disk.borrow().cached;
        if !self.is_damaged {
            self.history.record((epoch, 0), content);
        }
        Guest {
            file: Open::new(&files.disk),
            content,
            size: files.disk.borrow().length,
            point: (epoch, 0),
            requests: 0,
            failed_read: None,
            flushes: Vec::new(),
            handover: None,
        }
    }

    pub(super) fn run_guest(&mut self, process: &mut Process) -> Option<()> {
        let (guest, writer) = (process.guest.as_mut()?, process.writer.as_mut()?);
        if let Some((ticket, _, is_synced)) = guest.flushes.iter_mut().find(|flush| !flush.2)
            && self.random.one_in(2)
            && let Some(result) = match writer.route() {
                Route::Remote => Some(Ok(())),
                Route::Waiting => None,
                _ if guest.file.disk.borrow().is_hung => None,
                Route::Direct | Route::Watched => Some(guest.file.sync()),
            }
        {
            if let Err(error) = result {
                writer.primary_failed(&error, self.now);
                if writer.is_detached() {
                    return None;
                }
                // A guest that sees the error cannot trust its unflushed writes, and restarts.
                process.has_exited = writer.failure().is_none();
                guest.flushes.clear();
                return None;
            }
            *is_synced = true;
            writer.primary_synced(*ticket);
        }
        for (_, point, _) in guest.flushes.extract_if(.., |(ticket, _, is_synced)| {
            *is_synced && *ticket <= writer.flushed()
        }) {
            self.note("flush");
            self.history.acknowledge(point);
        }
        self.read(guest, writer);
        if guest.size < writer.size() {
            guest.size = writer.size();
            self.note("growth of a running VM's disk");
        }
        if guest.handover.is_none()
            && writer.is_writable(self.now)
            && self.random.one_in(self.write_interval)
        {
            // A regular pattern makes the writer send flushes early.
            guest.requests += 1;
            let is_flush =
                self.random.one_in(16) || guest.requests % (2 + guest.requests / 64 % 5) == 0;
            match is_flush && guest.flushes.len() < 4 {
                true => {
                    guest.flushes.push((writer.flush(), guest.point, false));
                    if writer.route() != Route::Remote
                        && let Err(error) = writer.primary().write_out_record(false)
                    {
                        writer.write_failed(&error, self.now);
                    }
                }
                false => self.write(guest, writer),
            }
        }
        Some(())
    }

    /// Reads a byte. Unlike in a real VM, writes continue while a failed read is repeated.
    fn read(&mut self, guest: &mut Guest, writer: &mut Writer<Open>) {
        if let Some(range) = guest.failed_read.take() {
            match writer.reread(range.clone(), self.now) {
                None => guest.failed_read = Some(range),
                Some(Ok(data)) if writer.route() == Route::Remote => {
                    self.note("remote read");
                    assert_eq!(data[0], guest.content[range.start as usize]);
                }
                Some(Err(_)) if writer.route() == Route::Remote => {}
                Some(Ok(data)) => {
                    self.note("repeated read");
                    assert!(
                        data[0] == guest.content[range.start as usize]
                            || guest.file.has_lost_writes()
                    );
                }
                Some(Err(error)) => writer.primary_failed(&error, self.now),
            }
        } else if self.random.one_in(self.read_interval) {
            let at = self.random.below(guest.size);
            let is_local = matches!(writer.route(), Route::Direct | Route::Watched);
            let has_failed = !is_local || guest.file.read(at..at + 1).is_err();
            guest.failed_read = has_failed.then_some(at..at + 1);
        }
    }

    fn write(&mut self, guest: &mut Guest, writer: &mut Writer<Open>) {
        let (start, is_zero) = (self.random.below(guest.size), self.random.one_in(8));
        let limit = if is_zero { 24 } else { Open::CHUNK_BYTES };
        let range = start..(start + 1 + self.random.below(limit)).min(guest.size);
        let change = match is_zero {
            true => Change::Zero(range),
            false => Change::Write(start, range.map(|_| self.random.number() as u8).collect()),
        };
        let result = match writer.allow_bypass(&[change.range()]) {
            true => guest.file.apply(&change),
            false if change.range().end > writer.size() => return,
            // The write is dropped instead of deferred. Some do not ask, like those of UEFI variables.
            false if !self.random.one_in(4) && !writer.prepare_write(&change.range()) => return,
            false => writer.write(&change, self.now),
        };
        self.note(if result.is_ok() {
            "write"
        } else {
            "failed write"
        });
        if result.is_ok() {
            apply_to(&mut guest.content, &change);
        } else {
            let range = start as usize..change.range().end as usize;
            guest.content[range.clone()].copy_from_slice(&guest.file.disk.borrow().cached[range]);
        }
        guest.point.1 += 1;
        self.history.record(guest.point, guest.content);
    }

    /// Pauses the guest, and passes it to the successor once that has every write (REP-08).
    pub(super) fn hand_over(&mut self, source: &mut Process) -> Option<()> {
        let next = source
            .view
            .as_ref()
            .filter(|view| view.is_handover_open)
            .and_then(|view| view.successor);
        let (guest, writer) = (source.guest.as_mut()?, source.writer.as_mut()?);
        let Some(next) = next.filter(|next| {
            next.term > writer.identity().term.max(self.canceled_term)
                && next.certificate.is_some()
                && !self.random.one_in(20)
        }) else {
            guest.handover = None;
            writer.cancel_handover();
            return None;
        };
        // Safety must not depend on the result.
        writer.prepare_handover(std::time::Duration::ZERO, false, self.now);
        let ticket = *guest
            .handover
            .get_or_insert_with(|| writer.begin_handover());
        let target = self
            .processes
            .iter_mut()
            .find(|target| target.is_incoming && target.next_term() == Some(next));
        let files = target
            .as_ref()
            .map_or(&source.files, |target| &target.files)
            .get(&next.replica)
            .filter(|_| writer.can_hand_over(ticket))?;
        (guest.file, guest.handover) = (files.reopened(), None);
        if let Some(target) = target {
            guest.flushes.clear();
            (target.guest, target.is_incoming) = (source.guest.take(), false);
            self.note("live migration");
        } else {
            self.note("pool switch");
        }
        self.close(source);
        Some(())
    }
}
