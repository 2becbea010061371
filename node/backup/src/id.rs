//! The names of files and chunks in a repository.

use std::cmp::Ordering;
use std::fmt;
use std::str::FromStr;

use data_encoding::HEXLOWER;
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

/// The SHA-256 of a file or a chunk.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Id(pub(crate) [u8; 32]);

impl Id {
    pub(crate) fn of(bytes: &[u8]) -> Self {
        let mut id = Self::default();
        id.0.copy_from_slice(digest(&SHA256, bytes).as_ref());
        id
    }

    /// The first eight digits, as restic shows them.
    #[must_use]
    pub fn short(&self) -> String {
        HEXLOWER.encode(&self.0[..4])
    }

    /// The first half, which halves the memory of a set of IDs and still has no second preimage within reach.
    pub(crate) fn prefix(&self) -> u128 {
        self.halves()[0]
    }

    fn halves(&self) -> [u128; 2] {
        let (halves, _) = self.0.as_chunks();
        [0, 1].map(|index| u128::from_be_bytes(halves[index]))
    }
}

/// The order of the bytes, without a call to `memcmp`: loading an index sorts all its IDs.
impl Ord for Id {
    fn cmp(&self, other: &Self) -> Ordering {
        self.halves().cmp(&other.halves())
    }
}

impl PartialOrd for Id {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&HEXLOWER.encode(&self.0))
    }
}

impl fmt::Debug for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.short())
    }
}

impl FromStr for Id {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut id = Self::default();
        match text.len() == 64 && HEXLOWER.decode_mut(text.as_bytes(), &mut id.0).is_ok() {
            true => Ok(id),
            false => Err("expected 64 hexadecimal digits"),
        }
    }
}

impl Serialize for Id {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Id {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Hex;

        impl de::Visitor<'_> for Hex {
            type Value = Id;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a string")
            }

            fn visit_str<E: de::Error>(self, text: &str) -> Result<Id, E> {
                text.parse().map_err(E::custom)
            }
        }

        // A tree has one for each chunk, so they are not copied.
        deserializer.deserialize_str(Hex)
    }
}
