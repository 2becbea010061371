//! Connects the local disks of a cluster's VM to their replicas.

use std::collections::BTreeMap;
use std::fs::File;
use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixListener;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock, Weak};
use std::{fmt, io, thread};

use godwit_mirror::rules::Change;
use godwit_mirror::{Host, Mirror, Start, control};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::VolumeId;
use godwit_proto::process::ExitReason;
use godwit_vmm::guest::DiskMirror;
use godwit_vmm::opened::OpenedFiles;

use super::assignment::Assignment;
use super::guest_slot::GuestSlot;

/// The mirrors of a VM's local disks. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Mirrors {
    disks: Vec<Arc<MirroredDisk>>,
    slot: Arc<OnceLock<Weak<GuestSlot>>>,
}

struct MirroredDisk {
    id: String,
    volume: VolumeId,
    mirror: Arc<Mirror>,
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
        let mut mirrors = Self::default();
        for disk in &assignment.described.spec.disks {
            let Some(local) = assignment.local_disks.get(&disk.id) else {
                continue;
            };
            let start = match (local.has_replicas, assignment.disks_arrive) {
                (false, _) => Start::Plain,
                (true, false) => Start::Boot,
                (true, true) => Start::Incoming,
            };
            let host = DiskHost {
                id: disk.id.clone(),
                path: disk.path.clone().into(),
                files: files.clone(),
                slot: mirrors.slot.clone(),
            };
            let mirror = Mirror::new(start, Some(Box::new(host)))?;
            mirrors.disks.push(Arc::new(MirroredDisk {
                id: disk.id.clone(),
                volume: local.volume,
                mirror,
            }));
        }
        Ok(mirrors)
    }

    /// Starts to take the daemon's orders for the VM in `slot`.
    ///
    /// # Errors
    /// The thread cannot be created.
    pub fn serve(&self, slot: &Arc<GuestSlot>, listener: UnixListener) -> io::Result<()> {
        self.slot.get_or_init(|| Arc::downgrade(slot));
        let disks = self.disks.clone();
        control::serve(listener, move |order, files| {
            let disk = disks.iter().find(|disk| disk.volume == order.volume);
            disk.map(|disk| disk.mirror.handle(order, files))
                .unwrap_or_default()
        })
    }

    /// Whether the disks migrate as replicas. Otherwise they follow the memory as pages, as in release `249b1025`.
    pub(crate) fn are_replicated(&self) -> bool {
        self.disks.iter().any(|disk| disk.mirror.is_replicated())
    }

    /// The disks that an in-place migration hands over. The others are files that both processes use directly.
    pub(crate) fn only_replicated(&self) -> Self {
        let mut mirrors = self.clone();
        mirrors.disks.retain(|disk| disk.mirror.is_replicated());
        mirrors
    }

    /// The size of the disks that were copied for the migration in progress.
    pub(crate) fn migrated_bytes(&self) -> u64 {
        self.disks
            .iter()
            .map(|disk| disk.mirror.migrated_bytes())
            .sum()
    }

    pub(super) fn for_vmm(&self) -> BTreeMap<String, Arc<dyn DiskMirror>> {
        self.disks
            .iter()
            .map(|disk| (disk.id.clone(), disk.clone() as _))
            .collect()
    }

    /// Waits until the VM may boot from its disks.
    pub(super) fn wait_open(&self) -> Result<(), CodedError> {
        self.disks.iter().try_for_each(|disk| {
            disk.mirror
                .wait_open()
                .map_err(|reason| disk_error(&disk.id, &reason))
        })
    }

    /// Runs `meanwhile`, and checks that the migration's target has every write of the paused VM (REP-08).
    pub(crate) fn confirm_handover<T>(
        &self,
        meanwhile: impl FnOnce() -> T,
    ) -> Result<T, CodedError> {
        let checks: Vec<_> = self
            .disks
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
        let unready = self
            .disks
            .iter()
            .find(|disk| !disk.mirror.wait_ready_to_take_over());
        unready.map_or(Ok(()), |disk| {
            Err(disk_error(
                &disk.id,
                "its replica on the target is not ready",
            ))
        })
    }

    pub(crate) fn hand_over(&self) {
        self.disks.iter().for_each(|disk| disk.mirror.hand_over());
    }

    pub(crate) fn take_over(&self) {
        self.disks.iter().for_each(|disk| disk.mirror.take_over());
    }

    /// Ends all writing, and releases the threads that wait for a replica.
    pub(super) fn close(&self) {
        let seals: Vec<_> = self.disks.iter().map(|disk| disk.mirror.close()).collect();
        seals.into_iter().for_each(|wait| wait());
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
        let error = disk_error(&self.id, reason);
        if let Some(slot) = self.slot.get().and_then(Weak::upgrade) {
            thread::spawn(move || slot.end(ExitReason::Failed(error)));
        }
    }
}

impl fmt::Debug for MirroredDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.volume.fmt(f)
    }
}

impl DiskMirror for MirroredDisk {
    fn bypass(&self) -> Option<Arc<()>> {
        self.mirror.bypass()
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
