//! The link between a source and a target: QUIC with TLS 1.3, both certificates made for one
//! migration.
//!
//! ```text
//!   source                                               target
//!   Dialer                                               Receiver -- token --> to the source's user
//!     |  QUIC, ALPN godwit-migrate/1                        |
//!     |  the target's certificate is the token's            |
//!     |  ask + HMAC(token's secret, exporter of this TLS) ->|  once: Admission,
//!     |<- answer: streams and connections granted           |  or closed with a CloseCode
//!   Link                                                  Link
//!     fault    <=========== frames, priority 2 ===========>
//!     control  <=========== frames, priority 1 ===========>
//!     bulk 0.. ============ bytes,  priority 0 ===========>
//! ```
//!
//! The transport does not interpret frames and bytes: that is up to the state machines at either
//! end. It never redials by itself: its user calls [`Dialer::resume`].
//!
//! If a target has several addresses, each has a connection for bulk, and the first that can be
//! reached also has the connection for messages (MIG-90 to MIG-96). Each connection for bulk has a thread of its own at both
//! ends, its *loop* (MIG-97); the work on its pages belongs there too, see [`BulkSender::runtime`].
//!
//! On request, the bulk streams use TLS over TCP instead, on the same loops (MIG-100).
//!
//! Invariants:
//! - Bulk delays neither faults nor control: each stream has a window of its own, and the window of
//!   a connection is as large as those of its streams together, on both sides. Bulk data that is
//!   not read blocks only its own stream.
//! - Every wait ends: when the peer is silent ([`Tuning::dead_after`]), when it makes no progress
//!   ([`Tuning::stall_limit`]), or at the time given by the caller.
//! - A token begins one migration; its secret is never sent.
//! - The memory that a peer can make this side use for buffers is bounded by windows and
//!   [`Tuning::max_frame_bytes`].
//! - The connections of a link end together, and a link that is merely dropped is not reported as
//!   [`CloseCode::Done`].
//!
//! ```
//! use std::time::Duration;
//! use godwit_migration::transport::{CloseCode, Dialer, Invitation, Receiver, Tuning};
//! use godwit_proto::{frame::FrameKind, process::VERSIONS};
//!
//! # let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
//! # runtime.block_on(async {
//! let bind: std::net::SocketAddr = "127.0.0.1:0".parse()?;
//! let mut receiver = Receiver::bind(bind, Invitation::default(), Tuning::default(), VERSIONS)?;
//! let text = receiver.token().to_text(); // handed over by the user
//!
//! let dialer = Dialer::new(text.parse()?, Tuning::default(), VERSIONS)?;
//! let (source, target) = tokio::join!(
//!     dialer.open(receiver.address()),
//!     receiver.accept(Duration::from_secs(10)),
//! );
//! let (mut source, mut target) = (source?, target?);
//!
//! source.control.sender.send(FrameKind::Request, 1, b"prepare").await?;
//! let frame = target.control.receiver.receive(Duration::from_secs(3)).await?;
//! assert_eq!(frame.payload, b"prepare");
//!
//! source.bulk[0].write(&[7; 4096]).await?;
//! let mut page = [0; 4096];
//! target.bulk[0].read_exact(&mut page, Duration::from_secs(3)).await?;
//! target.peer.close(CloseCode::Done, "").await;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! # })?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

#![allow(clippy::disallowed_methods)] // an edge: links have time-outs

mod addresses;
mod admission;
mod batching;
mod bulk;
mod bulk_loop;
mod cable;
mod call;
mod cap;
mod config;
mod connections;
mod dialer;
mod door;
mod error;
mod floor;
mod framed;
mod identity;
mod idle_timer;
mod large;
mod link;
pub mod pinned;
mod port;
mod receiver;
mod shallow;
mod socket;
mod stall;
mod stream;
mod tag;
mod tcp;
mod timeouts;
mod token;
mod verify;
pub use addresses::{Addresses, AddressesError};
pub use bulk::{BulkReceiver, BulkSender, ByteCount};
pub use cable::Cable;
pub use call::Unreached;
pub use cap::{Bucket, MIN_RATE};
pub use config::Tuning;
pub use dialer::Dialer;
pub use error::{CloseCode, Phase, TransportError};
pub use framed::{FrameReceiver, FrameSender, Framed};
pub use identity::{Fingerprint, Identity, IdentityError};
pub use link::{Link, LinkStats, Peer, SourceLink, TargetLink};
pub use receiver::{Invitation, Receiver};
pub use socket::{SOCKET_BUFFER_BYTES, delegate_buffers, enlarge_buffers};
pub use stall::{PATIENCE, StallDetector};
pub use token::{Token, TokenError};

#[cfg(test)]
pub(crate) mod tests;
