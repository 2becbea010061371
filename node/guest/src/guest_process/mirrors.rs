//! Connects the local disks of a cluster's VM to their replicas.

mod standby;
mod sync_errors;

use std::collections::BTreeMap;
use std::fs::File;
use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixListener;
use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;
use std::{fmt, io, thread};

use godwit_mirror::rules::{Change, FlushClock, Route};
use godwit_mirror::{Host, Mirror, Start, control};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::guest::{DiskSpec, Kernel};
use godwit_proto::id::VolumeId;
use godwit_proto::process::ExitReason;
use godwit_system::emergency_space;
use godwit_vmm::guest::{DiskMirror, DiskRoute};
use godwit_vmm::opened::OpenedFiles;

use super::assignment::{Assignment, LocalDisk};
use super::guest_slot::GuestSlot;
use crate::locked;

/// The mirrors of a VM's local disks. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Mirrors {
    disks: Arc<Mutex<Vec<Arc<MirroredDisk>>>>,
    flushes: FlushClock,
    slot: Arc<OnceLock<Weak<GuestSlot>>>,
}

struct MirroredDisk {
    id: String,
    volume: VolumeId,
    mirror: Arc<Mirror>,
    path: PathBuf,
    files: OpenedFiles,
}

impl MirroredDisk {
    /// A process cannot have threads before it enters its jail, and a device's thread cannot start one.
    fn start_writeback(&self) -> io::Result<()> {
        let (path, files) = (self.path.clone(), self.files.clone());
        // A move to another pool replaces the file, and it is closed when the VM no longer has the disk.
        let sync = move || files.find(&path).map_or(Ok(()), |file| file?.sync_data());
        self.mirror.start_writeback(sync)
    }

    fn check_local(&self) -> Result<(), CodedError> {
        match self.route().is_local() {
            true => Ok(()),
            false => Err(disk_error(&self.id, "the host's disk hangs or has failed")
                .with_fix("migrate the VM to a node whose replica is in sync")),
        }
    }
}

struct DiskHost {
    id: String,
    path: PathBuf,
    files: OpenedFiles,
    slot: Arc<OnceLock<Weak<GuestSlot>>>,
}

impl Mirrors {
    /// The mirrors for `assignment`, whose disks are open in `files`.
    ///
    /// # Errors
    /// There are too many open files.
    pub fn new(assignment: &Assignment, files: &OpenedFiles) -> io::Result<Self> {
        let mirrors = Self::default();
        for disk in &assignment.described.spec.disks {
            if let Some(local) = assignment.local_disks.get(&disk.id) {
                mirrors.add(disk, *local, assignment.disks_arrive, files)?;
            }
        }
        Ok(mirrors)
    }

    fn disks(&self) -> Vec<Arc<MirroredDisk>> {
        locked(&self.disks).clone()
    }

    fn find(&self, is_wanted: impl Fn(&MirroredDisk) -> bool) -> Option<Arc<MirroredDisk>> {
        self.disks().into_iter().find(|disk| is_wanted(disk))
    }

    fn add(
        &self,
        disk: &DiskSpec,
        local: LocalDisk,
        arrives: bool,
        files: &OpenedFiles,
    ) -> io::Result<Arc<MirroredDisk>> {
        if local.direct_io {
            use_direct_io(disk, files);
        }
        let start = match (local.has_replicas, arrives) {
            (false, _) => Start::Plain,
            (true, false) => Start::Boot,
            (true, true) => Start::Incoming,
        };
        let host = DiskHost {
            id: disk.id.clone(),
            path: disk.path.clone().into(),
            files: files.clone(),
            slot: self.slot.clone(),
        };
        let mirror = Mirror::new(start, Some(Box::new(host)))?;
        let disk = Arc::new(MirroredDisk {
            id: disk.id.clone(),
            volume: local.volume,
            mirror,
            path: disk.path.clone().into(),
            files: files.clone(),
        });
        locked(&self.disks).push(disk.clone());
        Ok(disk)
    }

    /// The mirror of a disk that is added to the running VM, once the VM may use it.
    pub(super) fn open(
        &self,
        disk: &DiskSpec,
        local: LocalDisk,
        files: &OpenedFiles,
    ) -> Result<Arc<dyn DiskMirror>, CodedError> {
        let added = self
            .add(disk, local, false, files)
            .and_then(|added| added.start_writeback().map(|()| added))
            .map_err(|error| disk_error(&disk.id, &error.to_string()))?;
        added
            .mirror
            .wait_open()
            .map_err(|reason| disk_error(&disk.id, &reason))?;
        Ok(added)
    }

    /// Closes the mirror of a disk that the VM no longer has.
    pub(super) fn remove(&self, id: &str) {
        for disk in self.disks().iter().filter(|disk| disk.id == id) {
            disk.mirror.close()();
        }
        locked(&self.disks).retain(|disk| disk.id != id);
    }

    /// Waits until the VM may write to all of a disk that has grown to `bytes`.
    pub(super) fn wait_size(&self, id: &str, bytes: u64) -> Result<(), CodedError> {
        let disk = self.find(|disk| disk.id == id);
        disk.map_or(Ok(()), |disk| disk.mirror.wait_size(bytes))
            .map_err(|reason| disk_error(id, &reason))
    }

    /// Starts to take the daemon's orders for the VM in `slot`.
    ///
    /// # Errors
    /// The thread cannot be created.
    pub fn serve(&self, slot: &Arc<GuestSlot>, listener: UnixListener) -> io::Result<()> {
        self.slot.get_or_init(|| Arc::downgrade(slot));
        self.disks()
            .iter()
            .try_for_each(|disk| disk.start_writeback())?;
        let mirrors = self.clone();
        control::serve(listener, move |order, files| {
            let disk = mirrors.find(|disk| disk.volume == order.volume);
            disk.map(|disk| disk.mirror.handle(order, files))
                .unwrap_or_default()
        })
    }

    /// Whether the disks have had replicas, as they do once a migration has begun.
    pub(crate) fn are_replicated(&self) -> bool {
        self.disks().iter().any(|disk| disk.mirror.is_replicated())
    }

    /// The disks that an in-place migration hands over. The others are files that both processes use directly.
    pub(crate) fn only_replicated(&self) -> Self {
        let mut disks = self.disks();
        disks.retain(|disk| disk.mirror.is_replicated());
        Self {
            disks: Arc::new(Mutex::new(disks)),
            flushes: self.flushes.clone(),
            slot: self.slot.clone(),
        }
    }

    /// Fails if the file of a disk lacks its content, because the VM runs on the other replicas (REP-33).
    pub(super) fn check_local(&self) -> Result<(), CodedError> {
        self.disks().iter().try_for_each(|disk| disk.check_local())
    }

    /// As [`Mirrors::check_local`], for the file from which a reset reads the kernel.
    pub(super) fn check_kernel(&self, kernel: &Kernel) -> Result<(), CodedError> {
        let mut disks = self.disks();
        disks.retain(|disk| matches!(kernel, Kernel::File(path) if disk.path == *path));
        disks.iter().try_for_each(|disk| disk.check_local())
    }

    /// The size of the disks that were copied for the migration in progress.
    pub(crate) fn migrated_bytes(&self) -> u64 {
        self.disks()
            .iter()
            .map(|disk| disk.mirror.migrated_bytes())
            .sum()
    }

    pub(super) fn for_vmm(&self) -> BTreeMap<String, Arc<dyn DiskMirror>> {
        self.disks()
            .iter()
            .map(|disk| (disk.id.clone(), disk.clone() as _))
            .collect()
    }

    /// Waits until the VM may boot from its disks.
    pub(super) fn wait_open(&self) -> Result<(), CodedError> {
        self.disks().iter().try_for_each(|disk| {
            disk.mirror
                .wait_open()
                .map_err(|reason| disk_error(&disk.id, &reason))
        })
    }

    /// Slows the VM's writes until [`Mirrors::cancel_handover`]. Fails while a replica would need more than `budget` for
    /// [`Mirrors::confirm_handover`] (REP-21).
    pub(crate) fn prepare_handover(&self, budget: Duration) -> Result<(), CodedError> {
        let mut late = self.disks();
        late.retain(|disk| !disk.mirror.prepare_handover(budget));
        late.first().map_or(Ok(()), |disk| {
            let text = format!(
                "the target's replica of disk {} cannot confirm writes within the downtime limit",
                disk.id
            );
            Err(CodedError::new(ErrorCode::Disk, text)
                .with_fix("check the target's disk and network, or raise the downtime limit"))
        })
    }

    pub(super) fn cancel_handover(&self) {
        self.disks()
            .iter()
            .for_each(|disk| disk.mirror.cancel_handover());
    }

    /// Runs `meanwhile`, and checks that the migration's target has every write of the paused VM (REP-08).
    pub(crate) fn confirm_handover<T>(
        &self,
        meanwhile: impl FnOnce() -> T,
    ) -> Result<T, CodedError> {
        let disks = self.disks();
        let checks: Vec<_> = disks
            .iter()
            .map(|disk| (disk, disk.mirror.begin_handover()))
            .collect();
        let result = meanwhile();
        for (disk, is_confirmed) in checks {
            if !is_confirmed() {
                return Err(disk_error(
                    &disk.id,
                    "its replica on the target has not confirmed the last writes",
                ));
            }
        }
        Ok(result)
    }

    /// Checks that this process can write as soon as the VM is handed over to it.
    pub(crate) fn check_ready_to_take_over(&self) -> Result<(), CodedError> {
        match self.find(|disk| !disk.mirror.wait_ready_to_take_over()) {
            Some(disk) => Err(disk_error(
                &disk.id,
                "its replica on the target is not ready",
            )),
            None => Ok(()),
        }
    }

    pub(crate) fn hand_over(&self) {
        self.disks().iter().for_each(|disk| disk.mirror.hand_over());
    }

    pub(crate) fn take_over(&self) {
        self.disks().iter().for_each(|disk| disk.mirror.take_over());
    }

    /// Ends all writing, and releases the threads that wait for a replica.
    pub(super) fn close(&self) {
        let disks = self.disks();
        let seals: Vec<_> = disks.iter().map(|disk| disk.mirror.close()).collect();
        seals.into_iter().for_each(|wait| wait());
    }
}

/// The device takes the mode from the open file, so it must not exist yet. [`DiskSpec::direct`] would mean a shared disk.
fn use_direct_io(disk: &DiskSpec, files: &OpenedFiles) {
    if let Some(Ok(file)) = files.find(disk.path.as_ref())
        && let Err(error) = rustix::fs::fcntl_setfl(&file, rustix::fs::OFlags::DIRECT)
    {
        tracing::warn!(%error, disk = disk.id, "the pool rejects direct I/O; using the page cache");
    }
}

fn disk_error(id: &str, reason: &str) -> CodedError {
    CodedError::new(ErrorCode::Disk, format!("cannot use disk {id}: {reason}"))
        .with_fix("check its replicas with `godwit volume list`")
}

impl Host for DiskHost {
    fn uses(&self, data: &File) -> bool {
        let identity = |file: &File| file.metadata().ok().map(|found| (found.dev(), found.ino()));
        let own = self
            .files
            .find(&self.path)
            .and_then(|file| identity(&file.ok()?));
        own.is_some() && own == identity(data)
    }

    fn switch_to(&self, data: &File) -> io::Result<()> {
        let disk = self
            .slot
            .get()
            .and_then(|slot| slot.upgrade()?.disk_content(&self.id));
        let copy = data.try_clone()?;
        disk.ok_or_else(|| io::Error::other("the VM is still starting"))?
            .replace_file(data)?;
        // A reboot reads the kernel from it.
        self.files.add(&self.path, Ok(copy));
        Ok(())
    }

    fn fail(&self, reason: &str) {
        let (error, id) = (disk_error(&self.id, reason), self.id.clone());
        if let Some(slot) = self.slot.get().and_then(Weak::upgrade) {
            thread::spawn(move || {
                // A disk that cannot be added, or is being removed, must not end the VM.
                if !slot.runs_without_disk(&id) {
                    slot.end(ExitReason::Failed(error));
                }
            });
        }
    }
}

impl fmt::Debug for MirroredDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.volume.fmt(f)
    }
}

impl DiskMirror for MirroredDisk {
    fn bypass(&self, ranges: &[Range<u64>]) -> Option<Arc<()>> {
        self.mirror.bypass(ranges)
    }

    fn prepare_write(&self, range: Range<u64>) -> bool {
        self.mirror.prepare_write(&range)
    }

    fn route(&self) -> DiskRoute {
        match self.mirror.route() {
            Route::Direct => DiskRoute::Direct,
            Route::Watched => DiskRoute::Watched,
            Route::Waiting => DiskRoute::Waiting,
            Route::Remote => DiskRoute::Remote,
        }
    }

    fn offload(&self, work: Box<dyn FnOnce() + Send>) {
        self.mirror.offload(work);
    }

    fn take_sync_error(&self) -> io::Result<()> {
        self.mirror.writeback().settle()
    }

    fn note_write(&self, range: Range<u64>) {
        if self.route().is_local() {
            self.mirror.writeback().note_write(&range);
        }
    }

    fn delay(&self) -> Option<Duration> {
        let delay = self.mirror.writeback().delay();
        delay.filter(|_| self.route().is_local())
    }

    fn begin_sync(&self) {
        self.mirror.writeback().begin_flush();
    }

    fn end_sync(&self) -> io::Result<()> {
        self.mirror.writeback().end_flush()
    }

    fn lost_writes(&self) -> Option<&AtomicBool> {
        Some(self.mirror.writeback().lost_writes())
    }

    fn max_write_bytes(&self) -> u64 {
        Mirror::MAX_WRITE_BYTES
    }

    fn write(
        &self,
        offset: u64,
        data: Vec<u8>,
        give_up: &dyn Fn() -> bool,
    ) -> Option<io::Result<()>> {
        self.mirror
            .write(&Change::Write(offset, data.into()), give_up)
    }

    fn zero(&self, range: Range<u64>, give_up: &dyn Fn() -> bool) -> Option<io::Result<()>> {
        self.mirror.write(&Change::Zero(range), give_up)
    }

    fn verifies(&self, range: Range<u64>) -> bool {
        self.mirror.verifies(&range)
    }

    fn may_have_space(&self) -> bool {
        let file = self.files.find(&self.path);
        !file.is_some_and(|file| file.is_ok_and(|file| emergency_space::is_all_that_is_free(&file)))
    }

    fn reread(&self, range: Range<u64>, give_up: &dyn Fn() -> bool) -> Option<io::Result<Vec<u8>>> {
        self.mirror.reread(range, give_up)
    }

    fn flush(&self, give_up: &dyn Fn() -> bool) -> Option<u64> {
        self.mirror.flush(give_up)
    }

    fn synced(&self, ticket: u64) {
        self.mirror.primary_synced(ticket);
    }

    fn flushed(&self) -> u64 {
        self.mirror.flushed()
    }

    fn completions(&self) -> BorrowedFd<'_> {
        self.mirror.completions()
    }

    fn failed(&self, error: &io::Error) -> bool {
        self.mirror.primary_failed(error)
    }

    fn is_blocked(&self) -> bool {
        self.mirror.is_blocked()
    }
}
