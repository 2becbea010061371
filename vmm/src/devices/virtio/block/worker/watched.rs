//! Reads and syncs of a file that the mirror may leave (REP-33). They run on the mirror's threads, with their own buffers, so one
//! that hangs blocks neither this worker nor a pause, and cannot change guest memory when it ends late.

use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, sync_channel};

use super::super::disk::AlignedBuffer;
use super::super::watched_sync::WatchedSync;
use super::super::{DiskMirror, DiskRoute};
use super::mirrored::NEVER;
use super::{BlockWorker, Kind, Pause, Pending, Segment, chain};

/// No request is taken while this many are in progress. Each needs a thread.
const MAX_WATCHED: usize = 32;
/// The most bytes that one read has in a buffer.
const PIECE_BYTES: u64 = 1 << 20;

pub(super) struct Watched {
    pub(super) pending: Pending,
    work: Work,
}

enum Work {
    Sync(WatchedSync),
    Read {
        /// What has yet to be filled.
        rest: Vec<Segment>,
        piece: Option<Piece>,
    },
}

struct Piece {
    /// Where the request's data is in the buffer, which has whole blocks.
    data: std::ops::Range<usize>,
    buffer: Receiver<io::Result<AlignedBuffer>>,
}

impl BlockWorker {
    pub(super) fn route(&self) -> DiskRoute {
        let mirror = self.shared.mirror.as_ref();
        mirror.map_or(DiskRoute::Direct, |mirror| mirror.route())
    }

    pub(super) fn can_watch(&self) -> bool {
        self.watched.len() < MAX_WATCHED
    }

    /// Whether a pause must wait. As with the engine, a light one lets syncs continue.
    pub(super) fn awaits_watched(&self, pause: Pause) -> bool {
        let is_awaited = |one: &Watched| pause == Pause::Full || one.pending.kind == Kind::Read;
        self.watched.iter().any(is_awaited) && self.route().is_local()
    }

    pub(super) fn start_watched_read(&mut self, pending: Pending) -> io::Result<()> {
        if self.route().is_local() && self.engine.read_cached(pending.offset, &pending.buffers) {
            return self.conclude(&pending, Ok(()));
        }
        let (rest, piece) = (pending.buffers.clone(), None);
        self.advance(Watched {
            pending,
            work: Work::Read { rest, piece },
        })
    }

    pub(super) fn start_watched_sync(&mut self, pending: Pending) -> io::Result<()> {
        // Guests ignore the errors of these requests, or fall back to a write.
        let keeps_error = matches!(pending.kind, Kind::Discard | Kind::WriteZeroes);
        self.advance(Watched {
            pending,
            work: Work::Sync(WatchedSync::new(keeps_error)),
        })
    }

    pub(super) fn advance_watched(&mut self) -> io::Result<()> {
        if !self.route().is_local() {
            self.shared.history.fail_readers_of_stale_file();
        }
        // After an error, the others must stay in the list.
        let all = std::mem::take(&mut self.watched).into_iter();
        all.map(|one| self.advance(one)).fold(Ok(()), Result::and)
    }

    fn advance(&mut self, mut one: Watched) -> io::Result<()> {
        let Some(mirror) = self.shared.mirror.clone() else {
            return Ok(());
        };
        match &mut one.work {
            Work::Sync(sync) => match sync.poll(&self.shared.disk, &mirror) {
                Some(Ok(())) => return self.conclude_or_hold(one.pending, Ok(())),
                Some(result) => return self.conclude(&one.pending, result),
                None => {}
            },
            Work::Read { .. } if !mirror.route().is_local() => {
                // `repeat_failed_reads` takes it from here.
                one.pending.ticket = NEVER;
                self.held.push(one.pending);
                return Ok(());
            }
            Work::Read { rest, piece } => {
                if let Some(result) = self.advance_read(&mirror, &one.pending, rest, piece) {
                    return self.conclude_or_hold(one.pending, result);
                }
            }
        }
        self.watched.push(one);
        Ok(())
    }

    /// `None` while a piece is being read.
    fn advance_read(
        &self,
        mirror: &Arc<dyn DiskMirror>,
        pending: &Pending,
        rest: &mut Vec<Segment>,
        piece: &mut Option<Piece>,
    ) -> Option<io::Result<()>> {
        if let Some(Piece { data, buffer }) = piece {
            let copied = buffer.try_recv().ok()?.and_then(|buffer| {
                let filled = chain::split_front(rest, data.len() as u64);
                chain::scatter(&self.memory, &filled, &buffer.bytes()[data.clone()])
                    .map_err(io::Error::other)
            });
            if copied.is_err() || chain::total_len(rest) == 0 {
                return Some(copied.map(drop));
            }
        }
        let (disk, left) = (self.shared.disk.clone(), chain::total_len(rest));
        let (offset, len) = (pending.offset + pending.bytes - left, left.min(PIECE_BYTES));
        let block = disk.direct().map_or(1, |direct| u64::from(direct.offset));
        let (start, end) = (
            offset - offset % block,
            (offset + len).next_multiple_of(block),
        );
        let (sender, buffer) = sync_channel(1);
        mirror.offload(Box::new(move || {
            let mut buffer = AlignedBuffer::new((end - start) as usize);
            let result = disk.file().read_exact_at(buffer.bytes_mut(), start);
            // The request may have been served by another replica.
            let _ = sender.send(result.map(|()| buffer));
        }));
        let data = (offset - start) as usize..(offset + len - start) as usize;
        *piece = Some(Piece { data, buffer });
        None
    }
}
