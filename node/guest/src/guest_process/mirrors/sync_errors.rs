//! Keeps a VM from leaving a sync error behind when it migrates (REP-20).
//!
//! A sync that is still running at the handover would report its error to nobody. So the background syncs end before the pause.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use godwit_mirror::Writeback;
use godwit_proto::codes::CodedError;

use super::{MirroredDisk, Mirrors, Route, disk_error};

impl MirroredDisk {
    /// The other replicas then have all writes, whatever becomes of the syncs of the file (REP-33).
    fn is_remote(&self) -> bool {
        let lost_writes = self.mirror.writeback().lost_writes();
        self.mirror.route() == Route::Remote && !lost_writes.load(Ordering::Relaxed)
    }
}

impl Mirrors {
    /// Fails if a migration would lose a write error that the guest has yet to get.
    pub(crate) fn check_write_errors(&self) -> Result<(), CodedError> {
        let failed = self.find(|disk| disk.mirror.writeback().has_error() && !disk.is_remote());
        failed.map_or(Ok(()), |disk| {
            Err(disk_error(&disk.id, "the host has lost some of its writes")
                .with_fix("check the host's disk, then run `sync` in the guest or restart the VM"))
        })
    }

    /// Before the pause: suspends the background syncs. The caller repeats this until the last one has succeeded.
    pub(crate) fn suspend_syncs(&self) -> Result<(), CodedError> {
        self.check_syncs(Writeback::suspend)
    }

    /// With the VM paused: checks that all syncs have succeeded. After [`Mirrors::suspend_syncs`], none is usually left to wait for.
    pub(crate) fn finish_syncs(&self, timeout: Duration) -> Result<(), CodedError> {
        let began = Instant::now();
        self.check_syncs(|writeback| writeback.quiesce(timeout.saturating_sub(began.elapsed())))
    }

    fn check_syncs(&self, have_ended: impl Fn(&Writeback) -> bool) -> Result<(), CodedError> {
        let mut busy = self.disks();
        busy.retain(|disk| !disk.is_remote() && !have_ended(disk.mirror.writeback()));
        self.check_write_errors()?;
        busy.first().map_or(Ok(()), |disk| {
            Err(
                disk_error(&disk.id, "the source has not finished syncing it")
                    .with_fix("check the source's disk and its load, then migrate again"),
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::sync::atomic::Ordering;
    use std::sync::{Arc, mpsc};

    use godwit_mirror::{Mirror, Start};
    use godwit_proto::id::VolumeId;
    use godwit_vmm::guest::DiskMirror;
    use godwit_vmm::opened::OpenedFiles;

    use super::super::MirroredDisk;
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(60);

    /// A disk whose background sync is running until the test sends its result.
    fn syncing() -> (Mirrors, Arc<MirroredDisk>, mpsc::Sender<io::Result<()>>) {
        let disk = Arc::new(MirroredDisk {
            id: "vda".into(),
            volume: VolumeId::from_bytes([1; 16]),
            mirror: Mirror::new(Start::Plain, None).unwrap(),
            path: "vda".into(),
            files: OpenedFiles::default(),
        });
        let (mirrors, (finish, results)) = (Mirrors::default(), mpsc::channel());
        let sync = move || results.recv().unwrap_or(Ok(()));
        disk.mirror.writeback().start(sync).unwrap();
        disk.note_write(0..1 << 30);
        crate::locked(&mirrors.disks).push(disk.clone());
        (mirrors, disk, finish)
    }

    #[test]
    fn a_sync_that_fails_during_a_handover_prevents_it_until_the_guest_has_the_error() {
        let (mirrors, disk, finish) = syncing();
        mirrors.check_write_errors().unwrap();
        mirrors.finish_syncs(Duration::ZERO).unwrap_err();
        finish.send(Err(io::ErrorKind::StorageFull.into())).unwrap();
        let error = mirrors.finish_syncs(TIMEOUT).unwrap_err();
        assert!(error.message.contains("lost"), "{error}");

        // The flush of a snapshot.
        disk.begin_sync();
        disk.end_sync().unwrap_err();
        mirrors.check_write_errors().unwrap_err();
        mirrors.suspend_syncs().unwrap_err();
        disk.lost_writes().unwrap().store(false, Ordering::Relaxed);
        mirrors.finish_syncs(Duration::ZERO).unwrap();
    }

    #[test]
    fn the_pause_of_a_busy_guest_waits_for_no_background_sync() {
        let (mirrors, disk, finish) = syncing();
        mirrors.suspend_syncs().unwrap_err();
        disk.note_write(0..1 << 30);
        finish.send(Ok(())).unwrap();
        disk.begin_sync();
        disk.end_sync().unwrap();
        disk.note_write(0..1 << 30);
        mirrors.suspend_syncs().unwrap();
        mirrors.finish_syncs(Duration::ZERO).unwrap();

        disk.begin_sync();
        mirrors.finish_syncs(Duration::ZERO).unwrap_err();
        disk.end_sync().unwrap();
        disk.note_write(0..1 << 30);
        mirrors.cancel_handover();
        mirrors.suspend_syncs().unwrap_err();
    }
}
