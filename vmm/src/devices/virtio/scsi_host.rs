//! What disks and CD-ROM drives share of a virtio SCSI host with one target (virtio 1.2, 5.6).

use virtio_bindings::bindings::virtio_scsi::{
    VIRTIO_SCSI_CDB_SIZE, VIRTIO_SCSI_S_BAD_TARGET, VIRTIO_SCSI_S_OVERRUN, VIRTIO_SCSI_SENSE_SIZE,
    VIRTIO_SCSI_T_AN_QUERY, VIRTIO_SCSI_T_AN_SUBSCRIBE, VIRTIO_SCSI_T_TMF,
};

use super::chain::{self, Chain};
use super::ring::RingError;
use crate::devices::scsi::{COMMAND_BYTES, Sense};
use crate::memory::GuestMemory;
use crate::memory::iovec::Segment;

/// Bytes of `struct virtio_scsi_req_cmd` (5.6.6.1) before the command, and in its response before the sense data.
const REQUEST_HEAD: usize = 19;
const RESPONSE_HEAD: usize = 12;
/// The status of a command that failed (SAM-5, 5.3.1).
const CHECK_CONDITION: u8 = 2;
/// The most sectors that a driver should ask for at once, of 512 bytes.
const MAX_SECTORS: u32 = 0xffff;
/// Bytes of `struct virtio_scsi_event`.
const EVENT_BYTES: u32 = 16;
/// Offsets of the fields that a driver may write (5.6.4).
const SENSE_SIZE: u64 = 20;
const CDB_SIZE: u64 = 24;

/// Bytes for the command and for its sense data in each request.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sizes {
    pub(super) command: u32,
    pub(super) sense: u32,
}

impl Default for Sizes {
    fn default() -> Self {
        Self {
            command: VIRTIO_SCSI_CDB_SIZE,
            sense: VIRTIO_SCSI_SENSE_SIZE,
        }
    }
}

impl Sizes {
    /// `struct virtio_scsi_config`, for request `queues` of at least `depth` entries, and the `highest` target and unit.
    pub(super) fn config_space(self, queues: u32, depth: u32, highest: u32) -> Vec<u8> {
        // The header and the response take two entries.
        let segments = depth - 2;
        [
            queues,
            segments,
            MAX_SECTORS,
            depth,
            EVENT_BYTES,
            self.sense,
            self.command,
            highest << 16,
            highest,
        ]
        .map(u32::to_le_bytes)
        .concat()
    }

    pub(super) fn write_config(&mut self, offset: u64, data: &[u8]) {
        match (offset, data.try_into().map(u32::from_le_bytes)) {
            (SENSE_SIZE, Ok(size)) => self.sense = size,
            (CDB_SIZE, Ok(size)) => self.command = size,
            _ => {}
        }
    }
}

/// Why a command failed.
#[derive(Clone, Copy, Debug)]
pub(super) enum Failure {
    Check(Sense),
    BadTarget,
    /// The command has more data than its buffers.
    Overrun,
}

impl From<Sense> for Failure {
    fn from(sense: Sense) -> Self {
        Self::Check(sense)
    }
}

/// A command, and the place for its response.
pub(super) struct Exchange {
    pub(super) command: Result<[u8; COMMAND_BYTES], Failure>,
    response: Vec<Segment>,
    buffer_bytes: u64,
}

impl Exchange {
    /// Parses the request in `chain`, and leaves only the data segments there.
    pub(super) fn parse(
        chain: &mut Chain,
        memory: &GuestMemory,
        sizes: Sizes,
    ) -> Result<Self, RingError> {
        let request_bytes = REQUEST_HEAD as u64 + u64::from(sizes.command);
        let response_bytes = RESPONSE_HEAD as u64 + u64::from(sizes.sense);
        let request = chain::split_front(&mut chain.readable, request_bytes);
        let response = chain::split_front(&mut chain.writable, response_bytes);
        if chain::total_len(&request) < request_bytes
            || chain::total_len(&response) < response_bytes
        {
            let need = "must have space for a SCSI command and its response";
            return Err(chain.wrong_shape(need).into());
        }
        let mut bytes = [0; REQUEST_HEAD + COMMAND_BYTES];
        chain::gather(memory, &request, &mut bytes)?;
        Ok(Self {
            command: match bytes {
                // Target 0 and its unit 0, in either form of its number.
                [1, 0, 0 | 0x40, 0, ..] => Ok(*bytes.last_chunk().expect("it has that length")),
                _ => Err(Failure::BadTarget),
            },
            response,
            buffer_bytes: chain::total_len(&chain.readable) + chain::total_len(&chain.writable),
        })
    }

    /// Writes the response, and returns its length. `outcome` is the number of data bytes transferred.
    pub(super) fn respond(
        &self,
        memory: &GuestMemory,
        outcome: Result<u64, Failure>,
    ) -> Result<u32, RingError> {
        // A chain is shorter than 4 GiB.
        let len = chain::total_len(&self.response) as u32;
        let residue = (self.buffer_bytes - outcome.unwrap_or(0)) as u32;
        let mut bytes = [0; RESPONSE_HEAD + 18];
        bytes[4..8].copy_from_slice(&residue.to_le_bytes());
        match outcome {
            Ok(_) => {}
            Err(Failure::Check(sense)) => {
                let sense = sense.to_bytes();
                bytes[0] = sense.len().min(len as usize - RESPONSE_HEAD) as u8;
                bytes[10] = CHECK_CONDITION;
                bytes[RESPONSE_HEAD..].copy_from_slice(&sense);
            }
            Err(Failure::BadTarget) => bytes[11] = VIRTIO_SCSI_S_BAD_TARGET as u8,
            Err(Failure::Overrun) => bytes[11] = VIRTIO_SCSI_S_OVERRUN as u8,
        }
        chain::scatter(memory, &self.response, &bytes)?;
        Ok(len)
    }
}

/// Responds to a control request (5.6.6.2), and returns the length of the response. No earlier command may be outstanding.
pub(super) fn respond_to_control(
    chain: &mut Chain,
    memory: &GuestMemory,
) -> Result<usize, RingError> {
    let kind = chain::take_front(memory, &mut chain.readable)?;
    // Zeros say that a function is complete, and that there are no events.
    let response: &[u8] = match kind.map(u32::from_le_bytes) {
        Some(VIRTIO_SCSI_T_TMF) => &[0],
        Some(VIRTIO_SCSI_T_AN_QUERY | VIRTIO_SCSI_T_AN_SUBSCRIBE) => &[0; 5],
        _ => &[],
    };
    let written = chain::scatter(memory, &chain.writable, response)?;
    if response.is_empty() || written < response.len() {
        let need = "must have a known control request and space for its response";
        return Err(chain.wrong_shape(need).into());
    }
    Ok(written)
}
