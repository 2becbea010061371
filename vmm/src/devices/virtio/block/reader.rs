//! Reads a disk for a device of another kind that shows it to the guest.

use std::io;
use std::time::Duration;

use super::engine::{Engine, Progress};
use super::worker::Shared;
use crate::devices::virtio::chain;
use crate::memory::GuestMemory;
use crate::memory::iovec::Segment;

/// Access to the content of a disk. Its requests are counted, and wait for the fence, as those of a virtio disk.
pub(crate) struct DiskReader {
    shared: Shared,
    engine: Engine<()>,
    memory: GuestMemory,
}

impl DiskReader {
    pub(super) fn new(shared: Shared, memory: GuestMemory) -> Self {
        Self {
            engine: Engine::new(shared.disk.clone(), memory.clone(), 1, false),
            shared,
            memory,
        }
    }

    /// Waits until a request may be started and returns true, or returns false as soon as `give_up` does.
    pub(crate) fn may_start(&self, give_up: impl Fn() -> bool) -> bool {
        self.shared.fence.wait_open(give_up)
    }

    /// How long the rate limits delay the next request; `None` if it may be taken.
    pub(crate) fn delay(&mut self) -> Option<Duration> {
        self.shared.account.delay()
    }

    /// Counts a request that transferred `bytes` against the rate limits.
    pub(crate) fn charge(&self, bytes: u64) {
        if self.shared.account.charge(bytes) {
            self.shared.counters.throttled.add(1);
        }
    }

    /// Counts a request that was refused without being tried.
    pub(crate) fn count_rejected(&self) {
        self.shared.counters.rejected.add(1);
    }

    /// Fills `segments` from byte `offset` on. Behind the end of the disk there are zeros, of which the caller asks for few.
    ///
    /// # Errors
    /// The kernel's error, which is logged.
    pub(crate) fn read(&mut self, offset: u64, mut segments: Vec<Segment>) -> io::Result<()> {
        let bytes = chain::total_len(&segments);
        let inside = self.shared.disk.bytes().saturating_sub(offset).min(bytes);
        let data = chain::split_front(&mut segments, inside);
        self.shared.record_hints(offset, &data);
        let result = match self.engine.read(offset, &data, true, ()) {
            Progress::Done((), result) => result,
            Progress::Started => unreachable!("a request that is alone is done at once"),
        };
        let zeros = vec![0; (bytes - inside) as usize];
        let result = result.and_then(|()| {
            chain::scatter(&self.memory, &segments, &zeros).map_err(io::Error::other)
        });
        let counters = &self.shared.counters;
        match result {
            Ok(_) => {
                counters.reads.add(1);
                counters.read_bytes.add(bytes);
                Ok(())
            }
            Err(error) => {
                counters.io_errors.add(1);
                let disk = &self.shared.id;
                tracing::error!(disk, offset, bytes, %error, "disk I/O failed");
                Err(error)
            }
        }
    }
}
