//! Ranges of protocol versions.

use std::fmt;

/// The versions of a protocol that one side speaks, from `oldest` to `newest` inclusive.
///
/// On the wire a range is four bytes, oldest then newest, little-endian. It is the payload of a
/// [`Hello`](crate::frame::FrameKind::Hello) frame, whose format never changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VersionRange {
    oldest: u16,
    newest: u16,
}

/// Why a range of versions was refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum VersionError {
    /// The length is not that of a range.
    #[error("a version range must be 4 bytes, found {found}")]
    Length {
        /// Bytes found.
        found: usize,
    },
    /// The range is empty, or contains version 0, which marks frames sent before the negotiation.
    #[error("invalid version range {oldest} to {newest}")]
    Empty {
        /// The oldest version found.
        oldest: u16,
        /// The newest version found.
        newest: u16,
    },
    /// The two sides have no version in common.
    #[error(
        "the peer supports protocol versions {theirs}, but this version of Godwit supports {ours}"
    )]
    NothingInCommon {
        /// The versions of this build.
        ours: VersionRange,
        /// The peer's versions.
        theirs: VersionRange,
    },
}

impl VersionRange {
    /// The versions `oldest..=newest`.
    ///
    /// # Errors
    /// [`VersionError::Empty`].
    pub const fn new(oldest: u16, newest: u16) -> Result<Self, VersionError> {
        if oldest == 0 || oldest > newest {
            return Err(VersionError::Empty { oldest, newest });
        }
        Ok(Self { oldest, newest })
    }

    /// The newest version of the range.
    #[must_use]
    pub const fn newest(self) -> u16 {
        self.newest
    }

    /// Whether the range holds `version`.
    #[must_use]
    pub const fn contains(self, version: u16) -> bool {
        self.oldest <= version && version <= self.newest
    }

    /// Negotiates the version to use with a peer: the highest that both sides speak. Both sides get
    /// the same result.
    ///
    /// # Errors
    /// [`VersionError::NothingInCommon`].
    pub const fn settle(self, theirs: Self) -> Result<u16, VersionError> {
        let newest = if self.newest < theirs.newest {
            self.newest
        } else {
            theirs.newest
        };
        if self.contains(newest) && theirs.contains(newest) {
            Ok(newest)
        } else {
            Err(VersionError::NothingInCommon { ours: self, theirs })
        }
    }

    /// Encodes the range for the wire.
    #[must_use]
    pub const fn to_bytes(self) -> [u8; 4] {
        let [o0, o1] = self.oldest.to_le_bytes();
        let [n0, n1] = self.newest.to_le_bytes();
        [o0, o1, n0, n1]
    }

    /// Decodes the range of a peer.
    ///
    /// # Errors
    /// [`VersionError::Length`] or [`VersionError::Empty`].
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, VersionError> {
        let &[o0, o1, n0, n1] = bytes else {
            return Err(VersionError::Length { found: bytes.len() });
        };
        Self::new(u16::from_le_bytes([o0, o1]), u16::from_le_bytes([n0, n1]))
    }
}

impl fmt::Display for VersionRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.oldest == self.newest {
            write!(f, "{}", self.oldest)
        } else {
            write!(f, "{} to {}", self.oldest, self.newest)
        }
    }
}
