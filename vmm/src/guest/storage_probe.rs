//! Pauses a VM only while its storage responds. A pause cannot be undone while it waits for storage that hangs (HLT-10).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::sync_channel;
use std::thread;
use std::time::Duration;

use super::error::GuestError;
use super::{Guest, Phase, wrong_state};
use crate::devices::virtio::block::{BlockCounters, DiskContent};

/// How long the storage may complete nothing.
const SILENCE_LIMIT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_micros(100);

/// Reads from shared disks, because an idle guest does not notice that a file server is gone.
#[derive(Debug, Default)]
pub(super) struct StorageProbe {
    /// Whether a read is in progress. It may never end, so no second one is started.
    is_reading: Arc<AtomicBool>,
}

impl StorageProbe {
    /// An error counts as a response.
    fn responds(&self, content: DiskContent) -> bool {
        if self.is_reading.swap(true, Ordering::AcqRel) {
            return false;
        }
        let (is_reading, (sender, receiver)) = (self.is_reading.clone(), sync_channel(1));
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
        receiver.recv_timeout(SILENCE_LIMIT).is_ok()
    }
}

/// Keeps disks from starting requests until it is dropped.
struct Hold(Vec<(String, Arc<BlockCounters>)>);

impl Hold {
    fn begin(disks: Vec<(String, Arc<BlockCounters>)>) -> Self {
        for (_, counters) in &disks {
            counters.holds.fetch_add(1, Ordering::SeqCst);
        }
        Self(disks)
    }

    /// Waits until the storage has no request.
    fn drain(&self, limit: Duration) -> Result<(), GuestError> {
        for (disk, counters) in &self.0 {
            while counters.storage_wait.is_active() {
                if counters.storage_wait.time() >= limit {
                    return Err(GuestError::StorageHangs { disk: disk.clone() });
                }
                thread::sleep(POLL_INTERVAL);
            }
        }
        Ok(())
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        for (_, counters) in &self.0 {
            counters.holds.fetch_sub(1, Ordering::SeqCst);
        }
    }
}

impl Guest {
    /// Checks the storage before a migration's pause is due. Its handover also uses the disks that have no request.
    ///
    /// # Errors
    /// [`GuestError::StorageHangs`].
    pub fn check_storage(&self) -> Result<(), GuestError> {
        // The handles must not stay locked meanwhile.
        let disks = Vec::from_iter(self.machine.handles().disks.iter().map(|disk| {
            let stall = disk
                .counters
                .as_ref()
                .map(|counters| counters.storage_wait.time());
            (disk.id.clone(), disk.content.clone(), stall)
        }));
        let silent = disks.into_iter().find(|(_, content, stall)| {
            *stall >= Some(SILENCE_LIMIT)
                || content.is_shared() && !self.storage_probe.responds(content.clone())
        });
        silent.map_or(Ok(()), |(disk, ..)| Err(GuestError::StorageHangs { disk }))
    }

    /// As [`Guest::pause`], but the vCPUs keep running until the storage has completed its requests.
    ///
    /// # Errors
    /// Also [`GuestError::StorageHangs`]. The guest then keeps running.
    pub fn pause_unless_storage_hangs(&self) -> Result<(), GuestError> {
        let _hold = self.drain_disks()?;
        let _turn = self.turn();
        match self.current() {
            Phase::Running => self.pause_in_turn(),
            other => Err(wrong_state("pause", other)),
        }
    }

    /// Waits until the storage has no request, and starts none until the result is dropped.
    pub(super) fn drain_disks(&self) -> Result<impl Drop + use<>, GuestError> {
        let handles = self.machine.handles();
        let disks = handles
            .disks
            .iter()
            .filter_map(|disk| Some((disk.id.clone(), disk.counters.clone()?)));
        let hold = Hold::begin(disks.collect());
        drop(handles);
        hold.drain(SILENCE_LIMIT)?;
        Ok(hold)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_that_hangs_fails_the_drain_and_the_disk_is_released() {
        let counters = Arc::<BlockCounters>::default();
        let hold = Hold::begin(vec![("vda".into(), counters.clone())]);
        hold.drain(Duration::ZERO).unwrap();
        counters.storage_wait.set(true);
        let error = hold.drain(Duration::from_millis(20)).unwrap_err();
        assert!(matches!(error, GuestError::StorageHangs { disk } if disk == "vda"));
        drop(Hold::begin(vec![("vda".into(), counters.clone())]));
        assert_eq!(counters.holds.load(Ordering::SeqCst), 1);
        drop(hold);
        assert_eq!(counters.holds.load(Ordering::SeqCst), 0);
    }
}
