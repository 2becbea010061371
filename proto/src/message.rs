//! Messages of all protocols. Each message is the whole payload of one frame.

use crate::PayloadError;
use crate::frame::{FrameError, FrameKind};
use crate::version::VersionRange;

/// Why a message was refused or cannot be encoded.
#[derive(Debug, thiserror::Error)]
pub enum MessageError {
    /// The message does not fit a frame.
    #[error("cannot encode the message as a frame")]
    Frame(#[from] FrameError),
    /// Another kind of frame was expected.
    #[error("expected a {wanted:?} frame, found a {found:?} frame")]
    WrongKind {
        /// The kind found.
        found: FrameKind,
        /// The kind expected.
        wanted: FrameKind,
    },
    /// The message is in a version that this build does not speak.
    #[error("message uses protocol version {found}, but this version of Godwit supports {ours}")]
    Version {
        /// The version found.
        found: u16,
        /// The versions that this build speaks.
        ours: VersionRange,
    },
    /// The payload is not a valid message of this kind.
    #[error("{kind:?} is malformed")]
    Payload {
        /// The expected kind.
        kind: FrameKind,
        /// The reason.
        #[source]
        source: PayloadError,
    },
}

/// Defines the frame of a message type: `message!(Type, FrameKind::Of, LIMITS)`.
macro_rules! message {
    ($name:ident, $kind:expr, $limits:expr) => {
        impl $name {
            /// Encodes this message as a frame, in the negotiated `version`.
            ///
            /// # Errors
            /// When the message is too long for its frame, or this build does not speak the
            /// version.
            pub fn to_frame(&self, version: u16) -> Result<Vec<u8>, $crate::message::MessageError> {
                let payload = self.to_payload(version)?;
                Ok($crate::frame::encode(
                    $kind,
                    version,
                    &payload,
                    $limits.max_payload_bytes,
                )?)
            }

            /// Encodes only the payload, for a caller that makes the frame itself.
            ///
            /// # Errors
            /// When this build does not speak the version.
            pub fn to_payload(
                &self,
                version: u16,
            ) -> Result<Vec<u8>, $crate::message::MessageError> {
                $crate::message::check_version(version, $limits.versions)?;
                let encoded = $crate::payload::encode(self).map(|(bytes, _)| bytes);
                encoded.map_err(|source| $crate::message::MessageError::Payload {
                    kind: $kind,
                    source,
                })
            }

            /// The frame kind of this message.
            pub const FRAME_KIND: $crate::frame::FrameKind = $kind;

            /// Decodes the message in `frame`.
            ///
            /// # Errors
            /// When the frame has another kind or a version that this build does not speak, or its
            /// payload is malformed.
            pub fn from_frame(
                frame: &$crate::frame::Frame,
            ) -> Result<Self, $crate::message::MessageError> {
                if frame.kind != $kind {
                    return Err($crate::message::MessageError::WrongKind {
                        found: frame.kind,
                        wanted: $kind,
                    });
                }
                $crate::message::check_version(frame.version, $limits.versions)?;
                $crate::payload::decode(&frame.payload).map_err(|source| {
                    $crate::message::MessageError::Payload {
                        kind: $kind,
                        source,
                    }
                })
            }
        }
    };
}
pub(crate) use message;

pub(crate) fn check_version(version: u16, ours: VersionRange) -> Result<(), MessageError> {
    if ours.contains(version) {
        Ok(())
    } else {
        Err(MessageError::Version {
            found: version,
            ours,
        })
    }
}
