//! Follows operations by their records, across elections and daemon restarts (OPS-07).

mod subject;
#[cfg(test)]
mod tests;

use std::fmt;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

use godwit_proto::api::OperationRecord;
use godwit_proto::codes::{CodedError, ErrorCode};
use serde::de::DeserializeOwned;

use self::subject::Reader;
pub use self::subject::Subject;
use crate::{Call, Client, Document, is_transient};

const INTERVAL: Duration = Duration::from_millis(if cfg!(test) { 5 } else { 200 });
/// Many jobs and hardware changes take only milliseconds, so their first readings come quickly.
const SHORT_INTERVAL: Duration = Duration::from_millis(5);
const MAX_INTERRUPTION: Duration = Duration::from_secs(30);

type Listener = dyn Fn(&CodedError) + Send + Sync;

/// Waits for the cluster, in blocking code. It only reads, so the work continues if the caller gives up or exits.
///
/// ```no_run
/// use std::ops::ControlFlow;
///
/// use godwit_client::api::MigrateGuest;
/// use godwit_client::{Client, CodedError, Subject};
///
/// fn migrate(client: &Client) -> Result<(), CodedError> {
///     let id = client.migrate_guest("web", &MigrateGuest::default()).wait()?.id;
///     let record = client.follower().follow(Subject::Migration(&id), |record| {
///         println!("{}", record.stage());
///         Ok(ControlFlow::Continue(()))
///     })?;
///     record.result()
/// }
/// ```
#[derive(Clone)]
pub struct Follower {
    client: Client,
    stale: bool,
    limit: Duration,
    max_interruption: Duration,
    first_interval: Duration,
    on_interruption: Option<Arc<Listener>>,
}

impl Client {
    /// A follower without a time limit, which tolerates interruptions of up to 30 s.
    #[must_use]
    pub fn follower(&self) -> Follower {
        Follower {
            client: self.clone(),
            stale: false,
            limit: Duration::MAX,
            max_interruption: MAX_INTERRUPTION,
            first_interval: INTERVAL,
            on_interruption: None,
        }
    }
}

impl Follower {
    /// Reads the node's local state, as [`Call::stale`] does.
    #[must_use]
    pub fn stale(self, stale: bool) -> Self {
        Self { stale, ..self }
    }

    /// Stops following an operation after this time.
    #[must_use]
    pub fn limit(self, limit: Duration) -> Self {
        Self { limit, ..self }
    }

    /// Sets how long each request may find the cluster without a leader, or the daemon down or busy.
    #[must_use]
    pub fn tolerating(self, max_interruption: Duration) -> Self {
        Self {
            max_interruption,
            ..self
        }
    }

    /// Calls `listener` with the first error of each interruption.
    #[must_use]
    pub fn on_interruption(self, listener: impl Fn(&CodedError) + Send + Sync + 'static) -> Self {
        Self {
            on_interruption: Some(Arc::new(listener)),
            ..self
        }
    }

    /// Passes each reading of a running operation to `show`. Returns the last reading, when the operation has ended, `show`
    /// breaks, or the limit has passed. [`OperationRecord::result`] tells them apart.
    ///
    /// # Errors
    /// The record cannot be read, or `show` fails. A failure of the operation is in its record.
    pub fn follow(
        &self,
        subject: Subject<'_>,
        mut show: impl FnMut(&OperationRecord) -> Result<ControlFlow<()>, CodedError>,
    ) -> Result<Document<OperationRecord>, CodedError> {
        let mut follower = self.clone();
        if let Subject::Job(_) | Subject::HardwareChange(_) = subject {
            follower.first_interval = SHORT_INTERVAL;
        }
        let mut reader = Reader::new(self, subject);
        follower.until(|elapsed| {
            let record = reader.read()?;
            let is_last =
                !record.is_running() || elapsed >= self.limit || show(&record)?.is_break();
            Ok(is_last.then_some(record))
        })
    }

    /// Repeats `check` until it returns a value, for what has no record. `check` gets the time since its first call.
    ///
    /// # Errors
    /// Those of `check`.
    pub fn until<T, E>(
        &self,
        mut check: impl FnMut(Duration) -> Result<Option<T>, E>,
    ) -> Result<T, E> {
        let (began, mut elapsed) = (Instant::now(), Duration::ZERO);
        loop {
            if let Some(value) = check(elapsed)? {
                return Ok(value);
            }
            sleep((began.elapsed() / 10).clamp(self.first_interval, INTERVAL));
            elapsed = began.elapsed();
        }
    }

    /// Sends a read, and repeats it during an interruption.
    ///
    /// # Errors
    /// The read is rejected, or the interruption lasts too long.
    pub fn read<T: DeserializeOwned>(&self, call: &Call<T>) -> Result<T, CodedError> {
        let call = match self.stale {
            true => call.clone().stale(true),
            false => call.clone(),
        };
        self.retry(|| Ok(call.wait()?))
    }

    /// As [`read`](Self::read), for any requests that are safe to repeat.
    ///
    /// # Errors
    /// The last one of `send`.
    pub fn retry<T>(
        &self,
        mut send: impl FnMut() -> Result<T, CodedError>,
    ) -> Result<T, CodedError> {
        let (began, mut listener) = (Instant::now(), self.on_interruption.as_ref());
        self.until(|_| match send() {
            Err(error) if is_interruption(&error) && began.elapsed() < self.max_interruption => {
                if let Some(listener) = listener.take() {
                    listener(&error);
                }
                Ok(None)
            }
            result => result.map(Some),
        })
    }
}

impl fmt::Debug for Follower {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Follower")
            .field("limit", &self.limit)
            .field("max_interruption", &self.max_interruption)
            .finish_non_exhaustive()
    }
}

/// Whether an election, or a restart of the responding node, explains `error`. Timeouts count as busy.
#[must_use]
pub fn is_interruption(error: &CodedError) -> bool {
    is_transient(error) || error.code() == ErrorCode::Busy
}
