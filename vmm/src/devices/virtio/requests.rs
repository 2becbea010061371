//! Serves the queues of devices that have few requests, and answer each at once.

use std::ops::ControlFlow;
use std::sync::Arc;

use virtio_queue::QueueOwnedT;

use super::chain::Chain;
use super::ring::{Ring, RingError};
use super::worker::{Handler, Poller, Source, Worker};
use super::{ActivateError, Activation, ActiveQueue, DeviceType, VirtioInterrupt};
use crate::devices::virtio::QueuePosition;
use crate::memory::GuestMemory;

/// What becomes of a request.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Answer {
    /// It returns to the driver, with this many bytes written.
    Done(u32),
    /// It stays on the ring, which is served again after this time. So no request is lost when the device is saved.
    Later(std::time::Duration),
}

/// The requests of a device type.
pub(super) trait Service: Send + 'static {
    /// Answers a request of queue `queue`. An error makes the device need a reset.
    fn answer(
        &mut self,
        queue: u16,
        chain: &mut Chain,
        memory: &GuestMemory,
    ) -> Result<Answer, String>;
}

pub(super) struct Requests<S> {
    service: S,
    rings: Vec<Ring>,
    memory: GuestMemory,
    interrupt: Arc<dyn VirtioInterrupt>,
    chain: Chain,
}

impl<S: Service> Requests<S> {
    pub(super) fn start(
        name: &str,
        device: DeviceType,
        service: S,
        activation: Activation,
    ) -> Result<Worker<Self>, ActivateError> {
        let requests = Self {
            service,
            rings: activation.queues.into_iter().map(Ring::new).collect(),
            memory: activation.memory,
            interrupt: activation.interrupt,
            chain: Chain::default(),
        };
        Worker::start(device, name, requests)
    }

    pub(super) fn positions(&self) -> Vec<QueuePosition> {
        Vec::from_iter(self.rings.iter().map(|ring| ring.active.position()))
    }

    pub(super) fn stop(worker: Option<Worker<Self>>) -> Vec<ActiveQueue> {
        let rings = worker.into_iter().flat_map(|worker| worker.stop().rings);
        rings.map(|ring| ring.active).collect()
    }

    fn serve(&mut self, token: u64, poller: &mut Poller) -> Result<(), String> {
        let (ring, chain) = (&mut self.rings[token as usize], &mut self.chain);
        let text = |error: RingError| error.to_string();
        for _ in 0..ring.size() {
            if poller.stop_requested() || !ring.pop(chain, &self.memory).map_err(text)? {
                return Ok(());
            }
            let (queue, memory) = (ring.active.index, &self.memory);
            match self.service.answer(queue, chain, memory)? {
                Answer::Done(len) => ring.give_back(chain, memory, len as usize).map_err(text)?,
                Answer::Later(delay) => {
                    ring.active.queue.go_to_previous_position();
                    poller.again_after(token, delay);
                    return Ok(());
                }
            }
        }
        poller.again(token);
        Ok(())
    }
}

impl<S: Service> Handler for Requests<S> {
    fn sources(&self) -> Vec<Source> {
        (0..)
            .zip(&self.rings)
            .map(|(token, ring)| Source::kick(&ring.active.kick, token))
            .collect()
    }

    fn handle(&mut self, token: u64, poller: &mut Poller) -> ControlFlow<()> {
        let served = self.serve(token, poller);
        if let Err(error) = self.rings[token as usize].try_signal(&self.memory, &*self.interrupt) {
            tracing::warn!(%error, "cannot notify the guest driver");
        }
        self.interrupt.continue_or_reset(served)
    }
}

/// Copies a device's configuration from `offset` on, with zeros beyond its end.
pub(super) fn read_config(space: &[u8], offset: u64, data: &mut [u8]) {
    let rest = space
        .iter()
        .skip(usize::try_from(offset).unwrap_or(usize::MAX));
    data.iter_mut()
        .zip(rest.chain(std::iter::repeat(&0)))
        .for_each(|(byte, value)| *byte = *value);
}
