//! Implements the ports of the migration engine with the guests of the VMM.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use godwit_migration::ports::{self, PortError};
use godwit_proto::PageSet;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::process::MandateState;
use godwit_vmm::guest::{Guest, GuestError};
use godwit_vmm::memory::post_copy::{Arrival, PostCopy};
use godwit_vmm::memory::untracked::Suspension;
use godwit_vmm::memory::{DirtyLog, GuestRam, HugePages};

use crate::guest_process::mandate::Holder;
use crate::guest_process::mirrors::Mirrors;
use crate::locked;

/// Guest page size, bytes.
const PAGE: u64 = ports::PAGE_BYTES as u64;

/// Runs of at least this many bytes are written through the memory file.
const FILLED_BYTES: usize = 64 << 10;

/// How long the pause waits for the guest agent's response to a command in progress.
const AGENT_TIMEOUT: Duration = Duration::from_millis(250);

/// A guest's memory.
pub struct MemoryPort(Arc<GuestRam>);

impl MemoryPort {
    /// The memory of `guest`.
    pub fn new(guest: &Guest) -> Self {
        Self(guest.ram().clone())
    }
}

impl ports::GuestMemory for MemoryPort {
    fn pages(&self) -> u64 {
        self.0.bytes() / PAGE
    }

    fn read(&self, first: u64, bytes: &mut [u8]) -> Result<(), PortError> {
        Ok(self.0.read(offset(first)?, bytes)?)
    }

    fn write(&self, first: u64, bytes: &[u8]) -> Result<(), PortError> {
        let at = offset(first)?;
        // Long runs are usually memory that arrives for the first time. Single pages are those that
        // the guest writes again and again, and will soon touch. Huge pages are always left mapped.
        if bytes.len() >= FILLED_BYTES || self.0.huge_pages() == HugePages::Transparent {
            Ok(self.0.fill(at, bytes)?)
        } else {
            Ok(self.0.write(at, bytes)?)
        }
    }

    fn write_parts(&self, first: u64, parts: &[&[u8]]) -> Result<(), PortError> {
        // Small pages are allocated by a system call or a page fault for each write.
        if self.0.huge_pages() == HugePages::None {
            return self.write(first, &parts.concat());
        }
        let mut at = offset(first)?;
        for part in parts {
            self.0.fill(at, part)?;
            at += part.len() as u64;
        }
        Ok(())
    }

    fn write_zeros(&self, first: u64, count: u64) -> Result<(), PortError> {
        Ok(self.0.zero(offset(first)?, offset(count)?)?)
    }

    fn is_untouched(&self, first: u64, count: u64) -> bool {
        let (Ok(start), Ok(len)) = (offset(first), offset(count)) else {
            return false;
        };
        self.0.is_untouched(start, len)
    }
}

fn offset(page: u64) -> Result<u64, PortError> {
    page.checked_mul(PAGE)
        .ok_or_else(|| format!("page {page} is outside guest memory").into())
}

/// The log of pages that a guest has written.
pub struct LogPort {
    log: Arc<DirtyLog>,
    /// Keeps stopping vhost-net out of the downtime, in every migration mode.
    _suspension: Suspension,
}

impl LogPort {
    /// The log of `guest`.
    pub fn new(guest: &Guest) -> Self {
        Self {
            log: guest.dirty_log().clone(),
            _suspension: guest.dirty_log().prepare(),
        }
    }
}

impl ports::DirtyLog for LogPort {
    fn start(&self) -> Result<(), PortError> {
        Ok(self.log.start()?)
    }

    fn collect(&self, pages: &mut PageSet) -> Result<(), PortError> {
        Ok(self.log.collect(pages)?)
    }

    fn arm(&self, pages: &PageSet) -> Result<(), PortError> {
        Ok(self.log.arm(pages)?)
    }

    fn written_by_vcpu(&self) -> Option<Vec<u64>> {
        self.log.written_by_vcpu()
    }

    fn stop(&self) -> Result<(), PortError> {
        Ok(self.log.stop()?)
    }
}

/// A log that never has a page.
pub(super) struct NoLog;

impl ports::DirtyLog for NoLog {
    fn start(&self) -> Result<(), PortError> {
        Ok(())
    }

    fn collect(&self, _: &mut PageSet) -> Result<(), PortError> {
        Ok(())
    }

    fn arm(&self, _: &PageSet) -> Result<(), PortError> {
        Ok(())
    }

    fn stop(&self) -> Result<(), PortError> {
        Ok(())
    }
}

/// A guest that can be paused, saved and restored, and that runs only while its mandate allows it.
pub struct GuestPort {
    guest: Arc<Guest>,
    holder: Arc<Holder>,
    arrives: bool,
    /// The disks that migrate as replicas.
    mirrors: Mirrors,
    /// At the source: all local disks, including those that an in-place migration does not hand over.
    local_disks: Mirrors,
}

impl GuestPort {
    /// How long a paused VM waits for a sync of its disks, before the migration fails.
    const SYNC_TIMEOUT: Duration = Duration::from_secs(2);

    /// The port for `guest`, which runs here and leaves.
    pub fn leaving(guest: Arc<Guest>, holder: Arc<Holder>, local_disks: Mirrors) -> Self {
        Self {
            guest,
            holder,
            arrives: false,
            mirrors: Mirrors::default(),
            local_disks,
        }
    }

    /// The port for `guest`, which is being moved to this process.
    pub fn arriving(guest: Arc<Guest>, holder: Arc<Holder>) -> Self {
        Self {
            arrives: true,
            ..Self::leaving(guest, holder, Mirrors::default())
        }
    }

    /// The same port, which hands these replicated disks over with the VM.
    #[must_use]
    pub fn with_mirrors(self, mirrors: Mirrors) -> Self {
        Self { mirrors, ..self }
    }
}

impl ports::Pausable for GuestPort {
    fn prepare_pause(&self, budget: Duration) -> Result<(), CodedError> {
        self.guest.check_storage().map_err(|error| error.coded())?;
        self.mirrors.prepare_handover(budget)?;
        self.local_disks.suspend_syncs()
    }

    fn pause(&self) -> Result<(), PortError> {
        // The VM keeps running during this wait.
        let _commands = (self.guest.agent()).and_then(|agent| agent.lock_commands(AGENT_TIMEOUT));
        let error = match self.guest.pause_unless_storage_hangs() {
            Ok(()) => return Ok(()),
            Err(error @ GuestError::StorageHangs { .. }) => return Err(error.coded().into()),
            Err(error) => error,
        };
        match self.holder.standing() {
            Some((_, MandateState::Suspended, _)) => {
                let message = "the VM is paused because this node cannot renew its lease";
                let error = CodedError::new(ErrorCode::NoLease, message);
                Err(error.with_fix("migrate the VM after it resumes").into())
            }
            _ => Err(error.into()),
        }
    }

    fn resume(&self) -> Result<(), PortError> {
        let run = || self.guest.resume().map_err(|error| error.coded());
        let runs = match self.arrives {
            true => self
                .holder
                .handed_over(|| run().inspect(|()| self.mirrors.take_over())),
            false => self.holder.goes_on(run),
        };
        Ok(runs?)
    }

    fn save(&self) -> Result<Vec<u8>, PortError> {
        let state = self.mirrors.confirm_handover(|| self.guest.save())??;
        self.local_disks.finish_syncs(Self::SYNC_TIMEOUT)?;
        Ok(state)
    }

    fn take_frames(&self, limit: usize) -> Vec<godwit_proto::migrate::NicFrame> {
        self.guest.take_frames(limit)
    }

    fn frame_sink(&self) -> ports::FrameSink {
        Box::new(self.guest.frame_sink())
    }

    fn restore(&self, state: &[u8]) -> Result<(), PortError> {
        self.mirrors.check_ready_to_take_over()?;
        Ok(self.guest.take_state(state)?)
    }

    fn relinquish(&self) -> Result<(), PortError> {
        self.holder.relinquish();
        self.mirrors.hand_over();
        Ok(self.guest.relinquish()?)
    }
}

/// Memory that arrives after the guest runs here (post-copy).
pub struct FollowingPort {
    guest: Arc<Guest>,
    /// Pages that were discarded already.
    stale: Mutex<PageSet>,
}

impl FollowingPort {
    /// The port for `guest`, which waits for its memory and state.
    pub fn new(guest: Arc<Guest>) -> Self {
        let stale = Mutex::new(PageSet::empty(guest.ram().bytes() / PAGE));
        Self { guest, stale }
    }
}

/// The number of pages of `guest` that the host installs together.
pub(super) fn unit_pages(guest: &Guest) -> u64 {
    guest.ram().huge_pages().page_bytes() / PAGE
}

impl ports::FollowingMemory for FollowingPort {
    fn unit_pages(&self) -> u64 {
        unit_pages(&self.guest)
    }

    fn give_up(&self, pages: &PageSet) -> Result<(), PortError> {
        self.guest.give_up_memory(pages.runs())?;
        let mut stale = locked(&self.stale);
        stale.union(pages);
        Ok(())
    }

    fn make_absent(
        &self,
        pages: &PageSet,
        mut tell: Box<dyn FnMut(ports::Arrival) + Send>,
    ) -> Result<Arc<dyn ports::ArrivingMemory>, PortError> {
        let mut rest = pages.clone();
        rest.subtract(&locked(&self.stale));
        self.guest.give_up_memory(rest.runs())?;
        let arriving = self.guest.await_memory(pages.runs(), move |arrival| {
            tell(match arrival {
                Arrival::Fault(page) => ports::Arrival::Fault(page),
                Arrival::Failed(error) => ports::Arrival::Failed(error.into()),
            });
        })?;
        Ok(Arc::new(ArrivingPort(arriving)))
    }
}

struct ArrivingPort(Arc<PostCopy>);

impl ports::ArrivingMemory for ArrivingPort {
    fn install(
        &self,
        first: u64,
        bytes: &[u8],
        arrived: &mut dyn FnMut(u64, u64),
    ) -> Result<(), PortError> {
        Ok(self.0.install(first, bytes, arrived)?)
    }

    fn install_zeros(
        &self,
        first: u64,
        count: u64,
        arrived: &mut dyn FnMut(u64, u64),
    ) -> Result<(), PortError> {
        Ok(self.0.install_zeros(first, count, arrived)?)
    }
}
