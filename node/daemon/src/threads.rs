//! Blocking work of async tasks, and locks that threads share.

use std::sync::{Mutex, MutexGuard, PoisonError};

use godwit_proto::codes::{CodedError, ErrorCode};

/// Runs `work` on a thread that may block.
///
/// # Errors
/// `work` has panicked, or the runtime is shutting down.
pub(crate) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, CodedError> {
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(|error| CodedError::from_error(ErrorCode::Other, &error))
}

/// Locks a mutex, even if a thread has panicked while it held the lock.
pub(crate) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
