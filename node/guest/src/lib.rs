//! One guest on one host.
//!
//! | module | holds |
//! |---|---|
//! | [`guest_process`] | the process of a guest, its control socket, and the client of that socket |
//! | [`migrate`] | moving a guest: the migration engine over the VMM |

#![forbid(unsafe_code)]

pub mod guest_process;
pub mod migrate;

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};

use godwit_proto::codes::{CodedError, ErrorCode};

/// Locks `mutex`, also after a thread has panicked with it.
fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Runs `work` in a new thread of this name.
fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> Result<JoinHandle<()>, CodedError> {
    let spawned = thread::Builder::new().name(name.into()).spawn(work);
    spawned.map_err(|error| CodedError::from_error(ErrorCode::Other, &error))
}
