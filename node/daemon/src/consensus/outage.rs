//! Logs the start and the end of a period in which no leader renews this node's lease.

use std::time::Duration;

use godwit_proto::codes::CodedError;

/// An election or a daemon's start takes less than this.
const GRACE: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(crate) struct Outage {
    since: Option<Duration>,
    is_logged: bool,
}

impl Outage {
    /// Records the outcome of a heartbeat that was sent at `at`.
    pub(crate) fn record(&mut self, at: Duration, error: Option<&CodedError>) {
        let elapsed = at.saturating_sub(*self.since.get_or_insert(at));
        match error {
            Some(error) if !self.is_logged && elapsed >= GRACE => {
                tracing::warn!(%error, "this node's lease is not being renewed");
                self.is_logged = true;
            }
            Some(_) => {}
            None => {
                if std::mem::take(self).is_logged {
                    tracing::info!(
                        seconds = elapsed.as_secs(),
                        "this node's lease is renewed again"
                    );
                }
            }
        }
    }
}
