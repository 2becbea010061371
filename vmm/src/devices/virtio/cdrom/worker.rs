//! Takes commands off the rings, and gives the driver what the drive answers.

use std::ops::ControlFlow;
use std::sync::Arc;

use virtio_bindings::bindings::virtio_scsi::{
    VIRTIO_SCSI_S_BAD_TARGET, VIRTIO_SCSI_S_OK, VIRTIO_SCSI_S_OVERRUN, VIRTIO_SCSI_T_AN_QUERY,
    VIRTIO_SCSI_T_AN_SUBSCRIBE, VIRTIO_SCSI_T_TMF,
};

use super::drive::{Answer, COMMAND_BYTES, Drive, SECTOR_BYTES, Sense};
use crate::devices::virtio::block::DiskReader;
use crate::devices::virtio::chain::{self, Chain, ChainError};
use crate::devices::virtio::ring::{Ring, RingError};
use crate::devices::virtio::worker::{Handler, Poller, Source};
use crate::devices::virtio::{ActiveQueue, VirtioInterrupt};
use crate::memory::GuestMemory;

const CONTROL: u64 = 0;
const REQUESTS: u64 = 2;
/// Bytes of `struct virtio_scsi_req_cmd` (virtio 1.2, 5.6.6.1) before the command, and in its response before the sense
/// data.
const REQUEST_HEAD: usize = 19;
const RESPONSE_HEAD: usize = 12;
/// The status of a command that failed (SAM-5, 5.3.1).
const CHECK_CONDITION: u8 = 2;

/// Bytes for the command and for its sense data in each request.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sizes {
    pub(super) command: u32,
    pub(super) sense: u32,
}

pub(super) struct CdromWorker {
    control: Option<Ring>,
    /// Never used: nothing is plugged in while the guest runs.
    events: Option<ActiveQueue>,
    requests: Ring,
    memory: GuestMemory,
    interrupt: Arc<dyn VirtioInterrupt>,
    disk: DiskReader,
    drive: Drive,
    sizes: Sizes,
    chain: Chain,
}

/// How a request ended.
#[derive(Default)]
struct Outcome {
    response: u32,
    sense: Option<Sense>,
    /// Bytes of data for the driver.
    written: u64,
}

impl CdromWorker {
    /// `None` without a request queue. Drivers that only read, as those of firmware, have no other.
    pub(super) fn new(
        queues: Vec<ActiveQueue>,
        memory: GuestMemory,
        interrupt: Arc<dyn VirtioInterrupt>,
        disk: DiskReader,
        drive: Drive,
        sizes: Sizes,
    ) -> Option<Self> {
        let (mut control, mut events, mut requests) = (None, None, None);
        for queue in queues {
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
            memory,
            interrupt,
            disk,
            drive,
            sizes,
            chain: Chain::default(),
        })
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
        let Chain {
            head,
            readable,
            writable,
        } = &mut self.chain;
        let request_bytes = REQUEST_HEAD as u64 + u64::from(self.sizes.command);
        let response_bytes = RESPONSE_HEAD as u64 + u64::from(self.sizes.sense);
        let request = chain::split_front(readable, request_bytes);
        let response = chain::split_front(writable, response_bytes);
        if chain::total_len(&request) < request_bytes
            || chain::total_len(&response) < response_bytes
        {
            return Err(RingError::Chain(ChainError::Shape {
                head: *head,
                need: "must have space for a SCSI command and its response",
            }));
        }
        let room = chain::total_len(writable);
        let all = room + chain::total_len(readable);
        let mut bytes = [0; REQUEST_HEAD + COMMAND_BYTES];
        chain::gather(&self.memory, &request, &mut bytes)?;
        let (head, command) = bytes.split_at(REQUEST_HEAD);
        let command = command.try_into().expect("it has that length");
        let outcome = match is_drive(head) {
            true => self.execute(command, room)?,
            false => Outcome {
                response: VIRTIO_SCSI_S_BAD_TARGET,
                ..Outcome::default()
            },
        };
        self.disk.charge(outcome.written);
        let sense = outcome.sense.map(Sense::to_bytes);
        let mut bytes = [0; RESPONSE_HEAD + 18];
        if let Some(sense) = sense {
            let length = self.sizes.sense.min(sense.len() as u32);
            bytes[..4].copy_from_slice(&length.to_le_bytes());
            bytes[10] = CHECK_CONDITION;
            bytes[RESPONSE_HEAD..].copy_from_slice(&sense);
        }
        // A chain is shorter than 4 GiB.
        let rest = (all - outcome.written) as u32;
        bytes[4..8].copy_from_slice(&rest.to_le_bytes());
        bytes[11] = outcome.response as u8;
        chain::scatter(&self.memory, &response, &bytes)?;
        Ok((response_bytes + outcome.written) as usize)
    }

    /// Carries out a command whose driver has `room` bytes for data.
    fn execute(&mut self, command: &[u8; COMMAND_BYTES], room: u64) -> Result<Outcome, RingError> {
        let failed = |sense| Outcome {
            sense: Some(sense),
            ..Outcome::default()
        };
        let answer = match self.drive.execute(command) {
            Ok(answer) => answer,
            Err(sense) => {
                self.disk.count_rejected();
                tracing::debug!(cd = self.drive.id, ?command, ?sense, "refused a command");
                return Ok(failed(sense));
            }
        };
        let written = match &answer {
            Answer::Data(data) => data.len() as u64,
            Answer::Sectors { count, .. } => u64::from(*count) * SECTOR_BYTES,
        };
        if written > room {
            return Ok(Outcome {
                response: VIRTIO_SCSI_S_OVERRUN,
                ..Outcome::default()
            });
        }
        match answer {
            Answer::Data(data) => {
                chain::scatter(&self.memory, &self.chain.writable, &data)?;
            }
            Answer::Sectors { first, .. } => {
                let place = chain::split_front(&mut self.chain.writable, written);
                let offset = u64::from(first) * SECTOR_BYTES;
                if self.disk.read(offset, place).is_err() {
                    return Ok(failed(Sense::UNREADABLE));
                }
            }
        }
        Ok(Outcome {
            response: VIRTIO_SCSI_S_OK,
            sense: None,
            written,
        })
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
            let kind = chain::take_front(&self.memory, &mut self.chain.readable)?;
            // Zeros say that a function is complete, and that there are no events.
            let answer: &[u8] = match kind.map(u32::from_le_bytes) {
                Some(VIRTIO_SCSI_T_TMF) => &[0],
                Some(VIRTIO_SCSI_T_AN_QUERY | VIRTIO_SCSI_T_AN_SUBSCRIBE) => &[0; 5],
                _ => &[],
            };
            let written = chain::scatter(&self.memory, &self.chain.writable, answer)?;
            if answer.is_empty() || written < answer.len() {
                return Err(RingError::Chain(ChainError::Shape {
                    head: self.chain.head,
                    need: "must have a known control request and space for its response",
                }));
            }
            control.give_back(&self.chain, &self.memory, written)?;
        }
        poller.again(CONTROL);
        Ok(())
    }
}

/// Whether a request is for target 0 and its unit 0, in either form of its number (virtio 1.2, 5.6.6.1).
fn is_drive(request: &[u8]) -> bool {
    matches!(request, [1, 0, 0 | 0x40, 0, ..])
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
        match served {
            Ok(()) => ControlFlow::Continue(()),
            Err(error) => {
                let cd = &self.drive.id;
                tracing::warn!(cd, %error, "the CD-ROM drive needs a reset by the guest driver");
                self.interrupt.needs_reset(&error.to_string());
                ControlFlow::Break(())
            }
        }
    }
}
