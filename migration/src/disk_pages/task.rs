//! Runs a [`Referrer`] beside the link, on a thread that may block.

use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use godwit_proto::migrate::{DiskPages, DiskPagesFound};

use super::{Referrer, Savings};
use crate::ports::PortError;

/// How often the disk is compared with the link while no answer comes.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// What the referrer is told.
pub(crate) enum Input {
    Answer(Box<DiskPagesFound>),
    /// The link takes no more pages from the queue.
    LinkFinished,
}

/// Sends requests until the link has finished, or the sender of `inputs` is gone.
///
/// # Errors
/// Memory cannot be read.
pub(crate) fn refer(
    mut referrer: Referrer,
    inputs: &Receiver<Input>,
    send: impl Fn(DiskPages),
) -> Result<Savings, PortError> {
    let began = Instant::now();
    loop {
        let is_due = referrer.poll(began.elapsed());
        match inputs.recv_timeout(if is_due {
            Duration::ZERO
        } else {
            POLL_INTERVAL
        }) {
            Ok(Input::Answer(answer)) => referrer.answer(&answer, began.elapsed()),
            Err(RecvTimeoutError::Timeout) if is_due => {
                referrer.request()?.into_iter().for_each(&send);
            }
            Err(RecvTimeoutError::Timeout) => {}
            Ok(Input::LinkFinished) | Err(RecvTimeoutError::Disconnected) => break,
        }
    }
    let deadline = Instant::now() + referrer.grace(began.elapsed());
    while referrer.is_waiting()
        && let Ok(Input::Answer(answer)) =
            inputs.recv_timeout(deadline.saturating_duration_since(Instant::now()))
    {
        referrer.answer(&answer, began.elapsed());
    }
    Ok(referrer.finish())
}
