//! The barriers of a primary, and the rewind of a standby that takes over (REP-31).

use std::io;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use godwit_proto::cluster::Rewind;
use godwit_proto::id::NodeId;

use super::terms::{LOCK_RETRY, after};
use super::{Inner, Mirror};
use crate::files::{Files, LockedFiles};
use crate::rules::{FlushClock, Replica, Rewinder, UndoEntry, Writer};
use crate::watched::WatchedFiles;

/// How long a standby waits for its daemon and for a server, which may be in a sync.
const REWIND_TIMEOUT: Duration = Duration::from_secs(15);

impl Mirror {
    /// In the pause of a checkpoint: see [`Writer::barrier`].
    pub fn barrier(&self, node: NodeId, checkpoint: u64, clock: &FlushClock) {
        self.change_barriers(|writer| writer.barrier(node, checkpoint, clock));
    }

    /// Waits until the standby's replica has every change before `checkpoint`.
    ///
    /// # Errors
    /// Why it does not.
    pub fn wait_barrier(
        &self,
        checkpoint: u64,
        give_up: &dyn Fn() -> bool,
    ) -> Result<(), &'static str> {
        let confirmed = self.wait(give_up, |inner, _| {
            let writer = inner.writer.as_ref().ok_or("it is not being replicated");
            let found = writer.and_then(|writer| writer.is_barrier_confirmed(checkpoint));
            (found != Ok(false)).then_some(found.map(drop))
        });
        confirmed.unwrap_or(Err("its replica on the standby's node does not keep up"))
    }

    /// See [`Writer::commit_barrier`].
    pub fn commit_barrier(&self, checkpoint: u64) {
        self.change_barriers(|writer| writer.commit_barrier(checkpoint));
    }

    /// See [`Writer::end_barriers`].
    pub fn end_barriers(&self) {
        self.change_barriers(Writer::end_barriers);
    }

    /// See [`Writer::bytes_since_barrier`].
    #[must_use]
    pub fn bytes_since_barrier(&self) -> u64 {
        self.with(|inner, _| inner.writer.as_ref().map_or(0, Writer::bytes_since_barrier))
    }

    /// Returns all volumes of a standby to `checkpoint`, and starts their terms. None is changed unless all have their undo logs.
    ///
    /// # Errors
    /// The index of the volume that has failed, and the cause. The VM must not resume, but it may boot.
    pub fn take_over_at(mirrors: &[Arc<Self>], checkpoint: u64) -> Result<(), (usize, io::Error)> {
        let volumes = mirrors.iter().enumerate().map(|(index, mirror)| {
            mirror
                .open_for_rewind(checkpoint)
                .map_err(|error| (index, error))
        });
        let mut rewinder = Rewinder::new(volumes.collect::<Result<_, _>>()?);
        while let Some((index, result)) = rewinder.step() {
            result.map_err(|error| (index, error))?;
        }
        // The writers need the locks.
        drop(rewinder);
        for mirror in mirrors {
            mirror.take_over();
        }
        Ok(())
    }

    fn open_for_rewind(
        &self,
        checkpoint: u64,
    ) -> io::Result<(Replica<LockedFiles>, Vec<UndoEntry>)> {
        let give_up = after(REWIND_TIMEOUT);
        let ordered = self.wait(&give_up, |inner, _| inner.rewind_order().transpose());
        let (rewind, files) =
            ordered.ok_or_else(|| io::Error::other("its node has not ordered the rewind"))??;
        if rewind.checkpoint != checkpoint {
            return Err(io::Error::other("the log names another checkpoint"));
        }
        self.check_files(&files)?;
        while !give_up() {
            if files.has_undo(rewind)?
                && let Some(files) = files.try_lock()?
            {
                let entries = files.import_undo(rewind)?;
                return Ok((Replica::open(files, rewind.term)?, entries));
            }
            thread::sleep(LOCK_RETRY);
        }
        Err(io::Error::other("its replica's server does not respond"))
    }

    fn change_barriers(&self, change: impl FnOnce(&mut Writer<WatchedFiles>)) {
        self.with(|inner, _| {
            if let Some(writer) = &mut inner.writer {
                change(writer);
                inner.wake_waiting();
            }
        });
    }
}

impl Inner {
    /// `None` until the daemon has sent both.
    fn rewind_order(&self) -> io::Result<Option<(Rewind, Arc<Files>)>> {
        if self.closed_term == u64::MAX {
            return Err(io::Error::other("the VM was stopped"));
        }
        if let Some(problem) = self.problem() {
            return Err(io::Error::other(problem.reason.as_str()));
        }
        Ok(self.order.as_ref().and_then(|order| {
            let rewind = order.replication.rewind?;
            let next = self.own_terms().find(|next| next.term == rewind.term)?;
            Some((rewind, self.files.get(&next.replica)?.clone()))
        }))
    }
}

#[cfg(test)]
mod tests;
