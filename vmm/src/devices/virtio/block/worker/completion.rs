//! Answers a request that has been tried, or postpones it, and measures how long the guest waits.

use std::io;
use std::sync::atomic::Ordering;
use std::time::Instant;

use super::super::request::Status;
use super::super::space_wait::is_full;
use super::super::storage_errors::is_storage_error;
use super::{BlockWorker, Kind, Pending};

/// After this many bytes the driver gets an interrupt before the end of the batch, so that it works
/// on the first requests of a large batch while the last are copied. A driver with no more than
/// this in flight leaves the worker idle while it refills the queue. A much lower value would cost more
/// in interrupts than it gains: copying 256 KiB takes no longer than some guests need for one.
const SIGNAL_BYTES: u64 = 2 << 20;

impl BlockWorker {
    /// Records whether the disk's file has a request. Clear it before a wait for something else: nobody collects finished
    /// requests meanwhile, and a drain would blame the storage.
    pub(super) fn note_waiting(&self, is_waiting: bool) {
        self.shared.counters.storage_wait.set(is_waiting);
    }

    /// Brings the waits of the guest up to date.
    pub(super) fn note_unanswered(&mut self) {
        let is_waiting = self.engine.in_flight() > 0
            || self.is_paced
            || self.space_wait.is_some()
            || self.held.len() + self.deferred.len() + self.watched.len() > 0;
        if !is_waiting {
            self.open_flushes = 0;
        }
        self.shared.counters.answer_wait.set(is_waiting);
        self.shared.counters.flush_wait.set(self.open_flushes > 0);
    }

    /// Counts and completes a request that was tried.
    pub(super) fn conclude(
        &mut self,
        pending: &Pending,
        mut result: io::Result<()>,
    ) -> io::Result<()> {
        // In write-through mode, the guest sends no flushes.
        if (pending.kind == Kind::Flush || pending.kind == Kind::Write && pending.is_durable)
            && self
                .shared
                .disk
                .lost_writes(self.shared.mirror.as_deref())
                .swap(false, Ordering::Relaxed)
        {
            result = Err(io::Error::from_raw_os_error(libc::EIO));
        }
        let counters = &self.shared.counters;
        if let Err(error) = result {
            let full = is_full(&error);
            // A flush is never retried: after a failed `fdatasync` the kernel has dropped the data
            // that it could not write, and the next one would succeed without it.
            if full
                && pending.ticket.is_none()
                && matches!(
                    pending.kind,
                    Kind::Write | Kind::WriteZeroes | Kind::Discard
                )
            {
                self.wait_for_space(pending, &error);
                return Ok(());
            }
            let is_transfer = matches!(pending.kind, Kind::Read | Kind::Write);
            if is_transfer
                && self.shared.disk.retries_errors
                && is_storage_error(&error)
                && (self.outage).should_retry(Instant::now(), &self.shared.id, &error)
            {
                counters.since_retry.restart();
                self.postpone(pending);
                return Ok(());
            }
            if pending.kind == Kind::Flush || is_transfer && is_storage_error(&error) {
                counters.since_error.restart();
            }
            let status = match (pending.kind, error.raw_os_error()) {
                (Kind::Discard | Kind::WriteZeroes, Some(libc::EOPNOTSUPP)) => Status::Unsupported,
                _ => Status::IoError,
            };
            counters.io_errors.add(1);
            if full {
                counters.no_space.add(1);
            }
            self.log_failure(pending, &error, full);
            return self.answer(pending, status, 0);
        }
        match pending.kind {
            Kind::Read => {
                counters.reads.add(1);
                counters.read_bytes.add(pending.bytes);
            }
            Kind::Write => {
                counters.writes.add(1);
                counters.write_bytes.add(pending.bytes);
            }
            Kind::Flush => counters.flushes.add(1),
            Kind::Discard => counters.discards.add(1),
            Kind::WriteZeroes | Kind::Answered => {}
        }
        let written = match pending.kind {
            // A chain is shorter than 4 GiB.
            Kind::Read => pending.bytes as u32,
            _ => 0,
        };
        self.answer(pending, Status::Ok, written)
    }

    fn wait_for_space(&mut self, pending: &Pending, error: &io::Error) {
        let (shared, wait) = (&self.shared, self.space_wait.get_or_insert_default());
        if !wait.is_stalling() {
            tracing::warn!(
                disk = shared.id, %error,
                "the VM is paused because the host has no free space for this disk; it resumes when there is space"
            );
            wait.stall(&shared.fence, shared.counters.clone());
        }
        self.postpone(pending);
    }

    fn postpone(&mut self, pending: &Pending) {
        let wait = self.space_wait.get_or_insert_default();
        wait.postpone(pending.origin);
        for other in self.deferred.drain(..) {
            wait.postpone(other.pending.origin);
        }
    }

    fn log_failure(&self, pending: &Pending, error: &io::Error, full: bool) {
        let disk = &self.shared.id;
        let (kind, offset, bytes) = (pending.kind, pending.offset, pending.bytes);
        if full {
            tracing::error!(
                disk, ?kind, offset, bytes, %error,
                "the host has no free space for this disk, so the guest sees I/O errors; free up space"
            );
        } else {
            tracing::error!(disk, ?kind, offset, bytes, %error, "disk I/O failed");
        }
    }

    /// Returns a request to the driver. `written` is the number of data bytes that were written to guest memory.
    pub(super) fn answer(
        &mut self,
        pending: &Pending,
        status: Status,
        written: u32,
    ) -> io::Result<()> {
        // After requeueing, the first request to be completed is the one that had no space.
        let ended = self.space_wait.take_if(|wait| !wait.has_failed());
        if ended.is_some_and(|wait| wait.is_stalling()) {
            tracing::info!(
                disk = self.shared.id,
                "the disk is no longer waiting for free space"
            );
        }
        // The next request, or `note_unanswered`, begins the next wait.
        self.shared.counters.answer_wait.set(false);
        if pending.kind == Kind::Flush {
            self.open_flushes = self.open_flushes.saturating_sub(1);
            self.shared.counters.flush_wait.set(false);
        }
        self.frontend
            .complete(pending.origin, status, written)
            .map_err(io::Error::other)?;
        self.unsignalled_bytes += pending.bytes;
        if self.unsignalled_bytes >= SIGNAL_BYTES {
            self.signal();
        }
        Ok(())
    }
}
