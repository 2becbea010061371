//! Moves events from the inbox to the driver's buffers.

use std::ops::ControlFlow;
use std::sync::Arc;

use crate::devices::virtio::chain::{self, Chain};
use crate::devices::virtio::ring::{Ring, RingError};
use crate::devices::virtio::worker::{Handler, Poller, Source};
use crate::devices::virtio::{Activation, ActiveQueue, QueuePosition, VirtioInterrupt};
use crate::memory::GuestMemory;

use super::inbox::Inbox;
use super::waiting::Event;

const EVENTS: u64 = 0;
const STATUS: u64 = 1;
const ARRIVED: u64 = 2;

pub(super) struct InputWorker {
    events: Ring,
    status: Ring,
    memory: GuestMemory,
    interrupt: Arc<dyn VirtioInterrupt>,
    inbox: Arc<Inbox>,
    chain: Chain,
}

impl InputWorker {
    pub(super) fn new(
        [events, status]: [ActiveQueue; 2],
        activation: Activation,
        inbox: Arc<Inbox>,
    ) -> Self {
        Self {
            events: Ring::new(events),
            status: Ring::new(status),
            memory: activation.memory,
            interrupt: activation.interrupt,
            inbox,
            chain: Chain::default(),
        }
    }

    pub(super) fn positions(&self) -> Vec<QueuePosition> {
        vec![self.events.active.position(), self.status.active.position()]
    }

    pub(super) fn into_queues(self) -> [ActiveQueue; 2] {
        [self.events.active, self.status.active]
    }

    /// Passes events to the driver as long as there are events and buffers.
    fn send(&mut self, poller: &mut Poller) -> Result<(), RingError> {
        for _ in 0..self.events.size() {
            if self.inbox.is_empty()
                || poller.stop_requested()
                || !self.events.pop(&mut self.chain, &self.memory)?
            {
                return Ok(());
            }
            let room = chain::total_len(&self.chain.writable);
            if room < Event::BYTES as u64 || !self.chain.readable.is_empty() {
                let need = "must have space for an event and no readable buffers";
                return Err(self.chain.wrong_shape(need).into());
            }
            let event = self.inbox.take().expect("only this worker takes events");
            let written = chain::scatter(&self.memory, &self.chain.writable, &event.to_bytes())?;
            self.events.give_back(&self.chain, &self.memory, written)?;
        }
        poller.again(EVENTS);
        Ok(())
    }

    /// Gives back what the driver sets, as there is nothing to set.
    fn ignore_status(&mut self, poller: &mut Poller) -> Result<(), RingError> {
        for _ in 0..self.status.size() {
            if poller.stop_requested() || !self.status.pop(&mut self.chain, &self.memory)? {
                return Ok(());
            }
            self.status.give_back(&self.chain, &self.memory, 0)?;
        }
        poller.again(STATUS);
        Ok(())
    }

    /// Raises one interrupt per ring and batch, if the driver wants one.
    fn signal(&mut self) {
        for ring in [&mut self.events, &mut self.status] {
            ring.signal(&self.memory, &*self.interrupt);
        }
    }
}

impl Handler for InputWorker {
    fn sources(&self) -> Vec<Source> {
        vec![
            Source::kick(&self.events.active.kick, EVENTS),
            Source::kick(&self.status.active.kick, STATUS),
            Source::kick(self.inbox.arrived(), ARRIVED),
        ]
    }

    fn handle(&mut self, token: u64, poller: &mut Poller) -> ControlFlow<()> {
        let served = match token {
            STATUS => self.ignore_status(poller),
            _ => self.send(poller),
        };
        self.signal();
        self.interrupt.continue_or_reset(served)
    }
}
