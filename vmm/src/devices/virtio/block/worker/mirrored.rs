//! Requests to a disk that has other replicas (REP-04).
//!
//! A pause never waits for another node. Requests that do go back into the ring, and are repeated wherever the VM resumes.
//! After a light pause they continue instead: repeated at every checkpoint, a slow request would never complete.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::super::{DiskMirror, DiskRoute};
use super::{Action, BlockWorker, Kind, Pending, Progress, chain};

/// The ticket of a request that this worker will not complete.
pub(super) const NEVER: Option<u64> = Some(u64::MAX);

impl Pending {
    fn begin_sync(&mut self, mirror: &dyn DiskMirror) {
        self.is_sync = true;
        mirror.begin_sync();
    }
}

impl BlockWorker {
    /// Whether another request can be taken. A driver that reuses descriptors cannot make the held ones grow.
    pub(super) fn has_room(&self) -> bool {
        self.engine.has_room()
            && self.can_defer()
            && self.can_watch()
            && self.held.len() < self.capacity
    }

    /// How long the next request must wait for a pause, for a rate limit, or for the host's disk.
    pub(super) fn delay(&mut self) -> Option<Duration> {
        if self.shared.counters.holds.load(Ordering::SeqCst) > 0 {
            return Some(Duration::from_millis(1));
        }
        let limited = self.shared.account.delay();
        limited.or_else(|| self.shared.mirror.as_ref()?.delay())
    }

    /// Accounts for the request, and returns the mirror if the request has to go through it.
    pub(super) fn mirror_for(
        &self,
        action: &Action,
        pending: &mut Pending,
    ) -> Option<Arc<dyn DiskMirror>> {
        let mirror = self
            .shared
            .mirror
            .as_ref()
            .filter(|_| !matches!(action, Action::Read { .. } | Action::Answered { .. }))?;
        pending.bypass = match action {
            Action::Write { offset } => {
                let range = *offset..offset + chain::total_len(&self.chain.readable);
                mirror.bypass(std::slice::from_ref(&range))
            }
            Action::Discard(ranges) | Action::WriteZeroes(ranges) => {
                let ranges = ranges.iter().map(|one| one.offset..one.offset + one.len);
                mirror.bypass(&ranges.collect::<Vec<_>>())
            }
            Action::Flush | Action::Read { .. } | Action::Answered { .. } => mirror.bypass(&[]),
        };
        let is_bypass = pending.bypass.is_some();
        if is_bypass && (matches!(action, Action::Flush) || pending.is_durable) {
            pending.begin_sync(&**mirror);
        } else if let Action::Write { offset } = *action
            && pending.mirrored_pieces.is_none()
            && (!is_bypass || self.shared.disk.direct().is_none())
        {
            mirror.note_write(offset..offset + chain::total_len(&self.chain.readable));
        }
        pending.bypass.is_none().then(|| mirror.clone())
    }

    pub(super) fn begin_mirrored(
        &mut self,
        mirror: &dyn DiskMirror,
        action: Action,
        mut pending: Pending,
        give_up: &dyn Fn() -> bool,
    ) -> io::Result<()> {
        let mut done = pending.mirrored_pieces.unwrap_or(0);
        let changed = match &action {
            Action::Write { offset } => {
                (pending.kind, pending.offset, pending.bytes) =
                    (Kind::Write, *offset, chain::total_len(&self.chain.readable));
                self.write_mirrored(mirror, &pending, &mut done, give_up)
            }
            Action::Discard(ranges) | Action::WriteZeroes(ranges) => {
                pending.kind = if matches!(action, Action::Discard(_)) {
                    Kind::Discard
                } else {
                    Kind::WriteZeroes
                };
                let mut results = ranges.iter().skip(done).map(|range| {
                    mirror
                        .zero(range.offset..range.offset + range.len, give_up)
                        .inspect(|_| done += 1)
                });
                results
                    .find(|result| !matches!(result, Some(Ok(()))))
                    .unwrap_or(Some(Ok(())))
            }
            _ => {
                pending.kind = Kind::Flush;
                Some(Ok(()))
            }
        };
        pending.ticket = match changed {
            Some(Ok(())) if pending.kind == Kind::Flush || pending.is_durable => {
                mirror.flush(give_up)
            }
            Some(result) => return self.conclude(&pending, result),
            None => None,
        };
        if pending.ticket.is_none() {
            pending.mirrored_pieces = Some(done);
            self.defer_interrupted(action, pending);
            return Ok(());
        }
        if mirror.route() != DiskRoute::Direct {
            return self.start_watched_sync(pending);
        }
        pending.begin_sync(mirror);
        if let Progress::Done(pending, result) = self.engine.sync(pending) {
            self.conclude_or_hold(pending, result)?;
        }
        Ok(())
    }

    /// Copies the data once, so that all replicas get the same bytes even if the guest changes its buffer.
    fn write_mirrored(
        &self,
        mirror: &dyn DiskMirror,
        pending: &Pending,
        done: &mut usize,
        give_up: &dyn Fn() -> bool,
    ) -> Option<io::Result<()>> {
        let (end, limit) = (pending.offset + pending.bytes, mirror.max_write_bytes());
        let mut rest = self.chain.readable.clone();
        chain::split_front(&mut rest, *done as u64 * limit);
        for offset in (pending.offset..end).step_by(limit as usize).skip(*done) {
            let mut data = vec![0; (end - offset).min(limit) as usize];
            let segments = chain::split_front(&mut rest, data.len() as u64);
            let written = match chain::gather(&self.memory, &segments, &mut data) {
                Ok(_) => mirror.write(offset, data, give_up)?,
                Err(error) => Err(io::Error::other(error)),
            };
            if written.is_err() {
                return Some(written);
            }
            *done += 1;
        }
        Some(Ok(()))
    }

    /// Handles a request that the disk's own file has finished.
    pub(super) fn conclude_or_hold(
        &mut self,
        mut pending: Pending,
        mut result: io::Result<()>,
    ) -> io::Result<()> {
        if let Some(mirror) = self.shared.mirror.as_ref().filter(|_| pending.is_sync) {
            let background = mirror.end_sync();
            let has_failed = pending.ticket.is_some() && result.is_err();
            // Guests ignore the errors of these requests, or fall back to a write.
            if has_failed && matches!(pending.kind, Kind::Discard | Kind::WriteZeroes) {
                self.shared
                    .disk
                    .lost_writes(Some(&**mirror))
                    .store(true, Ordering::Relaxed);
            }
            // Without its code, because a write that lacks space is retried, and the retry would hide the loss.
            result = background.map_err(io::Error::other).and(result);
        }
        // A guest must not be able to cause a failover with an invalid buffer.
        let is_disk_fault = |error: &io::Error| match pending.kind {
            // The other replicas could not deliver it either.
            Kind::Read if pending.buffers.is_empty() && self.route() == DiskRoute::Remote => false,
            Kind::Read => error.raw_os_error() == Some(libc::EIO),
            _ => pending.kind == Kind::Flush || pending.ticket.is_some(),
        };
        match (&self.shared.mirror, &result, pending.ticket) {
            (Some(mirror), Ok(()), Some(ticket)) => mirror.synced(ticket),
            // `repeat_failed_reads` takes a read from here.
            (Some(mirror), Err(error), _)
                if is_disk_fault(error)
                    && (!pending.buffers.is_empty() || mirror.failed(error)) =>
            {
                if pending.ticket.is_some() && mirror.route() != DiskRoute::Direct {
                    pending.is_sync = false;
                    return self.start_watched_sync(pending);
                }
                pending.ticket = NEVER;
            }
            _ => return self.conclude(&pending, result),
        }
        self.held.push(pending);
        Ok(())
    }

    /// Completes the requests that all replicas have synced.
    pub(super) fn release_held(&mut self) -> io::Result<()> {
        let Some(mirror) = self
            .shared
            .mirror
            .as_ref()
            .filter(|_| !self.held.is_empty())
        else {
            return Ok(());
        };
        let flushed = Some(mirror.flushed());
        let done: Vec<Pending> = self
            .held
            .extract_if(.., |pending| pending.ticket <= flushed)
            .collect();
        done.iter()
            .try_for_each(|pending| self.conclude(pending, Ok(())))
    }

    pub(super) fn requeue_held(&mut self) -> io::Result<()> {
        self.held
            .extend(self.deferred.drain(..).map(|one| one.pending));
        self.held
            .extend(self.watched.drain(..).map(|one| one.pending));
        let mut held = self.held.drain(..).map(|pending| pending.origin).collect();
        self.frontend.requeue(&mut held)
    }
}
