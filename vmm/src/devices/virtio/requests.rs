//! Serves the queues of devices that have few requests, and answer each at once.

use std::ops::ControlFlow;
use std::sync::Arc;

use virtio_queue::{QueueOwnedT, QueueT};

use super::chain::{Chain, ChainError};
use super::used::UsedChains;
use super::worker::{Handler, Poller, Source, Worker};
use super::{ActivateError, Activation, ActiveQueue, DeviceType, VirtioInterrupt};
use crate::devices::virtio::QueuePosition;
use crate::memory::GuestMemory;

/// What becomes of a request.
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
    queues: Vec<ActiveQueue>,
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
            queues: activation.queues,
            memory: activation.memory,
            interrupt: activation.interrupt,
            chain: Chain::default(),
        };
        Worker::start(device, name, requests)
    }

    pub(super) fn positions(&self) -> Vec<QueuePosition> {
        self.queues.iter().map(ActiveQueue::position).collect()
    }

    pub(super) fn stop(worker: Option<Worker<Self>>) -> Vec<ActiveQueue> {
        worker
            .map(|worker| worker.stop().queues)
            .unwrap_or_default()
    }

    fn serve(
        &mut self,
        token: u64,
        used: &mut UsedChains,
        poller: &mut Poller,
    ) -> Result<(), String> {
        let ActiveQueue { index, queue, .. } = &mut self.queues[token as usize];
        let text = |error: ChainError| error.to_string();
        for _ in 0..queue.size() {
            if poller.stop_requested() {
                return Ok(());
            }
            if !self.chain.pop(queue, &self.memory).map_err(text)? {
                match queue
                    .enable_notification(&self.memory)
                    .map_err(|error| text(error.into()))?
                {
                    true => continue,
                    false => return Ok(()),
                }
            }
            match self.service.answer(*index, &mut self.chain, &self.memory)? {
                Answer::Done(len) => used
                    .add(queue, &self.memory, self.chain.head, len)
                    .map_err(|error| text(error.into()))?,
                Answer::Later(delay) => {
                    queue.go_to_previous_position();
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
            .zip(&self.queues)
            .map(|(token, queue)| Source::kick(&queue.kick, token))
            .collect()
    }

    fn handle(&mut self, token: u64, poller: &mut Poller) -> ControlFlow<()> {
        let mut used = UsedChains::default();
        let served = self.serve(token, &mut used, poller);
        let queue = &self.queues[token as usize];
        if used.wants_interrupt(&queue.queue, &self.memory)
            && let Err(error) = self.interrupt.used(queue.index)
        {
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
