//! Syncs new marks without the lock (REP-22). The background thread cannot do that, because one of its jobs may take seconds.

use std::ops::Range;

use super::Mirror;

impl Mirror {
    /// Whether a write to `range` can start without a sync of its marks. If not, ask again after the next edge of
    /// [`Mirror::completions`].
    #[must_use]
    pub fn prepare_write(&self, range: &Range<u64>) -> bool {
        let Some((_, network)) = self.background.get() else {
            return true;
        };
        self.with(|inner, _| {
            let writer = inner.writer.as_mut();
            let is_ready = writer.is_none_or(|writer| writer.prepare_write(range));
            if !is_ready && !std::mem::replace(&mut inner.is_marking, true) {
                let me = self.me.clone();
                let sync = move || me.upgrade().map_or((), |mirror| mirror.sync_marks());
                // The jail does not let a device's thread start another one.
                network
                    .runtime
                    .spawn(async { drop(tokio::task::spawn_blocking(sync)) });
            }
            is_ready
        })
    }

    fn sync_marks(&self) {
        let mut finished = None;
        loop {
            let next = self.with(|inner, now| {
                let next = inner.writer.as_mut().and_then(|writer| {
                    if let Some((batch, result)) = finished.take() {
                        writer.finish_marks(&batch, result, now);
                    }
                    let next = writer.next_marks(now);
                    if writer.failure().is_some() {
                        self.wake();
                    }
                    next
                });
                inner.is_marking = next.is_some();
                next
            });
            self.signal_completions();
            let Some(batch) = next else { return };
            let result = batch.run();
            finished = Some((batch, result));
        }
    }
}
