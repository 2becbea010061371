//! Checks that the storage of a VM responds. A pause cannot be undone while it waits for storage that hangs (HLT-10).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::sync_channel;
use std::thread;
use std::time::{Duration, Instant};

use super::Guest;
use crate::devices::virtio::block::{BlockCounters, DiskContent};

const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Tests the disks that have no mirror. The mirrors have their own checks.
#[derive(Debug, Default)]
pub struct StorageProbe {
    /// Whether a read is in progress. It may never end, so no second one is started.
    is_reading: Arc<AtomicBool>,
}

impl StorageProbe {
    /// The ID of a disk whose storage shows no sign of life within `timeout`. An error counts as one.
    #[must_use]
    pub fn silent_disk(&self, guest: &Guest, timeout: Duration) -> Option<String> {
        // The handles must not stay locked meanwhile.
        let disks = Vec::from_iter(
            guest
                .machine
                .handles()
                .disks
                .iter()
                .map(|disk| (disk.id.clone(), disk.content.clone(), disk.counters.clone())),
        );
        disks.into_iter().find_map(|(id, content, counters)| {
            let responds = self.reads(content, timeout)
                && counters.is_none_or(|counters| completes(&counters, timeout));
            (!responds).then_some(id)
        })
    }

    /// An idle guest does not notice that a file server is gone.
    fn reads(&self, content: DiskContent, timeout: Duration) -> bool {
        if !content.is_shared() {
            return true;
        }
        if self.is_reading.swap(true, Ordering::AcqRel) {
            return false;
        }
        let is_reading = self.is_reading.clone();
        let (sender, receiver) = sync_channel(1);
        let read = move || {
            let _ = content.read(0, &mut [0; 4096]);
            is_reading.store(false, Ordering::Release);
            // The caller may have stopped waiting.
            let _ = sender.send(());
        };
        let thread = thread::Builder::new().name("storage-probe".into());
        if thread.spawn(read).is_err() {
            self.is_reading.store(false, Ordering::Release);
            return false;
        }
        receiver.recv_timeout(timeout).is_ok()
    }
}

/// Whether the storage completes one of the guest's requests, if it has any. It may serve reads while writes hang.
fn completes(counters: &BlockCounters, timeout: Duration) -> bool {
    let began = Instant::now();
    // The wait is measured in whole milliseconds.
    while counters.storage_wait.time() > began.elapsed().saturating_sub(POLL_INTERVAL) {
        if began.elapsed() >= timeout {
            return false;
        }
        thread::sleep(POLL_INTERVAL);
    }
    true
}
