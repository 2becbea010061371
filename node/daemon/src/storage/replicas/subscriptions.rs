//! Waits for the idle processes of one volume, instead of polling them (REP-26).

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::path::{Path, PathBuf};
use std::task::Poll;

use godwit_mirror::idle;
use tokio::net::UnixStream;

/// The connections on which processes signal that they are no longer idle.
#[derive(Default)]
pub(super) struct Subscriptions {
    /// Those of the processes that this pass has found idle.
    current: BTreeMap<PathBuf, UnixStream>,
    previous: BTreeMap<PathBuf, UnixStream>,
}

impl Subscriptions {
    pub(super) fn begin_pass(&mut self) {
        self.previous = std::mem::take(&mut self.current);
    }

    /// Records that the process in `dir` has reported that it is idle. Returns whether a subscription preceded that report.
    /// Otherwise its signal may have been missed, and it must be polled once more.
    pub(super) fn renew(&mut self, dir: &Path) -> bool {
        let known = self.previous.remove(dir);
        let was_subscribed = known.is_some();
        let stream = known.or_else(|| idle::subscribe(dir).and_then(UnixStream::from_std).ok());
        self.current
            .extend(stream.map(|stream| (dir.into(), stream)));
        was_subscribed
    }

    /// Waits until a process has work or has exited. That ends its subscription.
    pub(super) async fn signaled(&mut self) {
        poll_fn(|context| {
            let before = self.current.len();
            self.current
                .retain(|_, stream| stream.poll_read_ready(context).is_pending());
            if self.current.len() < before {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        })
        .await;
    }
}
