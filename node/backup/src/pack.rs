//! Packs: files of compressed and encrypted blobs, followed by a header that lists them.

use std::collections::HashSet;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::index::IndexFile;
use crate::parallel::locked;
use crate::store::Folder;
use crate::{Error, Id, Repository};

/// restic's default.
const PACK_BYTES: usize = 16 << 20;
/// Keeps an index file below the 8 MiB that restic recommends.
pub(crate) const INDEX_BLOBS: usize = 20_000;
/// A backup that is killed loses the packs since its last index.
const INDEX_INTERVAL: Duration = Duration::from_secs(60);
/// The largest blob that is read. The tree of a 64 TiB disk has about 1 GiB.
const MAX_BLOB_BYTES: u32 = 2 << 30;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Kind {
    Data,
    Tree,
}

/// A blob in a pack.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Blob {
    pub(crate) id: Id,
    #[serde(rename = "type")]
    pub(crate) kind: Kind,
    pub(crate) offset: u32,
    pub(crate) length: u32,
    /// `None` if the blob is not compressed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) uncompressed_length: Option<u32>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Pack {
    pub(crate) id: Id,
    pub(crate) blobs: Vec<Blob>,
}

impl Blob {
    pub(crate) fn end(&self) -> u64 {
        u64::from(self.offset) + u64::from(self.length)
    }

    pub(crate) fn plain_bytes(&self) -> u64 {
        let stored = self
            .length
            .saturating_sub(godwit_backup_crypto::OVERHEAD as u32);
        self.uncompressed_length.unwrap_or(stored).into()
    }

    /// Its encrypted bytes in a part of its pack that begins at `start`.
    pub(crate) fn slice<'a>(&self, part: &'a [u8], start: u64) -> Option<&'a [u8]> {
        part.get((u64::from(self.offset) - start) as usize..(self.end() - start) as usize)
    }
}

impl Repository {
    /// The blobs that the header at the end of `tail` lists; `None` if it is damaged or does not fit a pack of `size_bytes`.
    pub(crate) fn decode_header(&self, tail: &[u8], size_bytes: u64) -> Option<Vec<Blob>> {
        fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
            bytes.split_off(..N)?.try_into().ok()
        }
        let (rest, length) = tail.split_last_chunk()?;
        let length = u32::from_le_bytes(*length);
        let header = self
            .key
            .open(&rest[rest.len().checked_sub(length as usize)?..])?;
        let (mut rest, mut blobs, mut offset) = (&header[..], Vec::new(), 0_u32);
        while let Some([tag]) = take(&mut rest) {
            let length = u32::from_le_bytes(take(&mut rest)?);
            let uncompressed_length = match tag {
                0 | 1 => None,
                2 | 3 => Some(u32::from_le_bytes(take(&mut rest)?)),
                _ => return None,
            };
            let (id, kind) = (
                Id(take(&mut rest)?),
                [Kind::Data, Kind::Tree][usize::from(tag % 2)],
            );
            blobs.push(Blob {
                id,
                kind,
                offset,
                length,
                uncompressed_length,
            });
            offset = offset.checked_add(length)?;
        }
        (u64::from(offset) + u64::from(length) + 4 == size_bytes).then_some(blobs)
    }

    /// The content of a blob; `None` if it is damaged.
    pub(crate) fn decode(&self, blob: &Blob, sealed: &[u8]) -> Option<Vec<u8>> {
        let mut plain = self.key.open(sealed)?;
        if let Some(length) = blob.uncompressed_length {
            plain = zstd::bulk::decompress(&plain, length.min(MAX_BLOB_BYTES) as usize).ok()?;
        }
        (Id::of(&plain) == blob.id).then_some(plain)
    }
}

/// One thread's buffers for compressing and encrypting.
#[derive(Default)]
pub(crate) struct Encoder {
    compressor: Option<zstd::bulk::Compressor<'static>>,
    compressed: Vec<u8>,
    sealed: Vec<u8>,
}

#[derive(Default)]
struct OpenPack {
    bytes: Vec<u8>,
    blobs: Vec<Blob>,
}

/// Collects blobs from any number of threads, and writes packs and then their index (BAK-11).
pub(crate) struct Packer {
    repository: Repository,
    /// restic keeps data and trees in separate packs.
    open: [Mutex<OpenPack>; 2],
    /// The packs that are in no index yet, and the time of the last index.
    unindexed: Mutex<(Vec<Pack>, Instant)>,
    /// Whether new packs stay out of the index, so that they can still be deleted.
    is_tentative: bool,
    stored_bytes: AtomicU64,
    /// The packs whose write has begun. One that has failed may exist too.
    attempted: Mutex<HashSet<Id>>,
}

impl Packer {
    pub(crate) fn new(repository: &Repository) -> Self {
        Self {
            repository: repository.clone(),
            open: Default::default(),
            unindexed: Mutex::new((Vec::new(), Instant::now())),
            is_tentative: false,
            stored_bytes: AtomicU64::new(0),
            attempted: Mutex::default(),
        }
    }

    /// A packer that writes no index. [`Packer::take_unindexed`] returns its packs.
    pub(crate) fn tentative(repository: &Repository) -> Self {
        Self {
            is_tentative: true,
            ..Self::new(repository)
        }
    }

    pub(crate) fn take_unindexed(&self) -> Vec<Pack> {
        std::mem::replace(&mut *locked(&self.unindexed), (Vec::new(), Instant::now())).0
    }

    pub(crate) fn stored_bytes(&self) -> u64 {
        self.stored_bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn has_attempted(&self, pack: &Id) -> bool {
        locked(&self.attempted).contains(pack)
    }

    pub(crate) fn add(
        &self,
        kind: Kind,
        id: Id,
        plain: &[u8],
        encoder: &mut Encoder,
    ) -> Result<(), Error> {
        let Encoder {
            compressor,
            compressed,
            sealed,
        } = encoder;
        if compressor.is_none() {
            *compressor = zstd::bulk::Compressor::new(1).ok();
        }
        compressed.clear();
        compressed.reserve(zstd::zstd_safe::compress_bound(plain.len()));
        let length = compressor
            .as_mut()
            .and_then(|compressor| compressor.compress_to_buffer(plain, compressed).ok());
        let is_compressed = length.is_some_and(|length| length < plain.len());
        sealed.clear();
        self.repository
            .key
            .seal_into(if is_compressed { compressed } else { plain }, sealed);
        let uncompressed_length = is_compressed.then_some(plain.len() as u32);
        self.add_sealed(
            Blob {
                id,
                kind,
                offset: 0,
                length: 0,
                uncompressed_length,
            },
            sealed,
        )
    }

    /// Adds a blob that is encrypted already, at a new offset.
    pub(crate) fn add_sealed(&self, blob: Blob, sealed: &[u8]) -> Result<(), Error> {
        let mut open = locked(&self.open[blob.kind as usize]);
        let offset = open.bytes.len() as u32;
        if open.blobs.is_empty() && blob.kind == Kind::Data {
            open.bytes.reserve(PACK_BYTES + sealed.len() + (64 << 10));
        }
        open.blobs.push(Blob {
            offset,
            length: sealed.len() as u32,
            ..blob
        });
        open.bytes.extend_from_slice(sealed);
        if open.bytes.len() < PACK_BYTES && open.blobs.len() < INDEX_BLOBS {
            return Ok(());
        }
        let full = std::mem::take(&mut *open);
        drop(open);
        self.write_pack(full)
    }

    /// Makes every blob durable, and lists it in an index.
    pub(crate) fn flush(&self) -> Result<(), Error> {
        self.write_open(Kind::Data)?;
        self.write_open(Kind::Tree)?;
        self.write_index()
    }

    /// Makes the blobs of one kind durable.
    pub(crate) fn write_open(&self, kind: Kind) -> Result<(), Error> {
        let pack = std::mem::take(&mut *locked(&self.open[kind as usize]));
        match pack.blobs.is_empty() {
            true => Ok(()),
            false => self.write_pack(pack),
        }
    }

    /// Lists the packs that were written in an index.
    pub(crate) fn write_index(&self) -> Result<(), Error> {
        if self.is_tentative {
            return Ok(());
        }
        let packs = self.take_unindexed();
        match packs.is_empty() {
            true => Ok(()),
            false => self
                .repository
                .save(
                    Folder::Index,
                    &IndexFile {
                        packs,
                        quarantined: Vec::new(),
                    },
                )
                .map(drop),
        }
    }

    /// Lists an existing pack in the next index.
    pub(crate) fn list(&self, pack: Pack) -> Result<(), Error> {
        let mut unindexed = locked(&self.unindexed);
        unindexed.0.push(pack);
        if self.is_tentative {
            return Ok(());
        }
        let blobs: usize = unindexed.0.iter().map(|pack| pack.blobs.len()).sum();
        let is_due = blobs >= INDEX_BLOBS || unindexed.1.elapsed() >= INDEX_INTERVAL;
        drop(unindexed);
        if is_due { self.write_index() } else { Ok(()) }
    }

    fn write_pack(&self, OpenPack { mut bytes, blobs }: OpenPack) -> Result<(), Error> {
        let mut header = Vec::new();
        for blob in &blobs {
            header.push(blob.kind as u8 + 2 * u8::from(blob.uncompressed_length.is_some()));
            header.extend(blob.length.to_le_bytes());
            header.extend(
                blob.uncompressed_length
                    .into_iter()
                    .flat_map(u32::to_le_bytes),
            );
            header.extend(blob.id.0);
        }
        let header = self.repository.key.seal(&header);
        bytes.extend_from_slice(&header);
        bytes.extend((header.len() as u32).to_le_bytes());
        let id = Id::of(&bytes);
        locked(&self.attempted).insert(id);
        self.repository.store.put(&Folder::Data.path(id), &bytes)?;
        self.stored_bytes
            .fetch_add(bytes.len() as u64, Ordering::Relaxed);
        drop(bytes);
        self.list(Pack { id, blobs })
    }
}
