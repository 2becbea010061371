//! Moves bytes between the rings, the inbox and the sink.

use std::ops::ControlFlow;
use std::sync::{Arc, Mutex, PoisonError};

use vm_memory::{Address, Bytes};

use crate::devices::terminal::Sink;
use crate::devices::virtio::chain::{self, Chain};
use crate::devices::virtio::ring::{Ring, RingError};
use crate::devices::virtio::worker::{Handler, Poller, Source};
use crate::devices::virtio::{Activation, ActiveQueue, QueuePosition, VirtioInterrupt};
use crate::memory::GuestMemory;

use super::inbox::{CAPACITY, Inbox};

const RECEIVE: u64 = 0;
const TRANSMIT: u64 = 1;
const ARRIVED: u64 = 2;
/// The longest write of the driver, bytes. Linux writes at most 32 KiB at once.
pub(super) const MAX_WRITE: u64 = 1 << 20;
/// Output is copied from guest memory in pieces of this many bytes.
const PIECE: usize = 4096;

pub(super) struct ConsoleWorker {
    receive: Ring,
    transmit: Ring,
    memory: GuestMemory,
    interrupt: Arc<dyn VirtioInterrupt>,
    inbox: Arc<Inbox>,
    sink: Arc<Mutex<Box<dyn Sink>>>,
    /// Reused for each chain.
    chain: Chain,
    bytes: Vec<u8>,
}

impl ConsoleWorker {
    pub(super) fn new(
        [receive, transmit]: [ActiveQueue; 2],
        activation: &Activation,
        inbox: Arc<Inbox>,
        sink: Arc<Mutex<Box<dyn Sink>>>,
    ) -> Self {
        Self {
            receive: Ring::new(receive),
            transmit: Ring::new(transmit),
            memory: activation.memory.clone(),
            interrupt: activation.interrupt.clone(),
            inbox,
            sink,
            chain: Chain::default(),
            bytes: Vec::new(),
        }
    }

    pub(super) fn positions(&self) -> Vec<QueuePosition> {
        vec![
            self.receive.active.position(),
            self.transmit.active.position(),
        ]
    }

    pub(super) fn into_queues(self) -> [ActiveQueue; 2] {
        [self.receive.active, self.transmit.active]
    }

    /// Passes input to the driver as long as there are input and buffers.
    fn receive(&mut self, poller: &mut Poller) -> Result<(), RingError> {
        let (ring, chain) = (&mut self.receive, &mut self.chain);
        for _ in 0..ring.size() {
            if self.inbox.is_empty() || poller.stop_requested() || !ring.pop(chain, &self.memory)? {
                return Ok(());
            }
            if chain.writable.is_empty() || !chain.readable.is_empty() {
                let need = "must contain only writable receive buffers";
                return Err(chain.wrong_shape(need).into());
            }
            let room = chain::total_len(&chain.writable).min(CAPACITY as u64);
            self.bytes.clear();
            self.inbox.take(room as usize, &mut self.bytes);
            let written = chain::scatter(&self.memory, &chain.writable, &self.bytes)?;
            ring.give_back(chain, &self.memory, written)?;
        }
        poller.again(RECEIVE);
        Ok(())
    }

    /// Passes the driver's output to the sink.
    fn transmit(&mut self, poller: &mut Poller) -> Result<(), RingError> {
        let (ring, chain) = (&mut self.transmit, &mut self.chain);
        let mut sink = self.sink.lock().unwrap_or_else(PoisonError::into_inner);
        for _ in 0..ring.size() {
            if poller.stop_requested() || !ring.pop(chain, &self.memory)? {
                return Ok(());
            }
            if !chain.writable.is_empty() {
                let need = "has a writable buffer in its output";
                return Err(chain.wrong_shape(need).into());
            }
            if chain::total_len(&chain.readable) > MAX_WRITE {
                return Err(chain.wrong_shape("has more than 1 MiB of output").into());
            }
            for segment in &chain.readable {
                let mut at = segment.address;
                let mut left = segment.len as usize;
                while left > 0 {
                    let count = left.min(PIECE);
                    self.bytes.resize(count, 0);
                    self.memory.read_slice(&mut self.bytes, at)?;
                    sink.write(&self.bytes);
                    at = at.unchecked_add(count as u64);
                    left -= count;
                }
            }
            ring.give_back(chain, &self.memory, 0)?;
        }
        poller.again(TRANSMIT);
        Ok(())
    }
}

/// Raises one interrupt per ring and batch, if the driver wants one.
pub(super) fn signal(rings: [&mut Ring; 2], memory: &GuestMemory, interrupt: &dyn VirtioInterrupt) {
    for ring in rings {
        if let Err(error) = ring.try_signal(memory, interrupt) {
            tracing::warn!(%error, "cannot notify the guest's console driver");
        }
    }
}

impl Handler for ConsoleWorker {
    fn sources(&self) -> Vec<Source> {
        vec![
            Source::kick(&self.receive.active.kick, RECEIVE),
            Source::kick(&self.transmit.active.kick, TRANSMIT),
            Source::kick(self.inbox.arrived(), ARRIVED),
        ]
    }

    fn handle(&mut self, token: u64, poller: &mut Poller) -> ControlFlow<()> {
        let served = match token {
            TRANSMIT => self.transmit(poller),
            _ => self.receive(poller),
        };
        let rings = [&mut self.receive, &mut self.transmit];
        signal(rings, &self.memory, &*self.interrupt);
        self.interrupt.continue_or_reset(served)
    }
}
