//! Delays the pause until the VM's disks are ready for it (REP-21), and the cluster allows the handover.

use std::sync::Arc;
use std::time::{Duration, Instant};

use godwit_proto::codes::{CodedError, ErrorCode};
use tokio::task::spawn_blocking;

use super::Window;
use crate::ports::Pausable;

/// How long the disks may take to become ready. The guest's writes are slowed meanwhile.
const DISK_TIMEOUT: Duration = Duration::from_secs(30);
const DISK_POLL: Duration = Duration::from_millis(1);

/// The disks come before the window, because a replica that fails can no longer be dropped once that is open.
pub(super) async fn pass(
    sending_hints: Option<impl Future<Output = ()>>,
    guest: Arc<dyn Pausable>,
    window: Option<Window>,
    downtime_limit: Duration,
) -> Result<(), CodedError> {
    if let Some(sending) = sending_hints {
        sending.await;
    }
    let Some(mut window) = window else {
        return Ok(());
    };
    // The rest is for the last pages, which share the link.
    let (budget, began) = (downtime_limit / 4, Instant::now());
    loop {
        let guest = guest.clone();
        let prepared = spawn_blocking(move || guest.prepare_pause(budget)).await;
        match prepared.map_err(|error| CodedError::from_error(ErrorCode::Other, &error))? {
            Ok(()) => break,
            Err(error) if began.elapsed() >= DISK_TIMEOUT => return Err(error),
            Err(_) => tokio::time::sleep(DISK_POLL).await,
        }
    }
    window.asked.send_replace(true);
    let opened = window.opened.wait_for(|&open| open).await.map(drop);
    opened.map_err(|_| CodedError::new(ErrorCode::Cancelled, "the handover was not authorized"))
}
