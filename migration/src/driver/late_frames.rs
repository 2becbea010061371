//! Forwards the frames that reach the source until the network has learned the guest's new place (MIG-120). Each one that is
//! lost would cost a TCP client a retransmission timeout, many times the downtime. The state machines are not involved.

use std::time::Duration;

use godwit_proto::migrate::FromSource;
use tokio::time::{Instant, sleep};

use crate::ports::Pausable;

/// More would delay the pages of post-copy. A sender of more notices a loss from the next acknowledgments.
const MAX_BYTES: usize = 1 << 20;
/// The NICs are polled for this time after the handover, when TCP has retransmitted anyway.
const PERIOD: Duration = Duration::from_millis(200);
const INTERVAL: Duration = Duration::from_millis(1);

#[derive(Default)]
pub(super) struct LateFrames {
    pub(super) is_supported: bool,
    until: Option<Instant>,
    bytes: usize,
}

impl LateFrames {
    /// The guest never runs here again.
    pub(super) fn start(&mut self) {
        self.until = self.is_supported.then(|| Instant::now() + PERIOD);
    }

    /// The guest runs here after all, and receives its frames itself.
    pub(super) fn stop(&mut self) {
        self.until = None;
    }

    fn is_active(&self) -> bool {
        self.bytes < MAX_BYTES && self.until.is_some_and(|until| Instant::now() < until)
    }

    /// Completes when it is time for [`Self::take`].
    pub(super) async fn next_poll(&self) {
        match self.is_active() {
            true => sleep(INTERVAL).await,
            false => std::future::pending().await,
        }
    }

    pub(super) fn take(&mut self, guest: &dyn Pausable) -> Option<FromSource> {
        let frames = self
            .is_active()
            .then(|| guest.take_frames(MAX_BYTES - self.bytes))?;
        self.bytes += frames.iter().map(|frame| frame.bytes.len()).sum::<usize>();
        (!frames.is_empty()).then_some(FromSource::Frames(frames))
    }
}
