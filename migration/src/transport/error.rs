//! Errors of the transport, and the numbers by which the peer learns of them.

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use godwit_proto::codes::ErrorCode;
use godwit_proto::frame::FrameError;
use quinn::{ConnectionError, ReadError, VarInt, WriteError};

use super::call::Unreached;
use super::identity::{Fingerprint, IdentityError};
use super::token::TokenError;

/// The most characters of a peer's explanation that are kept.
const MAX_TEXT: usize = 200;
/// QUIC's code for a TLS alert is 0x100 plus the alert (RFC 9001, section 4.8); this is
/// `no_application_protocol` (RFC 7301).
const NO_APPLICATION_PROTOCOL: u64 = 0x100 + 120;

macro_rules! close_codes {
    ($($(#[$doc:meta])* $name:ident = $number:literal, $text:literal;)*) => {
        /// Why one side ended a connection: QUIC's application error code. A number keeps its
        /// meaning for ever.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum CloseCode {
            $($(#[$doc])* $name,)*
            /// A reason that this build does not know.
            Unknown(u64),
        }

        impl CloseCode {
            /// The code with this number.
            #[must_use]
            pub const fn from_number(number: u64) -> Self {
                match number {
                    $($number => Self::$name,)*
                    _ => Self::Unknown(number),
                }
            }

            /// The number on the wire.
            #[must_use]
            pub const fn number(self) -> u64 {
                match self {
                    $(Self::$name => $number,)*
                    Self::Unknown(number) => number,
                }
            }
        }

        impl fmt::Display for CloseCode {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                match self {
                    $(Self::$name => f.write_str($text),)*
                    Self::Unknown(number) => write!(f, "unknown reason {number}"),
                }
            }
        }
    };
}

close_codes! {
    /// The link was dropped without a reason: the program failed or ended.
    Abandoned = 0, "abandoned";
    /// The link is no longer needed.
    Done = 1, "done";
    /// The migration was cancelled.
    Cancelled = 2, "canceled";
    /// The source does not have the secret of the token.
    BadToken = 3, "the token is not valid for this target";
    /// A migration already began with the token.
    TokenUsed = 4, "the token was already used";
    /// The token has expired.
    TokenExpired = 5, "the token has expired";
    /// The peer broke the protocol.
    Protocol = 6, "protocol violation";
    /// The peer made no progress.
    Stalled = 7, "no progress";
    /// Too many connections at once.
    Busy = 8, "too many concurrent connections";
    /// This side failed.
    Internal = 9, "internal error";
}

impl CloseCode {
    pub(super) fn varint(self) -> VarInt {
        VarInt::from_u64(self.number()).unwrap_or(VarInt::MAX)
    }

    const fn is_refusal(self) -> bool {
        matches!(
            self,
            Self::BadToken | Self::TokenUsed | Self::TokenExpired | Self::Busy
        )
    }
}

/// The activity in which an error occurred.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// Connecting to the peer, or waiting for one to connect.
    Connect,
    /// Proving the token.
    Admission,
    /// Opening the streams of the link.
    Streams,
    /// Using the control stream.
    Control,
    /// Using the fault stream.
    Fault,
    /// Using a bulk stream.
    Bulk,
}

impl fmt::Display for Phase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Connect => "the handshake",
            Self::Admission => "the admission stream",
            Self::Streams => "stream setup",
            Self::Control => "the control stream",
            Self::Fault => "the fault stream",
            Self::Bulk => "a bulk stream",
        })
    }
}

/// Why a link could not be made, or broke.
#[derive(Debug, thiserror::Error)]
pub enum TransportError {
    /// Nothing was received from the peer for [`super::Tuning::dead_after`].
    #[error("peer is dead or unreachable")]
    DeadPeer,
    /// None of the target's several addresses can be reached.
    #[error(
        "the target is unreachable at all of its addresses: {}",
        reasons(addresses)
    )]
    Unreachable {
        /// All addresses, each with the reason.
        addresses: Vec<Unreached>,
    },
    /// The target does not admit this source.
    #[error("target rejected the migration: {code}{}", said(text))]
    Refused {
        /// The reason.
        code: CloseCode,
        /// The target's explanation, without control characters.
        text: String,
    },
    /// The peer ended the link.
    #[error("peer closed the connection: {code}{}", said(text))]
    Closed {
        /// The reason.
        code: CloseCode,
        /// The peer's explanation, without control characters.
        text: String,
    },
    /// This side ended the link.
    #[error("the connection was closed locally")]
    ClosedHere,
    /// The peer that answers is not the target of the token.
    #[error("peer certificate mismatch: got {found}, but the token specifies {expected}")]
    PinMismatch {
        /// The fingerprint in the token.
        expected: Fingerprint,
        /// The fingerprint of the peer's certificate.
        found: Fingerprint,
    },
    /// The two builds have no version of the transport in common.
    #[error(
        "peer does not support protocol {:?}",
        String::from_utf8_lossy(super::config::ALPN)
    )]
    Version,
    /// The peer is alive but makes no progress.
    #[error("{phase} stalled for {} ms", waited.as_millis())]
    Stalled {
        /// The activity.
        phase: Phase,
        /// The time without progress.
        waited: Duration,
    },
    /// The peer ended a stream too early.
    #[error("peer closed {phase}: {code}")]
    StreamEnded {
        /// The stream.
        phase: Phase,
        /// The reason; [`CloseCode::Done`] if the stream ended in order.
        code: CloseCode,
    },
    /// The peer violated the protocol.
    #[error("protocol violation by the peer: {what}")]
    Protocol {
        /// The violation.
        what: &'static str,
    },
    /// A frame was refused.
    #[error("invalid frame on {phase}")]
    Frame {
        /// The stream.
        phase: Phase,
        /// The reason.
        #[source]
        source: FrameError,
    },
    /// An earlier write was interrupted half way, so no other can follow.
    #[error("an earlier message on {phase} was truncated")]
    Broken {
        /// The stream.
        phase: Phase,
    },
    /// The UDP socket cannot be bound.
    #[error("cannot bind a UDP socket to {address}")]
    Bind {
        /// The requested address.
        address: SocketAddr,
        /// The reason.
        #[source]
        source: io::Error,
    },
    /// The thread of a connection for bulk cannot be set up.
    #[error("cannot start the worker thread for a bulk connection")]
    Loop(#[source] io::Error),
    /// The address cannot be dialled.
    #[error("cannot connect to {address}")]
    Dial {
        /// The address.
        address: SocketAddr,
        /// The reason.
        #[source]
        source: quinn::ConnectError,
    },
    /// A setting is out of range.
    #[error("{setting} is out of range: {value}")]
    Tuning {
        /// The setting.
        setting: &'static str,
        /// Its value.
        value: u64,
    },
    /// The certificate could not be made.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The token could not be made.
    #[error(transparent)]
    Token(#[from] TokenError),
    /// TLS cannot be set up.
    #[error("cannot set up TLS")]
    Tls(#[from] rustls::Error),
    /// A TCP connection failed, which ends the link.
    #[error("a TCP connection for pages failed")]
    Tcp(#[source] io::Error),
    /// Any other end of a connection.
    #[error("connection failed")]
    Connection(#[source] ConnectionError),
}

impl TransportError {
    pub(super) fn lost(error: ConnectionError) -> Self {
        match error {
            ConnectionError::TimedOut | ConnectionError::Reset => Self::DeadPeer,
            ConnectionError::LocallyClosed => Self::ClosedHere,
            ConnectionError::VersionMismatch => Self::Version,
            ConnectionError::ApplicationClosed(close) => {
                let code = CloseCode::from_number(close.error_code.into_inner());
                let text = printable(&close.reason);
                if code.is_refusal() {
                    Self::Refused { code, text }
                } else {
                    Self::Closed { code, text }
                }
            }
            ConnectionError::ConnectionClosed(ref close)
                if u64::from(close.error_code) == NO_APPLICATION_PROTOCOL =>
            {
                Self::Version
            }
            ConnectionError::TransportError(ref error)
                if u64::from(error.code) == NO_APPLICATION_PROTOCOL =>
            {
                Self::Version
            }
            other => Self::Connection(other),
        }
    }

    pub(super) fn ended(phase: Phase, code: VarInt) -> Self {
        let code = CloseCode::from_number(code.into_inner());
        Self::StreamEnded { phase, code }
    }

    pub(super) fn write(phase: Phase, error: WriteError) -> Self {
        match error {
            WriteError::ConnectionLost(error) => Self::lost(error),
            WriteError::Stopped(code) => Self::ended(phase, code),
            WriteError::ClosedStream | WriteError::ZeroRttRejected => Self::Broken { phase },
        }
    }

    pub(super) fn read(phase: Phase, error: ReadError) -> Self {
        match error {
            ReadError::ConnectionLost(error) => Self::lost(error),
            ReadError::Reset(code) => Self::ended(phase, code),
            _ => Self::Broken { phase },
        }
    }

    /// The code for the user if this error ends a migration: the link was lost, or the peer is to
    /// blame.
    #[must_use]
    pub const fn code(&self) -> ErrorCode {
        match self {
            Self::DeadPeer
            | Self::Closed { .. }
            | Self::ClosedHere
            | Self::Connection(_)
            | Self::Tcp(_) => ErrorCode::LinkLost,
            _ => ErrorCode::PeerProtocol,
        }
    }

    /// The code for the peer if this error ends the link.
    #[must_use]
    pub const fn close_code(&self) -> CloseCode {
        match self {
            Self::Stalled { .. } => CloseCode::Stalled,
            Self::Protocol { .. } | Self::Frame { .. } => CloseCode::Protocol,
            _ => CloseCode::Internal,
        }
    }
}

/// A colon and the peer's explanation, if there is one.
fn said(text: &str) -> String {
    let colon = if text.is_empty() { "" } else { ": " };
    format!("{colon}{text}")
}

/// The addresses, each with its reason.
fn reasons(addresses: &[Unreached]) -> String {
    let reason = |Unreached { address, why }: &Unreached| format!("{address}: {why}");
    addresses.iter().map(reason).collect::<Vec<_>>().join("; ")
}

/// A peer's explanation, made safe for a terminal.
fn printable(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(bytes);
    let kept = text.chars().take(MAX_TEXT);
    kept.map(|c| if c.is_control() { ' ' } else { c }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_code_keeps_its_number_also_when_it_is_not_known() {
        for number in 0..20 {
            assert_eq!(CloseCode::from_number(number).number(), number);
        }
        assert_eq!(CloseCode::from_number(99), CloseCode::Unknown(99));
        assert_eq!(CloseCode::TokenUsed.number(), 4);
    }

    #[test]
    fn a_peers_words_cannot_steer_the_terminal() {
        let words = [b"\x1b[2Jgone\n\xff".as_slice(), &[b'x'; 500]].concat();
        let shown = printable(&words);
        assert!(!shown.contains(char::is_control));
        assert_eq!(shown.chars().count(), MAX_TEXT);
    }
}
