//! The task that encodes and sends pages on the loop of one connection, at the source.
//!
//! It works in small pieces, and lets QUIC send each before it reads the next: the piece is still in the CPU
//! cache when it is encrypted, and the link does not run dry while much is compressed. The connection's streams take turns,
//! because each has a window of its own.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::migrate::PageRun;
use rustix::time::{ClockId, clock_gettime};
use tokio::sync::{mpsc, oneshot};
use tokio::task::yield_now;

use super::blocking::run_beside;
use super::rounds::{Job, Loops};
use super::untouched::HOLE_PAGES;
use super::worker_scaling::Work;
use crate::page::wire::MAX_BLOCK_PAGES;
use crate::page::{Codec, PageEncoder, PageStats, Run, SentPages};
use crate::ports::{GuestMemory, PAGE_BYTES};
use crate::report::BytesByKind;
use crate::transport::{BulkSender, TransportError};

/// The most pages that are encoded at a time.
const PIECE_PAGES: u64 = MAX_BLOCK_PAGES as u64;
/// The same for raw pages on a fast link. Each piece ends with a short packet, which costs almost as much as a full one: this
/// many pages fill 17 large packets, where single blocks need 20.
const RAW_PIECE_PAGES: u64 = 4 * PIECE_PAGES;

/// The bytes after which the next stream has its turn: half of a stream's window by default.
const TURN_BYTES: u64 = 1 << 20;

/// The bytes of a burst: twice what QUIC's smallest buffer takes at once.
const BURST_BYTES: usize = 2 << 20;

/// A share of a round with fewer bytes ends a burst early: the target would hear nothing for as long as memory is empty.
const SPARSE_BYTES: u64 = 16 << 10;

/// Writes that take longer than this had to wait for the link, if they also took a good part of the
/// time.
const FILLED: Duration = Duration::from_micros(200);
/// The link is the bottleneck if writing takes more than one part in this many of the time,
/// encoding included.
const LIMITING: u32 = 8;

/// What a sender is asked to do.
pub(super) enum Order {
    /// Takes pages from a round, as long as it has some and this loop is needed.
    Round(Job),
    Push(Push),
}

/// Pages to push in post-copy.
pub(super) struct Push {
    pub(super) run: PageRun,
    /// The number of pushes that the sender has to do.
    pub(super) waiting: Arc<AtomicUsize>,
    pub(super) done: oneshot::Sender<Result<BytesByKind, CodedError>>,
}

/// What a sender sent of a round.
pub(super) struct Share {
    pub(super) rank: usize,
    /// The number of batches, by the index of their stream.
    pub(super) batches: Vec<(usize, u64)>,
    pub(super) stats: PageStats,
}

/// A bulk stream.
pub(super) struct Stream {
    pub(super) index: usize,
    pub(super) bulk: BulkSender,
    /// The number of batches so far.
    pub(super) batches: u64,
}

/// The sender of one connection.
pub(super) struct Sender {
    /// Its place among the loops; the first ones work.
    pub(super) rank: usize,
    /// The stream whose turn it is comes first.
    pub(super) streams: Vec<Stream>,
    pub(super) sent_in_turn: u64,
    /// `Some` while the first stream's batches are held back for a burst.
    pub(super) burst: Option<Vec<Bytes>>,
    pub(super) encoder: PageEncoder,
    /// The current round, as batches number it.
    pub(super) round: u32,
    pub(super) sent: Arc<SentPages>,
    pub(super) memory: Arc<dyn GuestMemory>,
    pub(super) loops: Arc<Loops>,
}

impl Sender {
    /// Carries out orders until there are no more, or one fails.
    pub(super) async fn serve(mut self, mut orders: mpsc::UnboundedReceiver<Order>) {
        while let Some(order) = orders.recv().await {
            if self.rank > 0 {
                // A loop that joins has seen nothing of link and content lately.
                *self.encoder.codec_mut() = self.loops.codec().clone();
            }
            let failed = match order {
                Order::Round(mut job) => {
                    let share = self.work(&job).await;
                    let failed = share.is_err();
                    job.report(share);
                    failed
                }
                Order::Push(push) => {
                    let pushed = self.push(push.run).await;
                    let failed = pushed.is_err();
                    push.waiting.fetch_sub(1, Ordering::Relaxed);
                    // Without a receiver the result is not needed any more.
                    let _ = push.done.send(pushed);
                    failed
                }
            };
            if failed {
                return;
            }
        }
    }

    async fn push(&mut self, run: PageRun) -> Result<BytesByKind, CodedError> {
        self.streams[0].bulk.make_way();
        // A guest may wait for these pages, so none is held back.
        self.encoder.codec_mut().allow_bursts(false);
        let before = self.encoder.stats();
        // The target gave these pages up, or a batch was lost with its link (MIG-76).
        self.sent.digests().forget(run.first, run.count);
        self.send(&[(run.first, run.count)], PIECE_PAGES).await?;
        Ok(bytes_by_kind(&self.encoder.stats().since(&before)))
    }

    async fn work(&mut self, job: &Job) -> Result<Share, CodedError> {
        let before = self.encoder.stats();
        let mut batches = self.batches();
        // Batches are numbered from round 0, in which the encoder need not read untouched memory.
        self.round = job.round.round - 1;
        self.encoder.codec_mut().allow_bursts(true);
        while self.loops.needs(self.rank, job) {
            let runs = job.round.take(&*self.memory);
            if runs.is_empty() {
                break;
            }
            if self.encoder.codec_mut().wants_burst() && self.loops.allow_burst(self.rank, job) {
                self.burst.get_or_insert_default();
            }
            self.encoder.expect_repeats(job.round.expects_repeats());
            let piece_pages = self.piece_pages();
            let work = self.send(&runs, piece_pages).await?;
            let is_sparse = self.burst.is_some() && work.wire_bytes < SPARSE_BYTES;
            if is_sparse || self.held_bytes() >= BURST_BYTES {
                self.send_burst().await?;
            }
            let together = job.round.note(&runs, &work);
            let codec = self.encoder.codec_mut();
            codec.observe_together(together, job.round.took());
        }
        self.send_burst().await?;
        for (before, now) in batches.iter_mut().zip(self.batches()) {
            before.1 = now.1 - before.1;
        }
        Ok(Share {
            rank: self.rank,
            batches,
            stats: self.encoder.stats().since(&before),
        })
    }

    fn held_bytes(&self) -> usize {
        self.burst.iter().flatten().map(Bytes::len).sum()
    }

    /// Gives what was held back to the link, and tells the codec chooser how fast the link took it.
    async fn send_burst(&mut self) -> Result<(), CodedError> {
        let bytes = self.held_bytes();
        let Some(parts) = self.burst.take() else {
            return Ok(());
        };
        let (written, waited) = with_wait(self.streams[0].bulk.write_unbuffered(parts)).await;
        let arrived = written.map_err(|error| write_failed(&error))?;
        self.loops.resume();
        if bytes >= BURST_BYTES {
            let rate = arrived as f64 / waited.max(FILLED).as_secs_f64();
            self.encoder.codec_mut().observe_burst(rate);
        }
        Ok(())
    }

    fn batches(&self) -> Vec<(usize, u64)> {
        let each = self.streams.iter().map(|of| (of.index, of.batches));
        let mut all: Vec<_> = each.collect();
        all.sort_unstable();
        all
    }

    /// Encodes pages and gives them to the link.
    async fn send(&mut self, runs: &[Run], piece_pages: u64) -> Result<Work, CodedError> {
        let begin = Instant::now();
        let mut all = Work::default();
        let mut pieces = match runs {
            &[(first, count)]
                if (self.round == 0 || count >= HOLE_PAGES)
                    && self.memory.is_untouched(first, count) =>
            {
                vec![runs.to_vec()]
            }
            _ => pieces(runs, piece_pages),
        }
        .into_iter();
        while let Some(piece) = pieces.next() {
            let started = Instant::now();
            let work = self.send_piece(&piece, pieces.len() == 0).await?;
            if self.burst.is_none() {
                self.loops.observe(&work);
            }
            all.add(&work);
            // Also when nothing is to be sent: the connection must show that it lives.
            if work.wire_bytes > 0 || pieces.len() == 0 {
                yield_now().await;
            }
            // Not only the write's wait: the link may also have caught up while the connection had the thread.
            let sending = started.elapsed().saturating_sub(work.encoding);
            self.encoder
                .codec_mut()
                .observe_write(work.guest_bytes, work.wire_bytes, sending);
        }
        if self.burst.is_some() {
            return Ok(all);
        }
        let took = begin.elapsed();
        let codec = self.encoder.codec_mut();
        let limits = all.waited > FILLED.max(took / LIMITING);
        codec.observe_link(all.wire_bytes, took, limits);
        codec.observe_moved(all.guest_bytes, took);
        if self.rank == 0 {
            self.loops.codec().clone_from(codec);
        }
        Ok(all)
    }

    fn piece_pages(&mut self) -> u64 {
        let codec = self.encoder.codec_mut();
        match codec.current() == Codec::Raw && !codec.link_is_slow() {
            true => RAW_PIECE_PAGES,
            false => PIECE_PAGES,
        }
    }

    async fn send_piece(&mut self, runs: &[Run], is_last: bool) -> Result<Work, CodedError> {
        if self.sent_in_turn >= TURN_BYTES && self.burst.is_none() {
            self.streams.rotate_left(1);
            self.sent_in_turn = 0;
        }
        let (stream, encoder) = (&mut self.streams[0], &mut self.encoder);
        let (memory, round) = (&*self.memory, self.round);
        let before = content_pages(&encoder.stats());
        let (begin, used) = (Instant::now(), processor_time());
        let end = runs.last().map_or(0, |(first, count)| first + count);
        let may_wait = end > memory.ram_pages();
        encoder.continue_after(stream.batches);
        let encode = || encoder.encode_parts(memory, runs.iter().copied(), round, is_last);
        let parts = run_beside(may_wait, encode);
        let mut parts = parts.map_err(|error| CodedError::from_error(ErrorCode::Memory, &error))?;
        stream.batches = encoder.batches();
        // Asking for it is a moment at which the kernel may give the processor to another thread; so it comes first.
        let used = processor_time().saturating_sub(used);
        let encoding = begin.elapsed();
        // Waiting for a disk says nothing about processors.
        let on_processor = if may_wait { encoding } else { used };
        let wire_bytes = parts.iter().map(|part| part.len() as u64).sum();
        if let Some(held) = &mut self.burst {
            held.append(&mut parts);
        }
        let (written, waited) = with_wait(stream.bulk.write_parts(parts)).await;
        written.map_err(|error| write_failed(&error))?;
        self.sent_in_turn += wire_bytes;
        Ok(Work {
            guest_bytes: (content_pages(&encoder.stats()) - before) * PAGE_BYTES as u64,
            wire_bytes,
            encoding,
            on_processor,
            waited,
        })
    }
}

fn write_failed(error: &TransportError) -> CodedError {
    let coded = CodedError::from_error(error.code(), error);
    match error {
        TransportError::Stalled { .. } => coded.with_fix(
            "check the load on the target, and that no firewall drops large packets or, with --transport tcp, TCP; then \
             retry the migration",
        ),
        _ => coded,
    }
}

/// Cuts `runs` into pieces of at most `piece_pages`. No run is longer than a block, because the encoder reads all of a run
/// that has a touched page, and reading allocates the others.
fn pieces(runs: &[Run], piece_pages: u64) -> Vec<Vec<Run>> {
    let (mut pieces, mut room): (Vec<Vec<Run>>, _) = (Vec::new(), 0);
    for &(mut first, mut count) in runs {
        while count > 0 {
            if room == 0 {
                pieces.push(Vec::new());
                room = piece_pages;
            }
            let now = count.min(room).min(PIECE_PAGES);
            let last = pieces.len() - 1;
            pieces[last].push((first, now));
            (first, count, room) = (first + now, count - now, room - now);
        }
    }
    pieces
}

/// The result of `work`, and the time since it first had to wait. Time without a processor does not count if it never had to.
async fn with_wait<T>(work: impl Future<Output = T>) -> (T, Duration) {
    let (mut work, mut since) = (pin!(work), None);
    let done = poll_fn(|cx| {
        let polled = work.as_mut().poll(cx);
        if polled.is_pending() {
            since.get_or_insert_with(Instant::now);
        }
        polled
    })
    .await;
    (done, since.map_or(Duration::ZERO, |since| since.elapsed()))
}

/// Of this thread.
fn processor_time() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

pub(super) fn content_pages(stats: &PageStats) -> u64 {
    stats.delta.pages + stats.zstd.pages + stats.raw.pages
}

pub(super) fn bytes_by_kind(stats: &PageStats) -> BytesByKind {
    BytesByKind {
        zero: stats.zero.bytes,
        unchanged: stats.unchanged.bytes,
        delta: stats.delta.bytes,
        zstd: stats.zstd.bytes,
        raw: stats.raw.bytes,
        references: 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_are_full_blocks_of_all_pages_in_their_order() {
        assert_eq!(
            pieces(&[(3, 1), (10, 130), (500, 2)], PIECE_PAGES),
            [
                vec![(3, 1), (10, 63)],
                vec![(73, 64)],
                vec![(137, 3), (500, 2)]
            ]
        );
    }

    #[test]
    fn the_runs_of_a_large_piece_are_single_blocks() {
        assert_eq!(
            pieces(&[(0, 300)], RAW_PIECE_PAGES),
            [
                vec![(0, 64), (64, 64), (128, 64), (192, 64)],
                vec![(256, 44)]
            ]
        );
    }
}
