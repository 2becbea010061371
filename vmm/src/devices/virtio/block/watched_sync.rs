//! A sync of a mirrored disk's file that does not block its caller, and is given up when the mirror leaves that file (REP-33).

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, TryRecvError, sync_channel};

use super::disk::Disk;
use super::{DiskMirror, DiskRoute};

#[derive(Debug)]
pub(super) struct WatchedSync {
    /// Whether an error must fail the guest's next flush too.
    keeps_error: bool,
    result: Option<Receiver<io::Result<()>>>,
}

impl WatchedSync {
    pub(super) const fn new(keeps_error: bool) -> Self {
        Self {
            keeps_error,
            result: None,
        }
    }

    /// Starts the sync if necessary. `None` until it has ended or is no longer needed. The mirror knows of an error already.
    pub(super) fn poll(
        &mut self,
        disk: &Arc<Disk>,
        mirror: &Arc<dyn DiskMirror>,
    ) -> Option<io::Result<()>> {
        match self.result.as_ref().map(Receiver::try_recv) {
            // A concurrent sync may have taken the file's error, and then only the log can complete this one.
            Some(Ok(Ok(()))) if mirror.route() == DiskRoute::Waiting => self.result = None,
            Some(Ok(result)) => return Some(result),
            Some(Err(TryRecvError::Disconnected)) => self.result = None,
            Some(Err(TryRecvError::Empty)) | None => {}
        }
        match mirror.route() {
            DiskRoute::Remote => return Some(Ok(())),
            DiskRoute::Direct | DiskRoute::Watched if self.result.is_none() => {
                self.start(disk.clone(), mirror);
            }
            _ => {}
        }
        None
    }

    fn start(&mut self, disk: Arc<Disk>, mirror: &Arc<dyn DiskMirror>) {
        let (sender, receiver) = sync_channel(1);
        let (own, keeps_error) = (mirror.clone(), self.keeps_error);
        self.result = Some(receiver);
        mirror.begin_sync();
        mirror.offload(Box::new(move || {
            let result = disk.sync().and(own.take_sync_error());
            let is_hidden = result.as_ref().is_err_and(|error| own.failed(error));
            // Before the sync ends, because a handover waits only for that.
            if keeps_error && result.is_err() && !is_hidden {
                disk.lost_writes(Some(&*own)).store(true, Ordering::Relaxed);
            }
            let result = result.and(own.end_sync());
            if !is_hidden {
                // The caller may have stopped waiting.
                let _ = sender.send(result);
            }
        }));
    }
}
