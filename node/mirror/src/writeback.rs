//! Syncs a file in the background, as its [`DirtyWindow`] requires. No flush then has so much to write that it stalls the guest,
//! or the Raft log or another VM on the same disk.
//!
//! The kernel reports a write error only once to each open file. So the error of a background sync is kept, and the next
//! flush fails with it.

use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use crate::locked;
use crate::rules::{Amount, DirtyWindow};

/// The longest suspension. A handover usually follows within milliseconds, but more rounds of memory may come first.
const SUSPENSION: Duration = Duration::from_secs(10);

/// The background syncs of one file. There are none, and no delays by them, before [`Writeback::start`].
#[derive(Debug)]
pub struct Writeback(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    state: Mutex<State>,
    changed: Condvar,
    created: Instant,
    has_lost_writes: AtomicBool,
}

#[derive(Debug, Default)]
struct State {
    window: DirtyWindow,
    has_thread: bool,
    is_syncing: bool,
    /// The syncs that callers are running.
    flushes: usize,
    suspended_until: Option<Instant>,
    error: Option<io::Error>,
}

impl Default for Writeback {
    fn default() -> Self {
        Self(Arc::new(Shared {
            state: Mutex::default(),
            changed: Condvar::new(),
            created: Instant::now(),
            has_lost_writes: AtomicBool::new(false),
        }))
    }
}

impl Writeback {
    /// Starts the thread that calls `sync`.
    ///
    /// # Errors
    /// The thread cannot be created.
    pub fn start(&self, sync: impl Fn() -> io::Result<()> + Send + 'static) -> io::Result<()> {
        let (shared, mut state) = (self.0.clone(), self.state());
        std::thread::Builder::new()
            .name("writeback".into())
            .spawn(move || shared.run(&sync))?;
        state.has_thread = true;
        Ok(())
    }

    /// Counts a write to the page cache.
    pub fn note_write(&self, range: &Range<u64>) {
        let mut state = self.state();
        state.window.note_write(range);
        self.0.sync_if_due(&mut state);
    }

    /// How long to wait before the next check, if the writes are ahead of the disk.
    #[must_use]
    pub fn delay(&self) -> Option<Duration> {
        let window = &self.state().window;
        window.delay(window.written(), self.0.created.elapsed())
    }

    /// Announces a sync by the caller. No background sync begins until [`Writeback::end_flush`].
    pub fn begin_flush(&self) {
        let mut state = self.state();
        state.window.begin_sync(self.0.created.elapsed());
        state.flushes += 1;
    }

    /// Ends the caller's sync, after a background sync that began before it.
    ///
    /// # Errors
    /// A background sync has failed, so the caller's has too. This sets [`Writeback::lost_writes`].
    pub fn end_flush(&self) -> io::Result<()> {
        let mut state = self.0.wait_while(|state| state.is_syncing);
        state.window.end_sync(self.0.created.elapsed());
        state.flushes -= 1;
        if state.suspended_until.is_some() {
            self.0.changed.notify_all();
        }
        self.0.sync_if_due(&mut state);
        state.error.take().map_or(Ok(()), |error| {
            // Under the lock, so that `has_error` is never false in between.
            self.lost_writes().store(true, Ordering::Relaxed);
            Err(error)
        })
    }

    /// A flag that the device clears when it reports an error to the guest.
    #[must_use]
    pub fn lost_writes(&self) -> &AtomicBool {
        &self.0.has_lost_writes
    }

    /// Whether a sync has failed, and the guest has yet to get that error.
    #[must_use]
    pub fn has_error(&self) -> bool {
        let state = self.state();
        state.error.is_some() || self.lost_writes().load(Ordering::Relaxed)
    }

    /// Begins no background sync for a while, or until [`Writeback::resume`]. Returns whether the last one has ended.
    #[must_use]
    pub fn suspend(&self) -> bool {
        let mut state = self.state();
        state.suspended_until = Some(Instant::now() + SUSPENSION);
        !state.is_syncing
    }

    /// As [`Writeback::suspend`], but waits for all syncs, including the callers'. Returns whether they have ended in time.
    #[must_use]
    pub fn quiesce(&self, timeout: Duration) -> bool {
        let mut state = self.state();
        state.suspended_until = Some(Instant::now() + SUSPENSION);
        let is_busy = |state: &mut State| state.is_syncing || state.flushes > 0;
        let waited = self.0.changed.wait_timeout_while(state, timeout, is_busy);
        !waited.unwrap_or_else(PoisonError::into_inner).1.timed_out()
    }

    /// Ends a suspension.
    pub fn resume(&self) {
        let mut state = self.state();
        state.suspended_until = None;
        self.0.sync_if_due(&mut state);
    }

    /// Waits for the background syncs. None begins before the next write.
    ///
    /// # Errors
    /// One of them has failed. The next flush does not get that error again.
    pub fn settle(&self) -> io::Result<()> {
        let mut state = self.0.wait_while(|state| state.is_syncing);
        state.error.take().map_or(Ok(()), Err)
    }

    pub(crate) fn written(&self) -> Amount {
        self.state().window.written()
    }

    /// As [`Writeback::delay`], for the writes up to `written`.
    pub(crate) fn delay_at(&self, written: Amount) -> Option<Duration> {
        self.state().window.delay(written, self.0.created.elapsed())
    }

    pub(crate) fn busy(&self) -> Duration {
        self.state().window.busy()
    }

    pub(crate) fn is_syncing(&self) -> bool {
        self.state().is_syncing
    }

    /// Whether a sync is due, but [`Writeback::start`] has not been called.
    pub(crate) fn needs_thread(&self) -> bool {
        let state = self.state();
        !state.has_thread && state.window.is_sync_due()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        locked(&self.0.state)
    }
}

impl Drop for Writeback {
    fn drop(&mut self) {
        self.state().has_thread = false;
        self.0.changed.notify_all();
    }
}

impl Shared {
    fn run(&self, sync: &dyn Fn() -> io::Result<()>) {
        while self
            .wait_while(|state| state.has_thread && !state.is_syncing)
            .has_thread
        {
            let result = sync();
            let mut state = locked(&self.state);
            if let Err(error) = result {
                tracing::error!(%error, "cannot sync a volume; its next flush will fail");
                state.error = Some(error);
            }
            state.window.end_sync(self.created.elapsed());
            state.is_syncing = false;
            self.sync_if_due(&mut state);
            self.changed.notify_all();
        }
    }

    fn sync_if_due(&self, state: &mut State) {
        if state.has_thread
            && state.window.is_sync_due()
            && state
                .suspended_until
                .is_none_or(|end| end <= Instant::now())
        {
            state.window.begin_sync(self.created.elapsed());
            state.is_syncing = true;
            self.changed.notify_all();
        }
    }

    fn wait_while(&self, condition: fn(&mut State) -> bool) -> MutexGuard<'_, State> {
        self.changed
            .wait_while(locked(&self.state), condition)
            .unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flush_gets_the_error_of_a_concurrent_background_sync() {
        let (writeback, (finish, results)) = (Writeback::default(), std::sync::mpsc::channel());
        writeback
            .start(move || results.recv().unwrap_or(Ok(())))
            .unwrap();
        writeback.note_write(&(0..1 << 30));
        writeback.note_write(&(0..1 << 30));
        writeback.begin_flush();
        assert!(
            writeback.delay().is_some(),
            "the start of a flush makes no room"
        );
        std::thread::scope(|scope| {
            let flush = scope.spawn(|| writeback.end_flush());
            finish.send(Err(io::Error::other("lost"))).unwrap();
            assert_eq!(flush.join().unwrap().unwrap_err().to_string(), "lost");
        });
        assert_eq!(writeback.delay(), None);
        writeback.begin_flush();
        writeback.end_flush().unwrap();
    }

    #[test]
    fn a_suspension_ends_on_request_or_by_itself() {
        let expire = |writeback: &Writeback| {
            writeback.state().suspended_until = Some(Instant::now());
            writeback.note_write(&(0..512));
        };
        for end in [Writeback::resume, expire] {
            let writeback = Writeback::default();
            writeback.start(|| Err(io::Error::other("synced"))).unwrap();
            assert!(writeback.suspend());
            writeback.note_write(&(0..1 << 30));
            writeback.settle().unwrap();
            end(&writeback);
            writeback.settle().unwrap_err();
        }
    }
}
