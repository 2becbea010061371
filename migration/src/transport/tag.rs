//! Connection ids by which a target knows a connection for bulk from its first packet on (MIG-97). Pure, except for the random
//! numbers of new ids.
//!
//! | id | chosen by | bytes |
//! |---|---|---|
//! | of the first packet | the source | 4 of a random tag, 12 of an HMAC-SHA-256 of the tag under the token's secret |
//! | of all others | the target's loop | 4 of the same tag, 4 random ones |
//!
//! To QUIC and to a target without loops these are ids like any other. The HMAC admits nothing: it only keeps those who lack
//! the token from starting threads.

use std::time::Duration;

use quinn::{ConnectionId, ConnectionIdGenerator};
use quinn_proto::RandomConnectionIdGenerator;
use ring::hmac;

use super::token::Secret;

const TAG_BYTES: usize = 4;
const PROOF_BYTES: usize = 12;
/// As long as quinn's own ids.
const ID_BYTES: usize = 8;
/// Sets these proofs apart from those of an ask.
const LABEL: &[u8] = b"godwit-migrate-loop-1";

/// The bit of a packet's first byte that says that its header is long, and where such a header has the length of the id
/// (RFC 8999, section 5).
const LONG_HEADER: u8 = 0x80;
const LENGTH_AT: usize = 5;

/// The start of all ids of one connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Tag([u8; TAG_BYTES]);

impl Tag {
    /// The tag that `datagram` has if it belongs to a loop.
    pub(super) fn of(datagram: &[u8]) -> Option<Self> {
        let id = match datagram.split_first()? {
            (first, rest) if first & LONG_HEADER == 0 => rest,
            _ => id_of_long(datagram)?,
        };
        id.first_chunk().copied().map(Self)
    }

    fn random() -> Self {
        let mut bytes = [0; TAG_BYTES];
        bytes.copy_from_slice(&RandomConnectionIdGenerator::new(TAG_BYTES).generate_cid());
        Self(bytes)
    }
}

impl ConnectionIdGenerator for Tag {
    fn generate_cid(&mut self) -> ConnectionId {
        ConnectionId::new(&[self.0, Self::random().0].concat())
    }

    fn cid_len(&self) -> usize {
        ID_BYTES
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}

/// Makes and checks the ids of first packets.
#[derive(Clone, Debug)]
pub(super) struct TagKey(hmac::Key);

impl TagKey {
    pub(super) fn new(secret: &Secret) -> Self {
        Self(hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes()))
    }

    /// The id for the first packet of a new connection.
    pub(super) fn first_id(&self) -> ConnectionId {
        self.id_of(Tag::random())
    }

    /// Whether `datagram` has such an id.
    pub(super) fn made(&self, datagram: &[u8]) -> bool {
        let (Some(id), Some(tag)) = (id_of_long(datagram), Tag::of(datagram)) else {
            return false;
        };
        // All bytes are compared, so that the time does not tell how many were right.
        let right = self.id_of(tag);
        let differences = id.iter().zip(&*right).map(|(found, right)| found ^ right);
        id.len() == right.len() && differences.fold(0, |all, one| all | one) == 0
    }

    fn id_of(&self, tag: Tag) -> ConnectionId {
        let proof = hmac::sign(&self.0, &[LABEL, &tag.0].concat());
        ConnectionId::new(&[&tag.0, &proof.as_ref()[..PROOF_BYTES]].concat())
    }
}

/// The destination's id in a long header.
fn id_of_long(datagram: &[u8]) -> Option<&[u8]> {
    let (length, rest) = datagram.get(LENGTH_AT..)?.split_first()?;
    let id = rest.get(..usize::from(*length));
    id.filter(|_| datagram[0] & LONG_HEADER != 0)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::transport::{Identity, Token};

    fn key() -> TagKey {
        let target = Identity::generate().unwrap().fingerprint();
        TagKey::new(Token::generate(target, &[]).unwrap().secret())
    }

    fn long(id: &[u8]) -> Vec<u8> {
        [&[0xc0, 0, 0, 0, 1, id.len() as u8], id, b"rest"].concat()
    }

    #[test]
    fn only_the_holder_of_the_token_makes_a_first_id() {
        let (ours, theirs) = (key(), key());
        let id = ours.first_id();
        assert!(ours.made(&long(&id)));
        assert!(!theirs.made(&long(&id)));
        assert!(!ours.made(&long(&id[..TAG_BYTES + 1])));
        for at in 0..id.len() {
            let mut altered = id.to_vec();
            altered[at] ^= 1;
            assert!(!ours.made(&long(&altered)), "byte {at}");
        }
    }

    #[test]
    fn all_packets_of_a_connection_have_the_tag_of_its_first() {
        let mut tag = Tag::of(&long(&key().first_id())).unwrap();
        let id = tag.generate_cid();
        assert_eq!(id.len(), tag.cid_len());
        assert_eq!(Tag::of(&long(&id)), Some(tag));
        assert_eq!(Tag::of(&[&[0x40], &*id].concat()), Some(tag));
    }

    #[test]
    fn no_other_bytes_start_a_loop() {
        let key = key();
        proptest!(|(datagram in prop::collection::vec(any::<u8>(), 0..40))| {
            prop_assert!(!key.made(&datagram));
        });
    }
}
