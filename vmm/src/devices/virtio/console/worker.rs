//! Moves bytes between the rings, the inbox and the sink.

use std::ops::ControlFlow;
use std::sync::{Arc, Mutex, PoisonError};

use virtio_queue::{Queue, QueueT};
use vm_memory::{Address, Bytes};

use crate::devices::terminal::Sink;
use crate::devices::virtio::chain::{self, Chain, ChainError};
use crate::devices::virtio::ring::RingError;
use crate::devices::virtio::used::UsedChains;
use crate::devices::virtio::worker::{Handler, Poller, Source};
use crate::devices::virtio::{ActiveQueue, QueuePosition, VirtioInterrupt};
use crate::memory::GuestMemory;

use super::inbox::{CAPACITY, Inbox};

const RECEIVE: u64 = 0;
const TRANSMIT: u64 = 1;
const ARRIVED: u64 = 2;
/// The longest write of the driver, bytes. Linux writes at most 32 KiB at once.
pub(super) const MAX_WRITE: u64 = 1 << 20;
/// Output is copied from guest memory in pieces of this many bytes.
const PIECE: usize = 4096;

/// A ring with buffers that are reused for each chain.
pub(super) struct Port {
    pub(super) active: ActiveQueue,
    pub(super) chain: Chain,
    used: UsedChains,
    bytes: Vec<u8>,
}

impl Port {
    pub(super) fn new(active: ActiveQueue) -> Self {
        Self {
            active,
            chain: Chain::default(),
            used: UsedChains::default(),
            bytes: Vec::new(),
        }
    }

    fn queue(&mut self) -> &mut Queue {
        &mut self.active.queue
    }

    /// Raises an interrupt, if the driver wants one.
    pub(super) fn signal(&mut self, memory: &GuestMemory, interrupt: &dyn VirtioInterrupt) {
        if self.used.wants_interrupt(&self.active.queue, memory)
            && let Err(error) = interrupt.used(self.active.index)
        {
            tracing::warn!(%error, "cannot notify the guest's console driver");
        }
    }

    pub(super) fn give_back(
        &mut self,
        memory: &GuestMemory,
        written: u32,
    ) -> Result<(), RingError> {
        let head = self.chain.head;
        Ok(self
            .used
            .add(&mut self.active.queue, memory, head, written)?)
    }
}

pub(super) struct ConsoleWorker {
    receive: Port,
    transmit: Port,
    memory: GuestMemory,
    interrupt: Arc<dyn VirtioInterrupt>,
    inbox: Arc<Inbox>,
    sink: Arc<Mutex<Box<dyn Sink>>>,
}

impl ConsoleWorker {
    pub(super) fn new(
        [receive, transmit]: [ActiveQueue; 2],
        memory: GuestMemory,
        interrupt: Arc<dyn VirtioInterrupt>,
        inbox: Arc<Inbox>,
        sink: Arc<Mutex<Box<dyn Sink>>>,
    ) -> Self {
        Self {
            receive: Port::new(receive),
            transmit: Port::new(transmit),
            memory,
            interrupt,
            inbox,
            sink,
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
        let port = &mut self.receive;
        for _ in 0..port.queue().size() {
            if self.inbox.is_empty() || poller.stop_requested() {
                return Ok(());
            }
            if !port.chain.pop(&mut port.active.queue, &self.memory)? {
                // The driver will notify the device of its next buffer.
                if !port.queue().enable_notification(&self.memory)? {
                    return Ok(());
                }
                continue;
            }
            if port.chain.writable.is_empty() || !port.chain.readable.is_empty() {
                return Err(shape(
                    &port.chain,
                    "must contain only writable receive buffers",
                ));
            }
            let room = chain::total_len(&port.chain.writable).min(CAPACITY as u64);
            port.bytes.clear();
            self.inbox.take(room as usize, &mut port.bytes);
            let written = chain::scatter(&self.memory, &port.chain.writable, &port.bytes)?;
            port.give_back(&self.memory, written as u32)?;
        }
        poller.again(RECEIVE);
        Ok(())
    }

    /// Passes the driver's output to the sink.
    fn transmit(&mut self, poller: &mut Poller) -> Result<(), RingError> {
        let port = &mut self.transmit;
        let mut sink = self.sink.lock().unwrap_or_else(PoisonError::into_inner);
        for _ in 0..port.queue().size() {
            if poller.stop_requested() {
                return Ok(());
            }
            if !port.chain.pop(&mut port.active.queue, &self.memory)? {
                if !port.queue().enable_notification(&self.memory)? {
                    return Ok(());
                }
                continue;
            }
            if !port.chain.writable.is_empty() {
                return Err(shape(&port.chain, "has a writable buffer in its output"));
            }
            if chain::total_len(&port.chain.readable) > MAX_WRITE {
                return Err(shape(&port.chain, "has more than 1 MiB of output"));
            }
            for segment in &port.chain.readable {
                let mut at = segment.address;
                let mut left = segment.len as usize;
                while left > 0 {
                    let count = left.min(PIECE);
                    port.bytes.resize(count, 0);
                    self.memory.read_slice(&mut port.bytes, at)?;
                    sink.write(&port.bytes);
                    at = at.unchecked_add(count as u64);
                    left -= count;
                }
            }
            port.give_back(&self.memory, 0)?;
        }
        poller.again(TRANSMIT);
        Ok(())
    }

    /// Raises one interrupt per ring and batch, if the driver wants one.
    fn signal(&mut self) {
        for port in [&mut self.receive, &mut self.transmit] {
            port.signal(&self.memory, &*self.interrupt);
        }
    }
}

fn shape(chain: &Chain, need: &'static str) -> RingError {
    RingError::Chain(ChainError::Shape {
        head: chain.head,
        need,
    })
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
        self.signal();
        match served {
            Ok(()) => ControlFlow::Continue(()),
            Err(error) => {
                self.interrupt.needs_reset(&error.to_string());
                ControlFlow::Break(())
            }
        }
    }
}
