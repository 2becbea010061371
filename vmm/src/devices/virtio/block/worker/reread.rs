//! Reads through the mirror, which repairs the file from another replica (REP-24), has left it (REP-33), or checks it (DIG-08).

use std::io;

use super::super::DiskMirror;
use super::{BlockWorker, Pending, Segment, chain};

impl BlockWorker {
    /// Completes the held reads. One that had to wait until `give_up` stays held, and returns to the ring.
    pub(super) fn repeat_failed_reads(&mut self, give_up: &dyn Fn() -> bool) -> io::Result<()> {
        let has_failed = |pending: &Pending| !pending.buffers.is_empty();
        while let Some(index) = self.held.iter().position(has_failed)
            && let Some(mirror) = self.shared.mirror.clone()
        {
            let read = &self.held[index];
            let Some(result) = self.reread(&*mirror, read.offset, read.buffers.clone(), give_up)
            else {
                break;
            };
            let pending = Pending {
                ticket: None,
                buffers: Vec::new(),
                ..self.held.remove(index)
            };
            self.conclude_or_hold(pending, result)?;
        }
        Ok(())
    }

    pub(super) fn has_failed_read(&self) -> bool {
        self.held.iter().any(|pending| !pending.buffers.is_empty())
    }

    fn reread(
        &self,
        mirror: &dyn DiskMirror,
        mut offset: u64,
        mut buffers: Vec<Segment>,
        give_up: &dyn Fn() -> bool,
    ) -> Option<io::Result<()>> {
        let end = offset + chain::total_len(&buffers);
        while offset < end {
            let data = match mirror.reread(offset..end, give_up)? {
                Ok(data) => data,
                // The disk works, so the VM has no reason to leave it.
                Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                    return Some(Err(error));
                }
                // The error of the first attempt stands.
                Err(_) => return Some(Err(io::Error::from_raw_os_error(libc::EIO))),
            };
            let filled = chain::split_front(&mut buffers, data.len() as u64);
            if let Err(error) = chain::scatter(&self.memory, &filled, &data) {
                return Some(Err(io::Error::other(error)));
            }
            offset += data.len() as u64;
        }
        Some(Ok(()))
    }
}
