//! Measures a round while it is under way: what the guest has written since the round began.
//!
//! The first round of a large guest takes minutes, and the machine learns of a round only at its end. The dirty log can be
//! collected at any time, but what it then reports it may not report again. So the pages that were collected during a
//! round are kept here, and join those that are collected at its end. If the guest outruns the link, they are left out of
//! the round under way.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::task::spawn_blocking;

use super::blocking::run_beside;
use super::rounds::UnderWay;
use crate::PageSet;
use crate::locked;
use crate::ports::{DirtyLog, PortError};
use crate::source::RoundSoFar;

/// How long a round has to be under way before it is measured: at first, the link's buffers are filled.
const SOONEST: Duration = Duration::from_millis(400);
/// The log is left alone for so many times as long as it took to collect.
const REST: u32 = 20;
/// Arming more pages than these 16 GiB can take a noticeable part of the time after which a silent link counts as dead.
const QUICKLY_ARMED_PAGES: u64 = 1 << 22;

/// The dirty log of a guest, and what it has reported of the round under way.
pub(super) struct MeasuredLog {
    log: Arc<dyn DirtyLog>,
    pages: u64,
    goes_whole_again: Box<Estimate>,
    round: Mutex<Round>,
}

/// Whether pages that were sent and written since have to be sent whole again.
pub(super) type Estimate = dyn Fn(&PageSet) -> bool + Send + Sync;

struct Round {
    /// Pages that were collected since the round began; `None` if no round is under way.
    written: Option<PageSet>,
    /// Whether a measurement was begun and has not ended.
    is_measured: bool,
    /// When the next measurement may begin.
    due: Instant,
}

impl MeasuredLog {
    pub(super) fn new(
        log: Arc<dyn DirtyLog>,
        pages: u64,
        goes_whole_again: Box<Estimate>,
    ) -> Arc<Self> {
        Arc::new(Self {
            log,
            pages,
            goes_whole_again,
            round: Mutex::new(Round {
                written: None,
                is_measured: false,
                due: Instant::now(),
            }),
        })
    }

    /// Arms `pages`. The connections on this thread keep working if that takes long.
    pub(super) fn arm(&self, pages: &PageSet) -> Result<(), PortError> {
        run_beside(pages.count() > QUICKLY_ARMED_PAGES, || self.log.arm(pages))
    }

    /// The dirty log was armed for a round, which begins.
    pub(super) fn round_begins(&self) {
        locked(&self.round).written = Some(PageSet::empty(self.pages));
    }

    /// Ends the round, if one is under way, and returns all pages that were written since they were armed.
    pub(super) fn collect(&self) -> Result<PageSet, PortError> {
        let mut round = locked(&self.round);
        let written = round.written.take();
        let mut written = written.unwrap_or_else(|| PageSet::empty(self.pages));
        self.log.collect(&mut written)?;
        Ok(written)
    }

    /// Measures the round under way on another thread, unless that was done a moment ago.
    pub(super) fn measure(
        self: &Arc<Self>,
        sent: UnderWay,
        report: impl FnOnce(RoundSoFar) + Send + 'static,
    ) {
        let mut round = locked(&self.round);
        let is_due = !round.is_measured && Instant::now() >= round.due;
        if round.written.is_none() || !is_due || sent.took() < SOONEST {
            return;
        }
        round.is_measured = true;
        drop(round);
        let log = self.clone();
        spawn_blocking(move || {
            if let Some(so_far) = log.look(&sent) {
                report(so_far);
            }
        });
    }

    fn look(&self, sent: &UnderWay) -> Option<RoundSoFar> {
        let mut round = locked(&self.round);
        round.is_measured = false;
        let begin = Instant::now();
        let written = round.written.as_mut()?;
        if let Err(error) = self.log.collect(written) {
            // The migration goes on, or fails at the end of the round for this reason.
            tracing::debug!(%error, "the dirty log does not tell what was written in this round");
        }
        let (pages, duration) = (sent.pages(), sent.took());
        sent.note_dirty(written.count());
        let mut pending = sent.queue().left().clone();
        // What was written is sent in the next round in any case. If the guest writes faster than the link carries, it will
        // by then have changed again, and sending it now too would be in vain.
        if written.count() > sent.content_pages() {
            let mut again = written.clone();
            again.subtract(&pending);
            if (self.goes_whole_again)(&again) {
                sent.queue().leave_out(written);
            }
        }
        pending.union(written);
        let so_far = RoundSoFar {
            round: sent.round,
            pages,
            content_pages: sent.content_pages(),
            wire_bytes: sent.bytes(),
            duration,
            pending_pages: pending.count(),
            written_pages: written.count(),
        };
        round.due = Instant::now() + begin.elapsed() * REST;
        Some(so_far)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reports each written page once, as a log does that arms pages when it is collected.
    #[derive(Default)]
    struct Forgetful(Mutex<Vec<u64>>);

    impl DirtyLog for Forgetful {
        fn start(&self) -> Result<(), PortError> {
            Ok(())
        }

        fn collect(&self, pages: &mut PageSet) -> Result<(), PortError> {
            for page in self.0.lock().unwrap().drain(..) {
                pages.insert(page);
            }
            Ok(())
        }

        fn arm(&self, _: &PageSet) -> Result<(), PortError> {
            Ok(())
        }

        fn stop(&self) -> Result<(), PortError> {
            Ok(())
        }
    }

    #[test]
    fn pages_that_were_collected_during_a_round_are_not_lost_at_its_end() {
        let guest = Arc::new(Forgetful::default());
        let write = |pages: &[u64]| guest.0.lock().unwrap().extend(pages);
        let log = MeasuredLog::new(guest.clone(), 100, Box::new(|_| true));
        let sent = UnderWay::of(3, PageSet::full(100));
        write(&[1]);
        assert_eq!(log.look(&sent), None, "no round is under way");
        assert_eq!(log.collect().unwrap().count(), 1);
        log.round_begins();
        write(&[2, 3]);
        let so_far = log.look(&sent).unwrap();
        assert_eq!((so_far.round, so_far.written_pages), (3, 2));
        assert_eq!(so_far.pending_pages, 100, "nothing was sent yet");
        let left = sent.queue().left().clone();
        assert_eq!(
            left.count(),
            98,
            "written faster than sent, so left for the next round"
        );
        assert!(!left.contains(2) && !left.contains(3));
        write(&[3, 4]);
        assert_eq!(log.look(&sent).unwrap().written_pages, 3);
        write(&[5]);
        let written = log.collect().unwrap();
        assert_eq!(written.runs().collect::<Vec<_>>(), [(2, 4)]);
        write(&[6]);
        assert_eq!(log.look(&sent), None, "the round has ended");
        assert_eq!(log.collect().unwrap().runs().collect::<Vec<_>>(), [(6, 1)]);
    }
}
