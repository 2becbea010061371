//! The virtio-scsi front end.

use std::collections::BTreeMap;
use std::io;

use virtio_bindings::bindings::virtio_scsi::{VIRTIO_SCSI_F_CHANGE, VIRTIO_SCSI_T_PARAM_CHANGE};
use virtio_queue::QueueOwnedT;
use vmm_sys_util::eventfd::EventFd;

use super::super::frontend::{Frontend, Origin, Request};
use super::super::queues::Queues;
use super::super::request::{Action, Status};
use super::super::unit::Unit;
use super::commands::Command;
use crate::devices::scsi::Sense;
use crate::devices::virtio::chain::{self, Chain};
use crate::devices::virtio::ring::{Ring, RingError};
use crate::devices::virtio::scsi_host::{Exchange, Failure, Sizes, respond_to_control};
use crate::devices::virtio::{Activation, ActiveQueue, QueuePosition};

/// `struct virtio_scsi_event` (virtio 1.2, 5.6.6.3) with the reason CAPACITY DATA HAS CHANGED.
const RESIZED: [u32; 4] = [VIRTIO_SCSI_T_PARAM_CHANGE, 1, 0, 0x092a];

/// A command that the worker has.
struct Outstanding {
    exchange: Exchange,
    /// Applies unless the disk fails.
    outcome: Result<u64, Failure>,
    is_read: bool,
}

pub(super) struct Host {
    pub(super) unit: Unit,
    sizes: Sizes,
    /// Firmware enables neither this queue nor the next.
    control: Option<Ring>,
    events: Option<Ring>,
    reports_changes: bool,
    queues: Queues,
    /// By [`Origin::sequence`].
    outstanding: BTreeMap<u64, Outstanding>,
}

impl Host {
    /// `None` without a request queue.
    pub(super) fn new(unit: Unit, sizes: Sizes, mut activation: Activation) -> Option<Self> {
        let [control, events] = [0, 1].map(|index| {
            let mut found = activation
                .queues
                .extract_if(.., |queue| queue.index == index);
            found.next().map(Ring::new)
        });
        (!activation.queues.is_empty()).then(|| Self {
            unit,
            sizes,
            control,
            events,
            reports_changes: activation.features & 1 << VIRTIO_SCSI_F_CHANGE != 0,
            queues: Queues::new(activation),
            outstanding: BTreeMap::new(),
        })
    }

    /// See [`Queues::positions_before`].
    pub(super) fn positions_before(&self, unfinished: &[Origin]) -> io::Result<Vec<QueuePosition>> {
        let mut positions = self.queues.positions_before(unfinished)?;
        let first = self.control.iter().chain(&self.events);
        positions.extend(first.map(|ring| ring.active.position()));
        Ok(positions)
    }

    /// The queues, by rising index, and the unit as the driver has left it.
    pub(super) fn into_parts(self) -> (Vec<ActiveQueue>, Unit) {
        let first = self
            .control
            .into_iter()
            .chain(self.events)
            .map(|ring| ring.active);
        (first.chain(self.queues.into_active()).collect(), self.unit)
    }

    fn report_growth(&mut self, chain: &mut Chain) -> Result<(), RingError> {
        let memory = &self.queues.memory;
        if !self.unit.has_grown() {
            return Ok(());
        }
        if let Some(events) = self.events.as_mut().filter(|_| self.reports_changes) {
            if !events.pop(chain, memory)? {
                return Ok(());
            }
            let event = RESIZED.map(u32::to_le_bytes);
            let written = chain::scatter(memory, &chain.writable, event.as_flattened())?;
            events.give_back(chain, memory, written)?;
            events.signal(memory, &*self.queues.interrupt);
        }
        self.unit.acknowledge_size();
        Ok(())
    }
}

impl Frontend for Host {
    fn kicks(&self) -> Vec<&EventFd> {
        let first = self
            .control
            .iter()
            .chain(&self.events)
            .map(|ring| &ring.active.kick);
        first.chain(self.queues.kicks()).collect()
    }

    fn capacity(&self) -> usize {
        self.queues.capacity()
    }

    fn has_requests(&self) -> bool {
        self.queues.has_requests()
    }

    fn take(&mut self, chain: &mut Chain) -> Result<Option<Request>, RingError> {
        let Some(origin) = self.queues.pop(chain)? else {
            return Ok(None);
        };
        let (unit, memory) = (&mut self.unit, &self.queues.memory);
        let exchange = Exchange::parse(chain, memory, self.sizes)?;
        let mut request = Request {
            origin,
            action: Action::answered(0),
            is_durable: !unit.state.write_cache,
        };
        let outcome = exchange.command.and_then(|bytes| {
            let mut command = Command {
                bytes,
                unit,
                chain,
                memory,
                transferred: 0,
            };
            request.action = command.translate().inspect_err(|failure| {
                tracing::debug!(?bytes, ?failure, "rejected a SCSI command");
            })?;
            request.is_durable |= command.forces_unit_access();
            Ok(command.transferred)
        });
        let is_read = matches!(request.action, Action::Read { .. });
        self.outstanding.insert(
            origin.sequence,
            Outstanding {
                exchange,
                outcome,
                is_read,
            },
        );
        Ok(Some(request))
    }

    fn enable_notifications(&mut self) -> Result<bool, RingError> {
        Ok(self.queues.enable_notifications()?)
    }

    fn complete(&mut self, origin: Origin, status: Status, written: u32) -> Result<(), RingError> {
        let command = self.outstanding.remove(&origin.sequence);
        let command = command.expect("a request is completed once");
        let outcome = match status {
            Status::Ok => command.outcome,
            Status::Unsupported => Err(Sense::UNKNOWN_COMMAND.into()),
            Status::IoError if command.is_read => Err(Sense::UNREADABLE.into()),
            // Linux does not retry this one. The retry of a flush would succeed, and hide that data was lost.
            Status::IoError => Err(Sense::TARGET_FAILURE.into()),
        };
        let len = command.exchange.respond(&self.queues.memory, outcome)?;
        Ok(self.queues.complete(origin, len + written)?)
    }

    fn requeue(&mut self, requests: &mut Vec<Origin>) -> io::Result<()> {
        for origin in &*requests {
            self.outstanding.remove(&origin.sequence);
        }
        self.queues.requeue(requests)
    }

    fn signal(&mut self) {
        self.queues.signal();
    }

    fn serve_control(&mut self) -> Result<(), RingError> {
        let chain = &mut Chain::default();
        self.report_growth(chain)?;
        let memory = &self.queues.memory;
        let Some(control) = &mut self.control else {
            return Ok(());
        };
        // The driver reuses the buffers of aborted commands, so an abort or a reset waits until there are none.
        if !self.outstanding.is_empty() || !control.pop(chain, memory)? {
            return Ok(());
        }
        if self.queues.has_requests() {
            control.active.queue.go_to_previous_position();
            return Ok(());
        }
        let written = respond_to_control(chain, memory)?;
        control.give_back(chain, memory, written)?;
        control.signal(memory, &*self.queues.interrupt);
        // Comes back for the next one. A write fails only if the event is signaled already.
        let _ = control.active.kick.write(1);
        Ok(())
    }

    fn fail(&mut self, cause: &str) {
        self.queues.interrupt.needs_reset(cause);
    }
}
