//! The memory device (virtio 1.2, 5.15), through which a guest takes and returns blocks of the range for added memory.

#[cfg(test)]
mod tests;

use std::sync::{Arc, Mutex};

use godwit_proto::PageSet;
use godwit_proto::hardware::MEMORY_BLOCK_BYTES as BLOCK;
use godwit_proto::record::Record;
use godwit_proto::state::hot_plug::MemoryDeviceState;

use super::chain::{self, Chain};
use super::requests::{Answer, Requests, Service, read_config};
use super::worker::{Worker, WorkerControl};
use super::{ActivateError, Activation, ActiveQueue, DeviceType, RestoreError, VirtioDevice};
use crate::devices::Pause;
use crate::devices::virtio::QueuePosition;
use crate::locked;
use crate::memory::GuestMemory;
use crate::memory::discard::Discarder;
use crate::memory::layout::RamRange;

/// The guest does not even read blocks that it does not have, which would allocate them.
const UNPLUGGED_INACCESSIBLE: u64 = 1 << 1;

const PLUG: u16 = 0;
const UNPLUG: u16 = 1;
const UNPLUG_ALL: u16 = 2;
const STATE: u16 = 3;

/// The types of responses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reply {
    Ack = 0,
    Nack = 1,
    Busy = 2,
    Error = 3,
}

/// The states of a range of blocks.
const PLUGGED: u16 = 0;
const UNPLUGGED: u16 = 1;
const MIXED: u16 = 2;

struct Blocks {
    requested: u64,
    plugged: PageSet,
}

/// Controls a [`MemoryDevice`] from any thread.
#[derive(Clone)]
pub(crate) struct MemoryHandle {
    range: RamRange,
    discarder: Arc<Discarder>,
    blocks: Arc<Mutex<Blocks>>,
}

impl MemoryHandle {
    /// Sets how much the guest is to have. The driver must be notified afterwards.
    pub(crate) fn request(&self, bytes: u64) {
        locked(&self.blocks).requested = bytes.min(self.range.len) / BLOCK;
    }

    /// The bytes that the guest has, and those that it has or may take.
    pub(crate) fn bytes(&self) -> (u64, u64) {
        let blocks = locked(&self.blocks);
        let plugged = blocks.plugged.count();
        (plugged * BLOCK, plugged.max(blocks.requested) * BLOCK)
    }

    /// For a reset of the machine, which clears the memory. A reset of the device alone keeps the blocks (5.15.5.2).
    pub(crate) fn unplug_all(&self) {
        locked(&self.blocks).plugged.clear();
    }

    fn execute(&self, kind: u16, address: u64, count: u64) -> (Reply, u16) {
        let mut blocks = locked(&self.blocks);
        let offset = address.wrapping_sub(self.range.start);
        let is_inside = count > 0
            && offset.is_multiple_of(BLOCK)
            && offset < self.range.len
            && count * BLOCK <= self.range.len - offset;
        let (first, count) = match kind {
            UNPLUG_ALL => (0, self.range.len / BLOCK),
            _ if is_inside => (offset / BLOCK, count),
            _ => return (Reply::Error, 0),
        };
        let state = match (first..first + count)
            .filter(|block| blocks.plugged.contains(*block))
            .count() as u64
        {
            0 => UNPLUGGED,
            plugged if plugged == count => PLUGGED,
            _ => MIXED,
        };
        let reply = match (kind, state) {
            (STATE, _) => return (Reply::Ack, state),
            (PLUG, UNPLUGGED) if blocks.plugged.count() + count > blocks.requested => Reply::Nack,
            (PLUG, UNPLUGGED) => {
                blocks.plugged.insert_run(first, count);
                Reply::Ack
            }
            (UNPLUG_ALL, UNPLUGGED) => Reply::Ack,
            (UNPLUG, PLUGGED) | (UNPLUG_ALL, _) => match self
                .discarder
                .discard(self.range.start + first * BLOCK, count * BLOCK)
            {
                true => {
                    blocks.plugged.remove_run(first, count);
                    Reply::Ack
                }
                // The scheduler would give away memory that the host does not have back.
                false => Reply::Busy,
            },
            _ => Reply::Error,
        };
        (reply, 0)
    }
}

impl Service for MemoryHandle {
    fn answer(
        &mut self,
        _queue: u16,
        chain: &mut Chain,
        memory: &GuestMemory,
    ) -> Result<Answer, String> {
        let mut request = [[0; 8]; 3];
        let read = chain::gather(memory, &chain.readable, request.as_flattened_mut())
            .map_err(|error| error.to_string())?;
        let [kind, address, count] = request.map(u64::from_le_bytes);
        if read < size_of_val(&request) || chain::total_len(&chain.writable) < 10 {
            return Err("a request to the memory device is too short".into());
        }
        let (reply, state) = self.execute(kind as u16, address, count & 0xffff);
        let response = [reply as u16, 0, 0, 0, state].map(u16::to_le_bytes);
        let written = chain::scatter(memory, &chain.writable, response.as_flattened())
            .map_err(|error| error.to_string())?;
        Ok(Answer::Done(written as u32))
    }
}

/// The memory device, as the transport sees it.
pub(crate) struct MemoryDevice {
    handle: MemoryHandle,
    worker: Option<Worker<Requests<MemoryHandle>>>,
}

impl MemoryDevice {
    pub(crate) fn new(range: RamRange, discarder: Arc<Discarder>) -> Self {
        let blocks = Arc::new(Mutex::new(Blocks {
            requested: 0,
            plugged: PageSet::empty(range.len / BLOCK),
        }));
        Self {
            handle: MemoryHandle {
                range,
                discarder,
                blocks,
            },
            worker: None,
        }
    }

    pub(crate) fn handle(&self) -> MemoryHandle {
        self.handle.clone()
    }
}

impl VirtioDevice for MemoryDevice {
    fn device_type(&self) -> DeviceType {
        DeviceType::Memory
    }

    fn features(&self) -> u64 {
        UNPLUGGED_INACCESSIBLE
    }

    fn queue_sizes(&self) -> &[u16] {
        &[16]
    }

    fn read_config(&self, offset: u64, data: &mut [u8]) {
        let (RamRange { start, len }, blocks) = (self.handle.range, locked(&self.handle.blocks));
        let [plugged, requested] = [blocks.plugged.count(), blocks.requested].map(|n| n * BLOCK);
        let space = [BLOCK, 0, start, len, len, plugged, requested].map(u64::to_le_bytes);
        read_config(space.as_flattened(), offset, data);
    }

    fn activate(&mut self, activation: Activation) -> Result<(), ActivateError> {
        let is_behind = {
            let blocks = locked(&self.handle.blocks);
            blocks.plugged.count() != blocks.requested
        };
        // After a migration, which has answered with "busy", Linux would wait for 50 seconds.
        if is_behind && let Err(error) = activation.interrupt.config_changed() {
            tracing::warn!(%error, "cannot notify the guest driver");
        }
        let worker = Requests::start("virtio-mem", DeviceType::Memory, self.handle(), activation)?;
        self.worker = Some(worker);
        Ok(())
    }

    fn park(&mut self, _pause: Pause) -> Option<Vec<QueuePosition>> {
        Some(self.worker.as_ref()?.park().positions())
    }

    fn worker(&self) -> Option<&dyn WorkerControl> {
        Some(self.worker.as_ref()?)
    }

    fn quiesce(&mut self) -> Vec<ActiveQueue> {
        Requests::stop(self.worker.take())
    }

    fn save(&self) -> Vec<u8> {
        let blocks = locked(&self.handle.blocks);
        let state = MemoryDeviceState {
            requested_blocks: blocks.requested,
            plugged: blocks.plugged.runs().collect(),
        };
        state
            .encode()
            .expect("the range has at most half a million blocks")
    }

    fn restore(&mut self, state: &[u8]) -> Result<(), RestoreError> {
        let invalid = |source| RestoreError {
            device: DeviceType::Memory,
            source,
        };
        let state = MemoryDeviceState::decode(state).map_err(|error| invalid(Box::new(error)))?;
        let all = self.handle.range.len / BLOCK;
        let (mut plugged, mut end) = (PageSet::empty(all), 0);
        for (first, count) in state.plugged {
            end = first
                .checked_add(count)
                .filter(|next| first >= end && *next <= all)
                .ok_or_else(|| invalid("its blocks are out of order or out of range".into()))?;
            plugged.insert_run(first, count);
        }
        *locked(&self.handle.blocks) = Blocks {
            requested: state.requested_blocks.min(all),
            plugged,
        };
        Ok(())
    }
}
