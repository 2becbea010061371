//! A guest's lease on a disk that several nodes reach. The process that runs the guest renews it.
//!
//! [`DiskHolder`] has the rules; this module adds a clock, a file and a thread. The thread keeps
//! renewing while the daemon is dead or the cluster has no leader, so the guest runs on.

use std::fs::File;
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::Weak;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::time::Duration;

use godwit_control_plane::lease::{
    ClockBound, DiskCommand, DiskEvent, DiskHolder, DiskTiming, Ended,
};
use godwit_proto::cluster::DiskOwner;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{Epoch, GuestId};
use godwit_proto::process::DiskTerms;
use godwit_vmm::opened::OpenedFiles;

pub(super) use self::sector::Sector;
use super::mandate::{Holder, boot_time};

mod sector;

/// The longest time that a write may take; see the assumption in [`godwit_control_plane::lease`].
const IO_BOUND: Duration = Duration::from_secs(1);
/// How long the end of a guest waits until the release of its lease is on the disk.
const RELEASE_TIME: Duration = Duration::from_secs(2);

/// Reads the lease at `path` without acquiring it. `None` if none was ever written.
///
/// # Errors
/// The file is missing, unreadable or damaged.
pub fn read(path: &Path) -> io::Result<Option<godwit_proto::cluster::DiskLease>> {
    let flags = libc::O_DIRECT | libc::O_NOFOLLOW | libc::O_NONBLOCK;
    Sector::of(File::options().read(true).custom_flags(flags).open(path)?).read()
}

/// A lease whose file is open, ready to be renewed.
pub(super) struct DiskLease {
    lease: DiskHolder,
    sector: Sector,
    epoch: Epoch,
}

impl DiskLease {
    /// The lease of `guest` under `epoch`. Its file is opened unless it is open in `files`.
    ///
    /// # Errors
    /// The file cannot be created or opened.
    pub(super) fn open(
        guest: GuestId,
        epoch: Epoch,
        terms: &DiskTerms,
        files: &OpenedFiles,
    ) -> Result<Self, CodedError> {
        let path = Path::new(&terms.file);
        let file = files.find(path).unwrap_or_else(|| Sector::open_file(path));
        let sector = file.map(Sector::of).map_err(|error| {
            let text = format!("cannot open the VM's lease file {:?}: {error}", terms.file);
            CodedError::new(ErrorCode::Disk, text).with_fix(
                "check that the pool directory exists, is writable, and supports direct I/O",
            )
        })?;
        let me = DiskOwner {
            node: terms.node,
            epoch,
        };
        let timing = DiskTiming {
            lease: Duration::from_millis(terms.lease.duration_ms.into()),
            renew: Duration::from_millis(terms.lease.renew_ms.into()),
            io_bound: IO_BOUND,
        };
        let (bound, before) = (ClockBound::DEFAULT, terms.predecessor);
        Ok(Self {
            lease: DiskHolder::new(guest, me, timing, bound, before, boot_time()),
            sector,
            epoch,
        })
    }

    /// Takes the lease for `holder`, and renews it from then on in a thread of its own.
    ///
    /// # Errors
    /// The thread cannot be started.
    pub(super) fn keep(self, holder: Weak<Holder>) -> Result<LeaseRenewer, CodedError> {
        let (give_up, asked) = mpsc::channel();
        let (over, ended) = mpsc::channel();
        let work = Work {
            lease: self.lease,
            sector: self.sector,
            epoch: self.epoch,
            holder,
            asked,
            told: None,
            is_failing: false,
        };
        crate::spawn("disk-lease", move || {
            work.run();
            // The receiver may be gone.
            let _ = over.send(());
        })?;
        Ok(LeaseRenewer { give_up, ended })
    }
}

/// A lease that is renewed until this is dropped. After that, other nodes wait until it has run
/// out.
pub(super) struct LeaseRenewer {
    give_up: Sender<()>,
    ended: Receiver<()>,
}

impl LeaseRenewer {
    /// Begins to release the lease on the disk. The guest, which is paused, is given up.
    pub(super) fn give_up(&self) {
        // The thread may have ended already.
        let _ = self.give_up.send(());
    }

    /// As [`LeaseRenewer::give_up`], but waits until the release is on the disk, for a limited time.
    pub(super) fn release(self) {
        self.give_up();
        let _ = self.ended.recv_timeout(RELEASE_TIME);
    }
}

/// The state of the thread that renews the lease.
struct Work {
    lease: DiskHolder,
    sector: Sector,
    epoch: Epoch,
    holder: Weak<Holder>,
    asked: Receiver<()>,
    /// The end of the lease as last reported to the holder.
    told: Option<Duration>,
    /// Whether the last read or write failed.
    is_failing: bool,
}

impl Work {
    fn run(mut self) {
        let mut event = DiskEvent::Tick;
        while self.lease.ended().is_none() {
            let command = self.lease.handle(event, boot_time());
            self.tell();
            event = match command {
                Some(command) => self.carry_out(command),
                None => {
                    if let Some(deadline) = self.lease.deadline() {
                        self.pause(deadline.saturating_sub(boot_time()));
                    }
                    DiskEvent::Tick
                }
            };
        }
    }

    fn carry_out(&mut self, command: DiskCommand) -> DiskEvent {
        let done = match command {
            DiskCommand::Read => self.sector.read().map(DiskEvent::Read),
            DiskCommand::Write(record) => self.sector.write(&record).map(|()| DiskEvent::Written),
        };
        let was_failing = std::mem::replace(&mut self.is_failing, done.is_err());
        match done {
            Ok(event) => {
                if was_failing {
                    tracing::info!("the VM's disk lease is accessible again");
                }
                event
            }
            Err(error) => {
                if !was_failing {
                    tracing::warn!(%error, ?command, "cannot renew the VM's disk lease");
                }
                DiskEvent::Failed
            }
        }
    }

    fn tell(&mut self) {
        let Some(holder) = self.holder.upgrade() else {
            return;
        };
        if let Some(until) = self.lease.until().filter(|until| self.told < Some(*until)) {
            if self.told.replace(until).is_none() {
                tracing::info!(epoch = %self.epoch, "acquired the VM's disk lease");
            }
            holder.prove_on_disk(self.epoch, until);
        }
        if let Some(Ended::Superseded(epoch)) = self.lease.ended() {
            tracing::warn!(%epoch, "another node has taken over the VM's disk lease");
            holder.revoke(epoch);
        }
    }

    fn pause(&mut self, length: Duration) {
        match self.asked.recv_timeout(length) {
            Ok(()) | Err(RecvTimeoutError::Disconnected) => self.lease.give_up(),
            Err(RecvTimeoutError::Timeout) => {}
        }
    }
}
