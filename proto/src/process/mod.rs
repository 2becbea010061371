//! The protocol between a guest process and its client, the daemon or the command line, over a Unix
//! socket.
//!
//! ```text
//! client                          guest process
//!   hello (versions) ------------->
//!   <------------- hello (versions)     both settle on the highest common version
//!   request  --------------------->
//!   <--------------------- response     one per request, in order
//!   <------------- response Exited      at any time, unasked, then the stream ends
//! ```
//!
//! A client has at most one request under way. [`Request::AttachConsole`] changes the stream: after its
//! [`Response::Ok`] no more frames follow in either direction, but the raw bytes of the console, until one side
//! closes. [`Request::HandOver`] changes it too: after its [`Response::HandedOver`] come files.
//! [`Request::TakeTaps`] and [`Request::SnapshotInto`] interrupt the frames: after their [`Response::Ok`] the
//! client sends files, and a second response reports the result.
//!
//! A message is the payload of one [frame](crate::frame), in the version that the frame's header names. Every
//! build speaks version V and V-1 ([`VERSIONS`]): so a daemon can control guest processes that an older build
//! started, and an older daemon those of a newer build.

mod agent;
mod console;
mod control;
mod mandate;
mod request;
mod response;
mod standby;

pub use agent::AgentReply;
pub use console::{ConsoleEvent, ConsoleSession, InvalidEvent};
pub use control::{Control, HardwareStatus, NewDevice};
pub use mandate::{
    Departure, DiskTerms, Leaving, Mandate, MandateState, MandateStatus, Origin, Parting, Proof,
};
pub use request::{
    AwaitRequest, ConsoleKind, DiskOverride, MigrateRequest, NetOverride, Overrides, Request,
};
pub use response::{
    DeviceStats, ExitReason, GuestState, GuestStats, HandedTap, NamedCounter, Response,
    SnapshotReport, VcpuStats,
};
pub use standby::{StandbyPhase, StandbyRequest, StandbyStatus};

pub use crate::message::MessageError;

use crate::frame::{FrameKind, Limits};
use crate::message::message;
use crate::version::VersionRange;

/// The versions of this protocol that this build speaks.
pub const VERSIONS: VersionRange = match VersionRange::new(1, 1) {
    Ok(versions) => versions,
    Err(_) => panic!("the oldest version is not above the newest"),
};

/// The longest request, in bytes of payload.
pub const MAX_REQUEST_BYTES: u32 = 1 << 20;
/// The longest response, in bytes of payload: [`Response::Saved`] with 64 vCPUs is about 2 MiB.
pub const MAX_RESPONSE_BYTES: u32 = 16 << 20;

/// The limits of a guest process for requests.
pub const REQUEST_LIMITS: Limits = Limits {
    versions: VERSIONS,
    max_payload_bytes: MAX_REQUEST_BYTES,
};
/// The limits of a client for responses.
pub const RESPONSE_LIMITS: Limits = Limits {
    versions: VERSIONS,
    max_payload_bytes: MAX_RESPONSE_BYTES,
};

message!(Request, FrameKind::Request, REQUEST_LIMITS);
message!(Response, FrameKind::Response, RESPONSE_LIMITS);
