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

/// Locks `mutex`, also after a thread has panicked with it.
fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
