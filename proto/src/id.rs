//! Typed ids and numbers. Nothing here generates random numbers: the creator of an id passes in its
//! bytes.

use std::cmp::Ordering;
use std::fmt;
use std::str::FromStr;

use rkyv::{Archive, Deserialize, Serialize};

/// Size of a guest page frame.
pub const PAGE_BYTES: u64 = 4096;

/// Why a text is not a 128-bit id.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid ID {text:?}: expected 32 hexadecimal digits grouped 8-4-4-4-12")]
pub struct ParseIdError {
    /// The text, cut to 64 characters.
    pub text: String,
}

/// The positions of the dashes in the 8-4-4-4-12 form, in characters.
const DASHES: [usize; 4] = [8, 13, 18, 23];

fn parse_uuid(text: &str) -> Result<[u8; 16], ParseIdError> {
    let refuse = || ParseIdError {
        text: text.chars().take(64).collect(),
    };
    if text.len() != 36 {
        return Err(refuse());
    }
    let mut bytes = [0; 16];
    let mut nibbles = 0;
    for (position, character) in text.bytes().enumerate() {
        if DASHES.contains(&position) {
            if character != b'-' {
                return Err(refuse());
            }
            continue;
        }
        let digit = char::from(character).to_digit(16).ok_or_else(refuse)?;
        let digit = u8::try_from(digit).expect("a hexadecimal digit is below 16");
        bytes[nibbles / 2] |= if nibbles % 2 == 0 { digit << 4 } else { digit };
        nibbles += 1;
    }
    Ok(bytes)
}

fn format_uuid(bytes: &[u8; 16], f: &mut fmt::Formatter<'_>) -> fmt::Result {
    let bits = u128::from_be_bytes(*bytes);
    write!(
        f,
        "{:08x}-{:04x}-{:04x}-{:04x}-{:012x}",
        (bits >> 96) as u32,
        (bits >> 80) as u16,
        (bits >> 64) as u16,
        (bits >> 48) as u16,
        bits as u64 & 0xffff_ffff_ffff
    )
}

macro_rules! uuid_id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        ///
        /// 128 bits, shown and parsed as 8-4-4-4-12 hexadecimal digits; ordered bytewise.
        #[derive(Archive, Serialize, Deserialize)]
        #[derive(Clone, Copy, PartialEq, Eq, Hash)]
        pub struct $name([u8; 16]);

        // The derived order is the same, but calls `memcmp` at each step of a search in the cluster's tables.
        impl Ord for $name {
            #[inline]
            fn cmp(&self, other: &Self) -> Ordering {
                u128::from_be_bytes(self.0).cmp(&u128::from_be_bytes(other.0))
            }
        }

        impl PartialOrd for $name {
            #[inline]
            fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
                Some(self.cmp(other))
            }
        }

        impl $name {
            /// The id with these bytes, in the order in which they are displayed.
            #[must_use]
            pub const fn from_bytes(bytes: [u8; 16]) -> Self {
                Self(bytes)
            }

            /// The bytes of the id, in the order in which they are displayed.
            #[must_use]
            pub const fn as_bytes(&self) -> &[u8; 16] {
                &self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                format_uuid(&self.0, f)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!(stringify!($name), "({})"), self)
            }
        }

        impl FromStr for $name {
            type Err = ParseIdError;

            fn from_str(text: &str) -> Result<Self, ParseIdError> {
                parse_uuid(text).map(Self)
            }
        }

        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_str(self)
            }
        }

        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                let text = String::deserialize(deserializer)?;
                text.parse().map_err(serde::de::Error::custom)
            }
        }
    };
}

uuid_id! {
    /// A guest, from its creation to its deletion, whatever node it runs on.
    GuestId
}
uuid_id! {
    /// Changes whenever a VM returns to an earlier state, or is copied.
    VmGenerationId
}
uuid_id! {
    /// A cluster, as long as it exists.
    ClusterId
}
uuid_id! {
    /// A node of the cluster.
    NodeId
}
uuid_id! {
    /// An attempt to migrate a guest.
    MigrationId
}
uuid_id! {
    /// A storage pool for volumes: a directory of one node, or one that several nodes share.
    PoolId
}
uuid_id! {
    /// A disk of a guest.
    VolumeId
}
uuid_id! {
    /// A disk image from which volumes are made.
    ImageId
}
uuid_id! {
    /// A network to which guests are attached.
    NetworkId
}
uuid_id! {
    /// A placement rule for guests.
    RuleId
}
uuid_id! {
    /// A long-running operation of the cluster: a drain.
    OperationId
}
uuid_id! {
    /// A rebalance.
    RebalanceId
}
uuid_id! {
    /// A job.
    JobId
}
uuid_id! {
    /// A snapshot of a VM in a cluster.
    SnapshotId
}
uuid_id! {
    /// A backup target.
    TargetId
}
uuid_id! {
    /// A backup schedule.
    ScheduleId
}
uuid_id! {
    /// A client of the API.
    IdentityId
}
uuid_id! {
    /// A project.
    ProjectId
}
uuid_id! {
    /// A security group.
    SecurityGroupId
}
uuid_id! {
    /// A retained copy of a volume.
    RetainedCopyId
}
uuid_id! {
    /// A receiver of notifications.
    ReceiverId
}
uuid_id! {
    /// An idempotency key: a request that is sent twice with the same key is carried out once.
    RequestId
}

impl NodeId {
    /// How the ID of a worker ends. A random ID ends so once in 2^48 times.
    const WORKER_SUFFIX: &[u8] = b"worker";

    /// Whether the node is a worker (`docs/spec/workers.md`). The ID is in the node's certificate, so a peer knows this
    /// without a current state.
    #[must_use]
    pub fn is_worker(self) -> bool {
        self.0.ends_with(Self::WORKER_SUFFIX)
    }

    /// The ID of a worker that begins like this one.
    #[must_use]
    pub fn for_worker(mut self) -> Self {
        let start = self.0.len() - Self::WORKER_SUFFIX.len();
        self.0[start..].copy_from_slice(Self::WORKER_SUFFIX);
        self
    }
}

macro_rules! growing_number {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Archive, Serialize, Deserialize, serde::Serialize, serde::Deserialize)]
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[serde(transparent)]
        pub struct $name(u64);

        impl $name {
            /// The number as read from a record.
            #[must_use]
            pub const fn new(number: u64) -> Self {
                Self(number)
            }

            /// The number as written to a record.
            #[must_use]
            pub const fn get(self) -> u64 {
                self.0
            }

            /// The next number.
            ///
            /// # Panics
            /// When 2^64 - 1 is exceeded; at a million a second that takes 580,000 years. A number
            /// from a peer is only compared, never advanced.
            #[must_use]
            pub const fn next(self) -> Self {
                Self(self.0.checked_add(1).expect("2^64 steps were taken"))
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

growing_number! {
    /// The epoch of a guest's ownership: each change of owner takes the next one, so the owner with
    /// the highest epoch is the valid one.
    Epoch
}
growing_number! {
    /// The revision of the cluster's state: each change of any object takes the next one.
    Revision
}
growing_number! {
    /// The incarnation of a node's lease. A lapsed lease is never renewed; the node is granted one
    /// with the next incarnation.
    Incarnation
}
growing_number! {
    /// A baseline: a set of CPU features that guests can rely on.
    BaselineId
}
growing_number! {
    /// The revision of a desired state; a node refuses one that is not newer than its own.
    Generation
}

/// A time of day: milliseconds since 1970-01-01 UTC. Used only for display and ordering; no lease
/// depends on it.
#[derive(
    Archive,
    Serialize,
    Deserialize,
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    serde::Serialize,
    serde::Deserialize,
)]
pub struct Timestamp(u64);

impl Timestamp {
    /// The time `millis` milliseconds after 1970-01-01 UTC.
    #[must_use]
    pub const fn from_millis(millis: u64) -> Self {
        Self(millis)
    }

    /// Milliseconds since 1970-01-01 UTC.
    #[must_use]
    pub const fn as_millis(self) -> u64 {
        self.0
    }
}
