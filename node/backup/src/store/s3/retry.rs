//! Repeats requests during an outage, and after the credentials were replaced (BAK-26, BAK-27).

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use godwit_backup_crypto::random;
use rusty_s3::Credentials;

use super::response::Failure;
use crate::parallel::locked;
use crate::store::{Location, S3Credentials};

/// How long a server that is not known to work is retried.
const BRIEF_TIMEOUT: Duration = Duration::from_secs(2);
const FIRST_PAUSE: Duration = Duration::from_millis(if cfg!(test) { 1 } else { 100 });
const LONGEST_PAUSE: Duration = Duration::from_secs(10);

/// Returns the current credentials of a target.
type Renew = dyn Fn() -> Option<S3Credentials> + Send + Sync;

/// How failed S3 requests are repeated. The default suits a location that a user has just entered.
#[derive(Clone)]
pub struct Retries {
    /// How long a request is repeated after its first failure.
    pub timeout: Duration,
    /// Whether the location has worked before. If not, requests fail within seconds until one has succeeded.
    pub has_worked: bool,
    /// Called when the server rejects the credentials.
    pub renew: Option<Arc<Renew>>,
}

impl Default for Retries {
    fn default() -> Self {
        Self {
            timeout: Duration::from_mins(2),
            has_worked: false,
            renew: None,
        }
    }
}

impl fmt::Debug for Retries {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Retries")
            .field("timeout", &self.timeout)
            .finish_non_exhaustive()
    }
}

/// One attempt at a request.
pub(super) struct Attempt {
    pub(super) credentials: Option<Credentials>,
    pub(super) is_repeated: bool,
}

/// The state that the requests to one server share.
pub(super) struct Session {
    retries: Retries,
    credentials: Mutex<Option<S3Credentials>>,
    /// Cleared when a request gives up, so that each step of the cleanup does not wait for minutes again.
    is_working: AtomicBool,
}

impl Session {
    pub(super) fn new(location: &Location) -> Self {
        Self {
            retries: location.retries.clone(),
            credentials: location.credentials.clone().into(),
            is_working: location.retries.has_worked.into(),
        }
    }

    pub(super) fn repeat<T>(
        &self,
        send: impl Fn(&Attempt) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let (mut first_failure, mut pause) = (None, FIRST_PAUSE);
        let timeout = match self.is_working.load(Ordering::Relaxed) {
            true => self.retries.timeout,
            false => self.retries.timeout.min(BRIEF_TIMEOUT),
        };
        loop {
            let (used, began) = (locked(&self.credentials).clone(), Instant::now());
            let credentials = used.clone().map(|keys| match keys.session_token {
                Some(token) => Credentials::new_with_token(keys.access_key, keys.secret_key, token),
                None => Credentials::new(keys.access_key, keys.secret_key),
            });
            let mut failure = match send(&Attempt {
                credentials,
                is_repeated: first_failure.is_some(),
            }) {
                Ok(response) => {
                    self.is_working.store(true, Ordering::Relaxed);
                    return Ok(response);
                }
                Err(failure) => failure,
            };
            let least = match failure.retry_after {
                Some(least) => least,
                None if matches!(failure.status, Some(401 | 403)) && self.renew(used.as_ref()) => {
                    Duration::ZERO
                }
                None => return Err(failure),
            };
            // A slow upload gets all its retries, but an address that never responded gets no second connection timeout.
            let since = if timeout > BRIEF_TIMEOUT {
                Instant::now()
            } else {
                began
            };
            let waited = first_failure.get_or_insert(since).elapsed();
            let Some(left) = timeout.checked_sub(waited) else {
                self.is_working.store(false, Ordering::Relaxed);
                failure.reason += &format!(" (gave up after {} s)", waited.as_secs());
                return Err(failure);
            };
            // The nodes of a cluster must not all return at the same moment.
            let [jitter] = random();
            std::thread::sleep(
                (pause / 2 + pause * u32::from(jitter) / 512)
                    .max(least)
                    .min(left),
            );
            pause = LONGEST_PAUSE.min(pause * 2);
        }
    }

    /// Whether there are other credentials than the rejected ones.
    fn renew(&self, rejected: Option<&S3Credentials>) -> bool {
        let mut current = locked(&self.credentials);
        if current.as_ref() == rejected
            && let Some(new) = self.retries.renew.as_ref().and_then(|renew| renew())
        {
            *current = Some(new);
        }
        current.as_ref() != rejected
    }
}
