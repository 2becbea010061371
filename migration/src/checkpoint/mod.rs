//! The stream of checkpoints from a running VM to its standby (`docs/spec/standby.md`).
//!
//! It uses the transport, the offer and the page codec of a migration. Heartbeats and acknowledgments have the control connection
//! to themselves. The one bulk stream carries segments, each with a header of three little-endian fields:
//!
//! | kind (`u32`) | length (`u32`) | number (`u64`) | meaning |
//! |---|---|---|---|
//! | 1 | of the batches that follow | 0 | pages to apply immediately; only before the first checkpoint |
//! | 2 | of the batches that follow | 0 | pages of the next checkpoint |
//! | 3 | of the device state | the checkpoint | it is complete |
//!
//! The device state is sent as pages that follow those of the memory, so that only its changes take bandwidth.

#![allow(clippy::disallowed_methods)] // an edge: it paces the guest by the clock

mod control;
mod dirty;
mod disk_requests;
mod receiver;
mod sender;
mod staging;
#[cfg(test)]
mod tests;

use std::error::Error;

use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::migrate::MAX_MESSAGE_BYTES;

pub use control::{
    Event, Signal, answer_offer, exchange_signals, receive_offer, send_offer, tuning,
};
pub use dirty::{DirtyPages, StallGuest};
pub use receiver::CheckpointReceiver;
pub use sender::CheckpointSender;

use crate::ports::PAGE_BYTES;

/// The most encoded bytes of a checkpoint. The standby's process buffers them within its memory limit.
const MAX_CHECKPOINT_BYTES: usize = 256 << 20;
/// The largest device state, as in a migration.
const STATE_BYTES: usize = MAX_MESSAGE_BYTES as usize;
const STATE_PAGES: u64 = (STATE_BYTES / PAGE_BYTES) as u64;

const HEADER_BYTES: usize = 16;
const SEED: u32 = 1;
const PAGES: u32 = 2;
const COMMIT: u32 = 3;

fn header(kind: u32, length: usize, number: u64) -> [u8; HEADER_BYTES] {
    (u128::from(kind) | u128::from(length as u32) << 32 | u128::from(number) << 64).to_le_bytes()
}

fn parse_header(bytes: [u8; HEADER_BYTES]) -> (u32, usize, u64) {
    let fields = u128::from_le_bytes(bytes);
    (
        fields as u32,
        (fields >> 32) as u32 as usize,
        (fields >> 64) as u64,
    )
}

fn link_lost(error: &dyn Error) -> CodedError {
    CodedError::from_error(ErrorCode::LinkLost, error)
        .causing("the connection between the VM and its standby failed")
        .with_fix("check both nodes and the network between them")
}

fn memory_error(error: &dyn Error) -> CodedError {
    CodedError::from_error(ErrorCode::Memory, error)
}

fn violation(what: &str) -> CodedError {
    CodedError::new(
        ErrorCode::PeerProtocol,
        format!("invalid checkpoint stream: {what}"),
    )
    .with_fix("run the same version of Godwit on both nodes")
}
