//! Fills the driver's buffers in batches, within the budget.

use std::fs::File;
use std::io::{self, Read};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Instant;

use vmm_sys_util::timerfd::TimerFd;

use crate::devices::virtio::chain::{self, Chain};
use crate::devices::virtio::ring::{Ring, RingError};
use crate::devices::virtio::worker::{Handler, Poller, Source};
use crate::devices::virtio::{Activation, ActiveQueue, QueuePosition, VirtioInterrupt};
use crate::memory::GuestMemory;

use super::budget::Budget;

/// Most bytes that a request gets.
pub(super) const MAX_REQUEST: usize = 64 << 10;
const KICK: u64 = 0;
const REFILLED: u64 = 1;

/// Why the ring cannot be served; the device then needs a reset.
#[derive(Debug, thiserror::Error)]
enum ServeError {
    #[error(transparent)]
    Ring(#[from] RingError),
    #[error("entropy source: {0}")]
    Source(#[from] io::Error),
}

pub(super) struct RngWorker {
    source: Arc<File>,
    ring: Ring,
    memory: GuestMemory,
    interrupt: Arc<dyn VirtioInterrupt>,
    refill: TimerFd,
    budget: Budget,
    chain: Chain,
    /// Buffer for the bytes that are copied into the guest.
    bytes: Vec<u8>,
}

impl RngWorker {
    pub(super) fn new(
        source: Arc<File>,
        queue: ActiveQueue,
        activation: Activation,
        budget: Budget,
    ) -> io::Result<Self> {
        Ok(Self {
            source,
            ring: Ring::new(queue),
            memory: activation.memory,
            interrupt: activation.interrupt,
            refill: TimerFd::new().map_err(io::Error::from)?,
            budget,
            chain: Chain::default(),
            bytes: Vec::new(),
        })
    }

    pub(super) fn position(&self) -> QueuePosition {
        self.ring.active.position()
    }

    /// The queue, and the rest of the budget, which a reset does not refill.
    pub(super) fn into_parts(self) -> (ActiveQueue, Budget) {
        (self.ring.active, self.budget)
    }

    /// Serves the requests on the ring within the budget, and at most one ring's worth per call.
    fn serve(&mut self, poller: &mut Poller) -> Result<(), ServeError> {
        for _ in 0..self.ring.size() {
            // Draw from the budget first: a chain that was taken off the ring must be served.
            let wanted = MAX_REQUEST as u64;
            let granted = match self.budget.draw(wanted, Instant::now()) {
                Ok(granted) => granted as usize,
                Err(wait) => {
                    self.refill.reset(wait, None).map_err(io::Error::from)?;
                    return Ok(());
                }
            };
            if poller.stop_requested() || !self.ring.pop(&mut self.chain, &self.memory)? {
                self.budget.give_back(granted as u64);
                return Ok(());
            }
            let drawn = self.answer(granted)?;
            self.budget.give_back((granted - drawn) as u64);
        }
        poller.again(KICK);
        Ok(())
    }

    /// Fills the chain with at most `limit` bytes and returns it to the driver; returns the number
    /// of bytes.
    fn answer(&mut self, limit: usize) -> Result<usize, ServeError> {
        if self.chain.writable.is_empty() || !self.chain.readable.is_empty() {
            let error = self.chain.wrong_shape("must contain only writable buffers");
            return Err(ServeError::Ring(error.into()));
        }
        let length = chain::total_len(&self.chain.writable).min(limit as u64) as usize;
        self.bytes.resize(length, 0);
        (&*self.source).read_exact(&mut self.bytes)?;
        let written = chain::scatter(&self.memory, &self.chain.writable, &self.bytes)
            .map_err(RingError::Memory)?;
        self.ring.give_back(&self.chain, &self.memory, written)?;
        Ok(written)
    }

    /// Raises one interrupt for the batch, if the driver wants one.
    fn signal(&mut self) {
        if let Err(error) = self.ring.try_signal(&self.memory, &*self.interrupt) {
            tracing::warn!(%error, "cannot notify the guest driver of new entropy");
        }
    }
}

impl Handler for RngWorker {
    fn sources(&self) -> Vec<Source> {
        vec![
            Source::kick(&self.ring.active.kick, KICK),
            Source::readable_edge(&self.refill, REFILLED),
        ]
    }

    fn handle(&mut self, _token: u64, poller: &mut Poller) -> ControlFlow<()> {
        let served = self.serve(poller);
        self.signal();
        self.interrupt.continue_or_reset(served)
    }
}
