//! The drivers, which carry out the commands of the state machines: streams, threads and clocks around
//! [`crate::source`] and [`crate::target`].
//!
//! A driver makes no decision. It turns what happens on the link, in the guest and on the clock into
//! events, and the machine's commands into calls of the [ports](crate::ports). Calls that block run on
//! threads of their own, so that the machine learns of a cancel or of a dead peer at once. Only the calls that a guest's
//! blackout consists of run on the driver's thread: each thread that has to be woken makes it longer.
//!
//! Before the switch, pages are sent in rounds over the bulk streams. In post-copy, requested pages are
//! sent over the fault stream and all others over the bulk streams. When a link is cut after the
//! relinquish, the source makes a new one. Each link has a number, so that late events of an old link
//! can be told apart. In a migration within a host the target takes over the memory file, and no page is sent.

#![allow(clippy::disallowed_methods)] // an edge: the drivers read the clock for the machines

mod blocking;
mod disk_requests;
mod endpoints;
mod fault_around;
mod fault_stream;
mod first_frame;
mod handover_gate;
mod hello;
mod late_frames;
mod measuring;
mod pages;
mod queue;
mod rounds;
mod sender;
mod source;
mod source_inbox;
mod source_parameters;
mod target;
mod target_inbox;
mod untouched;
mod verify;
mod worker_scaling;

pub use hello::settle;
pub(crate) use rounds::UnderWay;
pub use source::{forecast, migrate};
pub use source_parameters::{Controls, Reconnect, SourceGuest, Window};
pub use target::{FirstFrame, Prepared, TargetHost, Watched, receive};

use godwit_proto::frame::FrameKind;
use godwit_proto::migrate::{MessageError, Offer, VERSIONS};

use crate::page::DigestSeed;
use crate::ports::PortError;
use crate::transport::FrameSender;

/// The most messages and groups of batches of a peer that wait for the machine. Beyond that, QUIC's flow control
/// holds the peer back.
const MAX_HEARD: usize = 64;

/// The round in which guests come first where processors are scarce, and pages may be held back to measure the link: the one
/// that copies all memory. The others race with what the guest writes.
const UNHURRIED_ROUND: u32 = 1;

/// The seed for the digests of a migration. If the offer names a retained copy, it is the seed of that
/// copy's digests (MIG-79); else it is derived from the migration's id, which is random and unknown to
/// guests.
#[must_use]
pub fn digest_seed(offer: &Offer) -> DigestSeed {
    if let Some(retained) = &offer.retained {
        return DigestSeed(retained.digest_seed);
    }
    let id = offer.migration.as_bytes();
    let half = |from: usize| {
        u64::from_le_bytes(id[from..from + 8].try_into().expect("an id has 16 bytes"))
    };
    DigestSeed(half(0) ^ half(8))
}

/// Grows this thread's heap by what the handover allocates. That takes dozens of page faults out of the downtime, if the
/// allocator keeps freed memory.
fn prefault_heap() {
    drop(std::hint::black_box(vec![1_u8; 256 << 10]));
}

/// Sends the payload of a message, which was encoded for the newest version.
pub(crate) async fn send_message(
    stream: &mut FrameSender,
    kind: FrameKind,
    payload: Result<Vec<u8>, MessageError>,
) -> Result<(), PortError> {
    Ok(stream.send(kind, VERSIONS.newest(), &payload?).await?)
}
