//! Protects datagrams as ESP does with AES-GCM (RFC 4303 and RFC 4106): a header that names the key and counts the
//! datagrams, and a window against replays.
//!
//! ```text
//! tunnel (u64) | epoch (u64) | sequence (u32) | ciphertext | tag (16 bytes)
//! ```
//!
//! Each direction, lane and epoch has its own key, derived from the tunnel's secret with HKDF (RFC 5869). A sender always
//! begins with a new epoch, so a process that takes over a secret never repeats a nonce.

use ring::aead::{AES_128_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hkdf::{HKDF_SHA256, Prk, Salt};
use serde::{Deserialize, Serialize};

use super::uptime;

pub(super) const HEADER_BYTES: usize = 20;
pub(super) const TAG_BYTES: usize = 16;
/// The confidentiality limit of AES-GCM (RFC 9001, section 6.6).
const DATAGRAMS_PER_KEY: u32 = 1 << 23;
/// The previous epoch, the current one, and that of a successor which runs at the same time.
const OPEN_EPOCHS: usize = 3;
/// The replay window, in blocks of 64 datagrams (RFC 6479).
const WINDOW_BLOCKS: usize = 32;

/// The unencrypted, authenticated start of a datagram.
#[derive(Clone, Copy, Debug)]
pub(super) struct Header {
    pub(super) tunnel: u64,
    pub(super) epoch: u64,
    pub(super) sequence: u32,
}

impl Header {
    pub(super) fn parse(datagram: &[u8]) -> Option<Self> {
        let (tunnel, rest) = datagram.split_first_chunk()?;
        let (epoch, rest) = rest.split_first_chunk()?;
        Some(Self {
            tunnel: u64::from_be_bytes(*tunnel),
            epoch: u64::from_be_bytes(*epoch),
            sequence: u32::from_be_bytes(*rest.first_chunk()?),
        })
    }
}

/// The public name of the tunnel with this secret.
pub(super) fn tunnel_id(secret: &[u8; 32]) -> u64 {
    let [a, b, c, d, e, f, g, h, ..] = expand(&extract(secret), &[b"id"]);
    u64::from_be_bytes([a, b, c, d, e, f, g, h])
}

fn extract(secret: &[u8; 32]) -> Prk {
    Salt::new(HKDF_SHA256, b"godwit-forwarder/1").extract(secret)
}

fn expand(secret: &Prk, info: &[&[u8]]) -> [u8; 32] {
    let mut bytes = [0; 32];
    let output = secret.expand(info, HKDF_SHA256);
    let filled = output.and_then(|output| output.fill(&mut bytes));
    filled.expect("SHA-256 has 32 bytes");
    bytes
}

/// The source of the keys of one direction of one lane.
pub(super) struct Direction {
    secret: Prk,
    label: [u8; 2],
}

impl Direction {
    pub(super) fn new(secret: &[u8; 32], is_from_initiator: bool, lane: usize) -> Self {
        Self {
            secret: extract(secret),
            label: [is_from_initiator.into(), lane as u8],
        }
    }

    fn key(&self, epoch: u64) -> Key {
        let bytes = expand(&self.secret, &[b"key", &self.label, &epoch.to_be_bytes()]);
        let key = UnboundKey::new(&AES_128_GCM, &bytes[..16]).expect("the key has 128 bits");
        let mut salt = [0; NONCE_LEN];
        salt[..8].copy_from_slice(&bytes[16..24]);
        Key {
            aead: LessSafeKey::new(key),
            salt,
        }
    }
}

struct Key {
    aead: LessSafeKey,
    salt: [u8; NONCE_LEN],
}

impl Key {
    fn nonce(&self, sequence: u32) -> Nonce {
        let mut nonce = self.salt;
        nonce[8..].copy_from_slice(&sequence.to_be_bytes());
        Nonce::assume_unique_for_key(nonce)
    }

    fn open<'a>(&self, sequence: u32, datagram: &'a mut [u8]) -> Option<&'a mut [u8]> {
        let (header, body) = datagram.split_at_mut_checked(HEADER_BYTES)?;
        self.aead
            .open_in_place(self.nonce(sequence), Aad::from(&*header), body)
            .ok()
    }
}

/// The sending end of a direction.
pub(super) struct Sealer {
    direction: Direction,
    key: Key,
    next: Header,
}

impl Sealer {
    pub(super) fn new(tunnel: u64, direction: Direction) -> Self {
        let epoch = new_epoch();
        Self {
            key: direction.key(epoch),
            direction,
            next: Header {
                tunnel,
                epoch,
                sequence: 0,
            },
        }
    }

    pub(super) fn begin_epoch(&mut self) {
        self.next.epoch = new_epoch().max(self.next.epoch + 1);
        self.next.sequence = 0;
        self.key = self.direction.key(self.next.epoch);
    }

    /// Ensures that the next `count` datagrams have the same epoch.
    pub(super) fn reserve(&mut self, count: u32) {
        if self.next.sequence + count > DATAGRAMS_PER_KEY {
            self.begin_epoch();
        }
    }

    /// Encrypts a datagram that has room for the header and the tag around its content.
    pub(super) fn seal(&mut self, datagram: &mut [u8]) {
        self.reserve(1);
        let (header, body) = datagram.split_at_mut(HEADER_BYTES);
        let (content, tag) = body.split_at_mut(body.len() - TAG_BYTES);
        header[..8].copy_from_slice(&self.next.tunnel.to_be_bytes());
        header[8..16].copy_from_slice(&self.next.epoch.to_be_bytes());
        header[16..].copy_from_slice(&self.next.sequence.to_be_bytes());
        let nonce = self.key.nonce(self.next.sequence);
        self.next.sequence += 1;
        let sealed = self
            .key
            .aead
            .seal_in_place_separate_tag(nonce, Aad::from(&*header), content);
        tag.copy_from_slice(sealed.expect("a datagram is far below 64 GiB").as_ref());
    }
}

/// Secrets are never stored, so the monotonic clock orders the epochs of all processes that have one. The random bits
/// separate two processes that begin an epoch in the same millisecond of a handover.
fn new_epoch() -> u64 {
    let random = godwit_system::random::bytes().expect("the kernel has random bytes after boot");
    (uptime().as_millis() as u64) << 24 | u64::from(u32::from_ne_bytes(random) >> 8)
}

/// The datagrams of an epoch that have been accepted.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Window {
    epoch: u64,
    latest_block: usize,
    blocks: [u64; WINDOW_BLOCKS],
}

impl Window {
    /// Records an authentic datagram, and returns whether it is new.
    fn insert(&mut self, sequence: u32) -> bool {
        let (block, bit) = (sequence as usize / 64, 1 << (sequence % 64));
        if block + WINDOW_BLOCKS <= self.latest_block {
            return false;
        }
        if block > self.latest_block {
            for reused in (self.latest_block + 1..=block).take(WINDOW_BLOCKS) {
                self.blocks[reused % WINDOW_BLOCKS] = 0;
            }
            self.latest_block = block;
        }
        let block = &mut self.blocks[block % WINDOW_BLOCKS];
        let is_new = *block & bit == 0;
        *block |= bit;
        is_new
    }
}

/// The receiving end of a direction.
pub(super) struct Opener {
    direction: Direction,
    /// The newest first.
    epochs: Vec<(Window, Key)>,
}

impl Opener {
    pub(super) fn new(direction: Direction, windows: &[Window]) -> Self {
        let epochs = windows
            .iter()
            .map(|window| (window.clone(), direction.key(window.epoch)));
        Self {
            epochs: epochs.collect(),
            direction,
        }
    }

    pub(super) fn windows(&self) -> Vec<Window> {
        self.epochs
            .iter()
            .map(|(window, _)| window.clone())
            .collect()
    }

    /// The content of a datagram, if it is authentic and new.
    pub(super) fn open<'a>(
        &mut self,
        header: Header,
        datagram: &'a mut [u8],
    ) -> Option<&'a mut [u8]> {
        let Header {
            epoch, sequence, ..
        } = header;
        let rank = self
            .epochs
            .partition_point(|(window, _)| window.epoch > epoch);
        let content = match self.epochs.get(rank) {
            Some((window, key)) if window.epoch == epoch => key.open(sequence, datagram)?,
            // Its window may have been forgotten.
            _ if rank >= OPEN_EPOCHS => return None,
            _ => {
                let key = self.direction.key(epoch);
                let content = key.open(sequence, datagram)?;
                self.epochs.insert(
                    rank,
                    (
                        Window {
                            epoch,
                            ..Window::default()
                        },
                        key,
                    ),
                );
                self.epochs.truncate(OPEN_EPOCHS);
                content
            }
        };
        self.epochs[rank].0.insert(sequence).then_some(content)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn direction() -> Direction {
        Direction::new(&[1; 32], true, 0)
    }

    fn seal(sealer: &mut Sealer) -> Vec<u8> {
        let mut datagram = [&[0; HEADER_BYTES][..], b"content", &[0; TAG_BYTES]].concat();
        sealer.seal(&mut datagram);
        datagram
    }

    fn accepts(opener: &mut Opener, datagram: &[u8]) -> bool {
        let mut copy = datagram.to_vec();
        let content = Header::parse(datagram).and_then(|header| opener.open(header, &mut copy));
        content
            .inspect(|content| assert_eq!(&content[..], b"content"))
            .is_some()
    }

    #[test]
    fn only_unchanged_datagrams_of_the_same_tunnel_direction_and_lane_are_accepted() {
        let datagram = seal(&mut Sealer::new(7, direction()));
        assert!(!datagram.windows(7).any(|part| part == b"content"));
        for (secret, is_from_initiator, lane) in [(2, true, 0), (1, false, 0), (1, true, 1)] {
            let other = Direction::new(&[secret; 32], is_from_initiator, lane);
            assert!(!accepts(&mut Opener::new(other, &[]), &datagram));
        }
        let mut opener = Opener::new(direction(), &[]);
        for at in 0..datagram.len() {
            let mut changed = datagram.clone();
            changed[at] ^= 0x80;
            assert!(!accepts(&mut opener, &changed) && !accepts(&mut opener, &datagram[..at]));
        }
        assert!(accepts(&mut opener, &datagram));
    }

    #[test]
    fn replays_are_rejected_across_epochs_and_handovers() {
        let (mut sealer, mut opener) = (Sealer::new(7, direction()), Opener::new(direction(), &[]));
        let mut sent = Vec::new();
        for _ in 0..2 * OPEN_EPOCHS {
            // The last pair is in two epochs.
            for sequence in [1, 2049, DATAGRAMS_PER_KEY - 1] {
                sealer.next.sequence = sequence;
                let pair = [seal(&mut sealer), seal(&mut sealer)];
                assert!(
                    pair.iter()
                        .rev()
                        .all(|datagram| accepts(&mut opener, datagram))
                );
                sent.extend(pair);
                opener = Opener::new(direction(), &opener.windows());
                assert!(!sent.iter().any(|datagram| accepts(&mut opener, datagram)));
            }
            assert_eq!(sealer.next.sequence, 1);
        }
    }
}
