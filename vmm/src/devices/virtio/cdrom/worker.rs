//! Takes commands off the rings, and gives the driver what the drive answers.

use std::ops::ControlFlow;
use std::sync::Arc;

use super::drive::{Answer, Drive, SECTOR_BYTES};
use crate::devices::scsi::{COMMAND_BYTES, Sense};
use crate::devices::virtio::block::DiskReader;
use crate::devices::virtio::chain::{self, Chain};
use crate::devices::virtio::ring::{Ring, RingError};
use crate::devices::virtio::scsi_host::{Exchange, Failure, Sizes, respond_to_control};
use crate::devices::virtio::worker::{Handler, Poller, Source};
use crate::devices::virtio::{Activation, ActiveQueue, QueuePosition, VirtioInterrupt};
use crate::memory::GuestMemory;

const CONTROL: u64 = 0;
const REQUESTS: u64 = 2;

pub(super) struct CdromWorker {
    control: Option<Ring>,
    /// Never used: nothing is plugged in while the guest runs.
    events: Option<ActiveQueue>,
    requests: Ring,
    memory: GuestMemory,
    interrupt: Arc<dyn VirtioInterrupt>,
    disk: DiskReader,
    pub(super) drive: Drive,
    sizes: Sizes,
    chain: Chain,
}

impl CdromWorker {
    /// `None` without a request queue. Drivers that only read, as those of firmware, have no other.
    pub(super) fn new(
        activation: Activation,
        disk: DiskReader,
        drive: Drive,
        sizes: Sizes,
    ) -> Option<Self> {
        let (mut control, mut events, mut requests) = (None, None, None);
        for queue in activation.queues {
            match queue.index {
                0 => control = Some(Ring::new(queue)),
                1 => events = Some(queue),
                _ => requests = Some(Ring::new(queue)),
            }
        }
        Some(Self {
            control,
            events,
            requests: requests?,
            memory: activation.memory,
            interrupt: activation.interrupt,
            disk,
            drive,
            sizes,
            chain: Chain::default(),
        })
    }

    pub(super) fn positions(&self) -> Vec<QueuePosition> {
        let rings = self.control.iter().chain([&self.requests]);
        rings.map(|ring| ring.active.position()).collect()
    }

    /// The queues, by rising index, and the drive as the guest has left it.
    pub(super) fn into_parts(self) -> (Vec<ActiveQueue>, Drive) {
        let control = self.control.map(|ring| ring.active);
        let queues = control.into_iter().chain(self.events);
        (queues.chain([self.requests.active]).collect(), self.drive)
    }

    /// Carries out the commands on the ring; returns whether none is left. Otherwise `token` is handled again.
    fn serve(&mut self, token: u64, poller: &mut Poller) -> Result<bool, RingError> {
        for _ in 0..self.requests.size() {
            if !self.disk.may_start(|| poller.stop_requested()) {
                return Ok(false);
            }
            if let Some(delay) = self.disk.delay() {
                poller.again_after(token, delay);
                return Ok(false);
            }
            if !self.requests.pop(&mut self.chain, &self.memory)? {
                return Ok(true);
            }
            let written = self.answer()?;
            self.requests
                .give_back(&self.chain, &self.memory, written)?;
        }
        poller.again(token);
        Ok(false)
    }

    /// Carries out the command in the chain; returns how many bytes were written there.
    fn answer(&mut self) -> Result<usize, RingError> {
        let exchange = Exchange::parse(&mut self.chain, &self.memory, self.sizes)?;
        let outcome = exchange.command.and_then(|command| self.execute(&command));
        let written = outcome.unwrap_or(0);
        self.disk.charge(written);
        Ok(exchange.respond(&self.memory, outcome)? as usize + written as usize)
    }

    /// Carries out a command; returns how many bytes of data the driver got.
    fn execute(&mut self, command: &[u8; COMMAND_BYTES]) -> Result<u64, Failure> {
        let answer = match self.drive.execute(command) {
            Ok(answer) => answer,
            Err(sense) => {
                self.disk.count_rejected();
                tracing::debug!(cd = self.drive.id, ?command, ?sense, "refused a command");
                return Err(sense.into());
            }
        };
        let written = match &answer {
            Answer::Data(data) => data.len() as u64,
            Answer::Sectors { count, .. } => u64::from(*count) * SECTOR_BYTES,
        };
        if written > chain::total_len(&self.chain.writable) {
            return Err(Failure::Overrun);
        }
        match answer {
            Answer::Data(data) => {
                chain::scatter(&self.memory, &self.chain.writable, &data)
                    .map_err(|_| Sense::TARGET_FAILURE)?;
            }
            Answer::Sectors { first, .. } => {
                let place = chain::split_front(&mut self.chain.writable, written);
                let offset = u64::from(first) * SECTOR_BYTES;
                if self.disk.read(offset, place).is_err() {
                    return Err(Sense::UNREADABLE.into());
                }
            }
        }
        Ok(written)
    }

    /// Answers task management functions, which must find no earlier command unanswered, and questions for events.
    fn serve_control(&mut self, poller: &mut Poller) -> Result<(), RingError> {
        let is_done = self.serve(CONTROL, poller)?;
        let Some(control) = self.control.as_mut().filter(|_| is_done) else {
            return Ok(());
        };
        for _ in 0..control.size() {
            if poller.stop_requested() || !control.pop(&mut self.chain, &self.memory)? {
                return Ok(());
            }
            let written = respond_to_control(&mut self.chain, &self.memory)?;
            control.give_back(&self.chain, &self.memory, written)?;
        }
        poller.again(CONTROL);
        Ok(())
    }
}

impl Handler for CdromWorker {
    fn sources(&self) -> Vec<Source> {
        let control = self.control.as_ref();
        let control = control.map(|ring| Source::kick(&ring.active.kick, CONTROL));
        let requests = Source::kick(&self.requests.active.kick, REQUESTS);
        control.into_iter().chain([requests]).collect()
    }

    fn handle(&mut self, token: u64, poller: &mut Poller) -> ControlFlow<()> {
        let served = match token {
            CONTROL => self.serve_control(poller),
            _ => self.serve(REQUESTS, poller).map(drop),
        };
        for ring in self.control.iter_mut().chain([&mut self.requests]) {
            ring.signal(&self.memory, &*self.interrupt);
        }
        if let Err(error) = &served {
            let cd = &self.drive.id;
            tracing::warn!(cd, %error, "the CD-ROM drive needs a reset by the guest driver");
        }
        self.interrupt.continue_or_reset(served)
    }
}
