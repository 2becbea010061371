//! The thread that executes TPM commands and makes their effects durable.

use std::io;
use std::path::PathBuf;
use std::sync::{Condvar, Mutex, MutexGuard};
use std::time::Duration;

use godwit_proto::state::tpm::{CrbPhase, TpmState};

use super::crb;
use super::store::{self, PAGE, Writer};
use super::swtpm::Swtpm;
use crate::bus::BusDevice;
use crate::devices::state_disk::{Health, RETRY_INTERVAL, StateDisk};
use crate::fence::Stall;
use crate::jail::calls::{Part, confine_thread};
use crate::locked;

/// How often an idle worker checks that swtpm is alive.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Mode {
    #[default]
    Paused,
    Running,
    Ended,
}

#[derive(Default)]
pub(super) struct Status {
    pub(super) state: TpmState,
    pub(super) health: Health,
    /// Whether swtpm is unusable.
    pub(super) has_failed: bool,
    mode: Mode,
    /// Whether the disk is known to have the permanent state.
    is_durable: bool,
    /// Stops the guest while the disk withholds a response, which would otherwise time out.
    stall: Option<Stall>,
}

/// What the vCPUs, the worker and the owner share.
pub(super) struct Shared {
    /// Locked for a whole command.
    pub(super) swtpm: Mutex<Swtpm>,
    pub(super) disk: Option<(StateDisk, PathBuf)>,
    /// Locked while the disk is written. Created at the first write, since a migration's source has the disk until then.
    pub(super) writer: Mutex<Option<Writer>>,
    /// Locked last, and never during I/O.
    status: Mutex<Status>,
    changed: Condvar,
}

impl Shared {
    pub(super) fn new(swtpm: Swtpm, disk: Option<(StateDisk, PathBuf)>) -> Self {
        let mut status = Status::default();
        status.state.crb = crb::power_on();
        Self {
            swtpm: swtpm.into(),
            disk,
            writer: Mutex::default(),
            status: status.into(),
            changed: Condvar::new(),
        }
    }

    pub(super) fn status(&self) -> MutexGuard<'_, Status> {
        locked(&self.status)
    }

    pub(super) fn set_mode(&self, mode: Mode) {
        self.status().mode = mode;
        self.changed.notify_one();
    }

    /// Sets the state of a paused TPM.
    pub(super) fn replace(&self, state: TpmState) {
        let mut status = self.status();
        (status.state, status.is_durable, status.stall) = (state, false, None);
    }

    pub(super) fn serve(&self) {
        confine_thread(Part::Device);
        loop {
            self.execute();
            let must_retry = self.commit();
            let timeout = if must_retry {
                RETRY_INTERVAL
            } else {
                CHECK_INTERVAL
            };
            let is_idle = |status: &mut Status| match status.mode {
                Mode::Paused => true,
                Mode::Running => {
                    must_retry || status.is_durable && !crb::is_busy(&status.state.crb)
                }
                Mode::Ended => false,
            };
            drop(
                self.changed
                    .wait_timeout_while(self.status(), timeout, is_idle),
            );
            if self.status().mode == Mode::Ended {
                return;
            }
        }
    }

    /// Executes the guest's command, if there is one.
    fn execute(&self) {
        let swtpm = locked(&self.swtpm);
        let fail = |error: io::Error| {
            if !std::mem::replace(&mut self.status().has_failed, true) {
                let cause = swtpm.explain(&error);
                tracing::error!(
                    "the TPM has failed: {cause}; its state is intact, so migrate the VM, or stop and start it"
                );
            }
            crb::RC_FAILURE
        };
        let alive = swtpm.check_alive().map_err(fail);
        let command = match &*self.status() {
            status
                if status.mode != Mode::Running
                    || status.state.crb.phase != CrbPhase::Executing =>
            {
                return;
            }
            status if status.has_failed => Err(crb::RC_FAILURE),
            status => alive.and(crb::command(&status.state.crb)),
        };
        let outcome = command.and_then(|command| {
            Ok((
                swtpm.execute(&command).map_err(fail)?,
                swtpm.state().map_err(fail)?,
            ))
        });
        // A saved state has either the command, or its response and all of its effects.
        let status = &mut *self.status();
        let response = outcome.map(|(response, (permanent, volatile))| {
            status.is_durable &= permanent == status.state.permanent;
            (status.state.permanent, status.state.volatile) = (permanent, volatile);
            response
        });
        crb::respond(&mut status.state.crb, response);
    }

    /// Updates the disk, and then releases the response. Returns whether that must be retried.
    fn commit(&self) -> bool {
        let mut writer = locked(&self.writer);
        let unsaved = match &*self.status() {
            status if status.mode != Mode::Running => return false,
            status => (!status.is_durable).then(|| status.state.permanent.clone()),
        };
        let disk = self.disk.as_ref().map(|(disk, _)| disk);
        let written = disk.zip(unsaved).map_or(Ok(()), |(disk, state)| {
            self.store(disk, &mut writer, &state)
        });
        let mut status = self.status();
        if written.is_err() && status.mode != Mode::Running {
            return false;
        }
        let is_awaited = status.state.crb.phase == CrbPhase::Committing;
        status
            .health
            .note("the TPM state", written.as_ref().err(), is_awaited);
        status.is_durable = written.is_ok();
        status.stall = disk
            .filter(|_| is_awaited && written.is_err())
            .map(|disk| disk.fence.stall());
        if is_awaited && written.is_ok() {
            status.state.crb.phase = CrbPhase::Ready;
        }
        written.is_err()
    }

    fn store(&self, disk: &StateDisk, writer: &mut Option<Writer>, state: &[u8]) -> io::Result<()> {
        let give_up = || disk.fence.is_closed() || self.status().mode != Mode::Running;
        let mut commit = |offset: usize, pages: &[u8]| match give_up() {
            true => Err(io::ErrorKind::Interrupted.into()),
            false => disk
                .content
                .commit(((offset / PAGE) as u64..).zip(pages.chunks(PAGE)), &give_up),
        };
        let writer = match writer {
            Some(writer) => writer,
            None => {
                let mut bytes = vec![0; store::BYTES];
                disk.content.read(0, &mut bytes)?;
                // The previous process may have left a write unsynced. This page is not part of a copy. A mere flush would
                // leave its error for a guest driver to collect, and this disk has none.
                let page = store::COPIES[0] - PAGE;
                commit(page, &bytes[page..][..PAGE])?;
                writer.insert(Writer::new(&bytes))
            }
        };
        writer.write(state, &mut commit)
    }
}

impl BusDevice for Shared {
    fn read(&self, offset: u64, data: &mut [u8]) {
        crb::read(&self.status().state.crb, offset, data);
    }

    fn write(&self, offset: u64, data: &[u8]) {
        let crb = &mut self.status().state.crb;
        crb::write(crb, offset, data);
        if crb.phase == CrbPhase::Executing {
            self.changed.notify_one();
        }
    }
}
