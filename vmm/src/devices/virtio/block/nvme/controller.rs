//! The state of the controller, and the NVMe front end.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use godwit_proto::record::Record;
use godwit_proto::state::nvme::{NvmeCommand, NvmeController, NvmeState};
use vmm_sys_util::eventfd::EventFd;

use super::super::config::QUEUE_SIZE;
use super::super::frontend::{Frontend, Origin, Request};
use super::super::persist::BlockRestoreError;
use super::super::queues::TURN_REQUESTS;
use super::super::request::{Action, Status};
use super::super::unit::Unit;
use super::admin::{self, DELETE_SUBMISSION_QUEUE, EVENT_REQUEST, MAX_EVENT_REQUESTS};
use super::command::{self, Error, Outcome};
use super::registers::{FATAL, HAS_SHUT_DOWN, READY, SHUTTING_DOWN};
use crate::devices::pci::{IntxPin, Vector};
use crate::devices::virtio::chain::Chain;
use crate::devices::virtio::ring::RingError;
use crate::memory::GuestMemory;

/// More than the worker ever has: it holds up to [`QUEUE_SIZE`], and has as many in flight.
const MAX_RETRIES: usize = 4 * QUEUE_SIZE as usize;

pub(super) struct Controller {
    pub(super) state: NvmeController,
    pub(super) unit: Unit,
    pub(super) memory: GuestMemory,
    pub(super) pin: IntxPin,
    pub(super) uses_msix: bool,
    /// Whether the worker should run. Otherwise, register accesses leave guest memory alone.
    pub(super) is_active: bool,
    /// For each completion queue, the entries that outstanding commands will take.
    pub(super) reserved: Vec<u32>,
    /// The vectors that have new completions, a bit for each.
    pub(super) unsignaled: u32,
    /// One for each pair of queues.
    vectors: Arc<[Vector]>,
    /// What the worker has, by [`Origin::sequence`].
    outstanding: BTreeMap<u64, Outstanding>,
    sequence: u64,
    /// The I/O queue whose turn it is, and how many commands it has had.
    turn: (usize, u16),
    /// Whether the worker will look for commands without a kick.
    is_polling: bool,
}

enum Outstanding {
    /// With its outcome, unless the disk fails.
    Command(NvmeCommand, Outcome),
    /// The flush for a shutdown.
    Shutdown,
}

/// The source of the next request.
enum Next {
    Retry,
    Queue(usize),
    Event,
    Shutdown,
}

impl Controller {
    pub(super) fn new(
        unit: Unit,
        memory: GuestMemory,
        vectors: Arc<[Vector]>,
        pin: IntxPin,
    ) -> Self {
        Self {
            state: power_on_state(vectors.len()),
            unit,
            memory,
            pin,
            uses_msix: false,
            is_active: false,
            reserved: vec![0; vectors.len()],
            unsignaled: 0,
            vectors,
            outstanding: BTreeMap::new(),
            sequence: 0,
            turn: (1, 0),
            is_polling: false,
        }
    }

    /// The worker must be stopped.
    pub(super) fn reset(&mut self) {
        self.unit.reset();
        self.replace_state(power_on_state(self.vectors.len()));
    }

    pub(super) fn save(&self) -> Vec<u8> {
        // In a light pause, the worker keeps its commands.
        let unfinished = self.outstanding.values().filter_map(|one| match one {
            Outstanding::Command(command, _) => Some(*command),
            Outstanding::Shutdown => None,
        });
        let mut controller = self.state.clone();
        controller.retries.splice(..0, unfinished);
        let state = NvmeState {
            unit: self.unit.state,
            controller,
        };
        state.encode().expect("its lists are bounded")
    }

    pub(super) fn restore(&mut self, bytes: &[u8]) -> Result<(), BlockRestoreError> {
        let saved = NvmeState::decode(bytes).map_err(BlockRestoreError::Record)?;
        self.check(&saved.controller)?;
        self.unit.restore(saved.unit)?;
        self.replace_state(saved.controller);
        Ok(())
    }

    fn replace_state(&mut self, state: NvmeController) {
        self.state = state;
        self.outstanding.clear();
        self.reserved.fill(0);
    }

    fn check(&self, saved: &NvmeController) -> Result<(), BlockRestoreError> {
        let require = |ok: bool, what| ok.then_some(()).ok_or(BlockRestoreError::Invalid(what));
        let exists =
            |queues: &[Option<_>], id: u16| matches!(queues.get(usize::from(id)), Some(Some(_)));
        for queues in [&saved.submission, &saved.completion] {
            require(queues.len() == self.vectors.len(), "number of queues")?;
            let is_ready = saved.registers.status & READY != 0;
            require(
                queues[0].map(|queue| queue.target) == is_ready.then_some(0),
                "admin queue",
            )?;
            for queue in queues.iter().flatten() {
                require(queue.head.max(queue.tail) < queue.entries, "queue position")?;
            }
        }
        for queue in saved.submission.iter().flatten() {
            require(exists(&saved.completion, queue.target), "completion queue")?;
        }
        for command in &saved.retries {
            let is_possible = exists(&saved.submission, command.queue)
                && !is_admin(command, DELETE_SUBMISSION_QUEUE);
            require(is_possible, "command")?;
        }
        require(
            saved.shadow.is_none_or(|pages| self.are_pages(&pages)),
            "doorbell buffer",
        )?;
        require(
            saved.retries.len() <= MAX_RETRIES && saved.event_requests.len() <= MAX_EVENT_REQUESTS,
            "number of commands",
        )
    }

    fn next(&mut self) -> Option<Next> {
        if !self.is_ready() {
            return None;
        }
        // Nothing was fetched since they gave up their reservations, so there is space for them.
        if !self.state.retries.is_empty() {
            return Some(Next::Retry);
        }
        let is_idle = self.outstanding.is_empty();
        if self.state.registers.status & SHUTTING_DOWN != 0 {
            return is_idle.then_some(Next::Shutdown);
        }
        if self.can_fetch(0) {
            // The driver frees the buffers of a deleted queue's commands.
            let waits = !is_idle
                && self
                    .peek(0)
                    .is_ok_and(|next| is_admin(&next, DELETE_SUBMISSION_QUEUE));
            return (!waits).then_some(Next::Queue(0));
        }
        if self.has_event() && self.has_space(0) {
            return Some(Next::Event);
        }
        let first = self.turn.0 + usize::from(self.turn.1 == TURN_REQUESTS);
        (first..self.vectors.len())
            .chain(1..first)
            .find(|id| self.can_fetch(*id))
            .map(Next::Queue)
    }

    fn take(&mut self, next: &Next, chain: &mut Chain) -> Result<Request, RingError> {
        self.is_polling = true;
        self.sequence += 1;
        let mut request = Request {
            origin: Origin {
                sequence: self.sequence,
                ..Origin::default()
            },
            action: Action::answered(0),
            is_durable: !self.unit.state.write_cache,
        };
        let command = match *next {
            Next::Retry => self.state.retries.remove(0),
            Next::Queue(0) => self.fetch(0)?,
            Next::Queue(id) => {
                let before = if id == self.turn.0 {
                    self.turn.1 % TURN_REQUESTS
                } else {
                    0
                };
                self.turn = (id, before + 1);
                self.fetch(id)?
            }
            Next::Event => {
                self.report_event()?;
                return Ok(request);
            }
            Next::Shutdown => {
                self.outstanding
                    .insert(self.sequence, Outstanding::Shutdown);
                return Ok(Request {
                    action: Action::Flush,
                    ..request
                });
            }
        };
        let words = &command.words;
        (request.origin.queue, request.origin.head) =
            (command.queue.into(), (words[0] >> 16) as u16);
        if is_admin(&command, EVENT_REQUEST) && self.state.event_requests.len() < MAX_EVENT_REQUESTS
        {
            // It stays here until there is an event. Windows would repeat a rejected one forever.
            self.state.event_requests.push(request.origin.head);
            return Ok(request);
        }
        let outcome = match command.queue {
            // The driver has changed the command since `next` saw it.
            0 if is_admin(&command, DELETE_SUBMISSION_QUEUE) && !self.outstanding.is_empty() => {
                Err(Error::Sequence)
            }
            0 => self.administer(words, &mut request.action),
            _ => command::translate(words, &self.unit, &self.memory, chain, &mut request),
        };
        if let Err(error) = outcome {
            tracing::debug!(?command, ?error, "rejected an NVMe command");
        }
        *self.reserved_for(request.origin.queue) += 1;
        self.outstanding
            .insert(self.sequence, Outstanding::Command(command, outcome));
        Ok(request)
    }

    fn release(&mut self, origin: Origin) -> Option<Outstanding> {
        let released = self.outstanding.remove(&origin.sequence)?;
        if matches!(released, Outstanding::Command(..)) {
            *self.reserved_for(origin.queue) -= 1;
        }
        Some(released)
    }
}

fn power_on_state(queues: usize) -> NvmeController {
    NvmeController {
        submission: vec![None; queues],
        completion: vec![None; queues],
        temperature_thresholds: [admin::WARNING_KELVIN, 0],
        ..NvmeController::default()
    }
}

fn is_admin(command: &NvmeCommand, opcode: u8) -> bool {
    command.queue == 0 && command.words[0] as u8 == opcode
}

/// The controller, as the vCPUs and the worker share it.
#[derive(Clone)]
pub(super) struct SharedController {
    controller: Arc<Mutex<Controller>>,
    vectors: Arc<[Vector]>,
    kick: Arc<EventFd>,
}

impl SharedController {
    pub(super) fn new(controller: Controller, kick: EventFd) -> Self {
        Self {
            vectors: controller.vectors.clone(),
            controller: Arc::new(Mutex::new(controller)),
            kick: Arc::new(kick),
        }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Controller> {
        self.controller
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Applies a driver's `write`, and wakes the worker if it has work then.
    pub(super) fn write(&self, write: impl FnOnce(&mut Controller)) {
        let mut controller = self.lock();
        write(&mut controller);
        if controller.is_active && !controller.is_polling && controller.next().is_some() {
            controller.is_polling = true;
            drop(controller);
            self.kick();
        }
    }

    pub(super) fn kick(&self) {
        // A write fails only if the event is signaled already.
        let _ = self.kick.write(1);
    }
}

impl Frontend for SharedController {
    fn kicks(&self) -> Vec<&EventFd> {
        vec![self.kick.as_ref()]
    }

    fn capacity(&self) -> usize {
        QUEUE_SIZE.into()
    }

    fn has_requests(&self) -> bool {
        self.lock().next().is_some()
    }

    fn take(&mut self, chain: &mut Chain) -> Result<Option<Request>, RingError> {
        let mut controller = self.lock();
        let next = controller.next();
        next.map(|next| controller.take(&next, chain)).transpose()
    }

    fn enable_notifications(&mut self) -> Result<bool, RingError> {
        let mut controller = self.lock();
        controller.request_doorbells();
        controller.is_polling = controller.next().is_some();
        Ok(controller.is_polling)
    }

    fn complete(&mut self, origin: Origin, status: Status, _: u32) -> Result<(), RingError> {
        let mut controller = self.lock();
        let outcome = match (controller.release(origin), status) {
            (None, _) => return Ok(()),
            (Some(Outstanding::Shutdown), _) => {
                controller.set_shutdown_status(if status == Status::Ok {
                    HAS_SHUT_DOWN
                } else {
                    FATAL
                });
                return Ok(());
            }
            (Some(Outstanding::Command(_, outcome)), Status::Ok) => outcome,
            (_, Status::Unsupported) => Err(Error::Opcode),
            (_, Status::IoError) => Err(Error::Internal),
        };
        // Not an error for the worker, which may be finishing its requests for a pause.
        if let Err(error) = controller.post(origin.queue, origin.head, outcome)
            && controller.is_ready()
        {
            tracing::warn!(%error, "an NVMe completion queue is outside guest memory; the guest driver must reset the controller");
            controller.state.registers.status |= FATAL;
        }
        Ok(())
    }

    fn requeue(&mut self, requests: &mut Vec<Origin>) -> io::Result<()> {
        let mut controller = self.lock();
        requests.sort_unstable();
        while let Some(origin) = requests.pop() {
            // An unfinished shutdown is in the status register.
            if let Some(Outstanding::Command(command, _)) = controller.release(origin) {
                controller.state.retries.insert(0, command);
            }
        }
        Ok(())
    }

    fn signal(&mut self) {
        let mut controller = self.lock();
        let bits = std::mem::take(&mut controller.unsignaled);
        if !controller.uses_msix {
            return controller.update_pin();
        }
        drop(controller);
        for (index, vector) in self.vectors.iter().enumerate() {
            if bits >> index & 1 == 1
                && let Err(error) = vector.raise()
            {
                tracing::error!(%error, "cannot raise a disk interrupt");
            }
        }
    }

    fn fail(&mut self, _cause: &str) {
        self.lock().state.registers.status |= FATAL;
    }
}
