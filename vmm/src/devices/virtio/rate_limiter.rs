//! A limit on bytes and requests per second that the workers of several devices share.
//!
//! A worker checks [`Account::delay`] before it takes a request, and calls [`Account::charge`] afterwards. So a
//! throttled request is still in its ring or tap, and a pause has nothing to wait for or to save.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use super::token_bucket::TokenBucket;
use crate::locked;

/// Nothing wakes a throttled worker when the limit changes, so it checks at least this often. This is shorter than the
/// burst, so that no tokens are lost when a delay was overestimated.
const MAX_DELAY: Duration = Duration::from_millis(50);

/// The default has no limit.
#[derive(Debug, Default)]
pub(crate) struct RateLimiter {
    /// Lets workers skip the lock and the clock while there is no limit.
    is_limited: AtomicBool,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    bytes: TokenBucket,
    requests: TokenBucket,
    accounts: usize,
}

impl RateLimiter {
    /// 0 means no limit.
    pub(crate) fn set(&self, bytes_per_second: u64, requests_per_second: u64) {
        let (mut state, now) = (locked(&self.state), Instant::now());
        state.bytes.set_rate(bytes_per_second, now);
        state.requests.set_rate(requests_per_second, now);
        let is_limited = bytes_per_second != 0 || requests_per_second != 0;
        self.is_limited.store(is_limited, Ordering::Relaxed);
    }

    /// Adds a consumer. The device keeps the account and gives each new worker a clone, so that a driver cannot
    /// cancel its debt with a reset.
    pub(crate) fn open_account(self: &Arc<Self>) -> Account {
        let mut state = locked(&self.state);
        state.accounts += 1;
        Account {
            limiter: self.clone(),
            index: state.accounts - 1,
            was_limited: false,
        }
    }
}

/// One worker's access to a [`RateLimiter`]. The default is never limited.
#[derive(Clone, Debug, Default)]
pub(crate) struct Account {
    limiter: Arc<RateLimiter>,
    index: usize,
    /// What the last `delay` saw, which saves `charge` a second atomic load.
    was_limited: bool,
}

impl Account {
    pub(super) fn is_limited(&self) -> bool {
        self.limiter.is_limited.load(Ordering::Relaxed)
    }

    /// How long to wait before checking again; `None` if the next request may be taken.
    pub(super) fn delay(&mut self) -> Option<Duration> {
        self.was_limited = self.is_limited();
        if !self.was_limited {
            return None;
        }
        let (mut state, now) = (locked(&self.limiter.state), Instant::now());
        let for_bytes = state.bytes.delay(self.index, now);
        let delay = for_bytes.max(state.requests.delay(self.index, now))?;
        Some(delay.min(MAX_DELAY))
    }

    /// Pays for the request that [`Account::delay`] admitted. Returns whether the worker is now throttled.
    pub(super) fn charge(&self, bytes: u64) -> bool {
        if !self.was_limited {
            return false;
        }
        let (mut state, now) = (locked(&self.limiter.state), Instant::now());
        let owes_bytes = state.bytes.spend(self.index, bytes, now);
        let owes_requests = state.requests.spend(self.index, 1, now);
        owes_bytes || owes_requests
    }
}
