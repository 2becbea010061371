//! Reads what is left of damaged or unlisted packs, and takes damaged ones out of use.

use std::ops::Range;

use crate::error::if_intact;
use crate::index::IndexFile;
use crate::pack::{Blob, Pack, Packer};
use crate::store::Folder;
use crate::{Error, Id, Repository};

/// The first has the header of most packs, and the last is above restic's limit.
const TAIL_BYTES: [u64; 3] = [16 << 10, 1 << 20, 17 << 20];

impl Repository {
    /// The blobs of a pack; `None` if its header is damaged.
    pub(crate) fn read_header(
        &self,
        pack: Id,
        size_bytes: u64,
    ) -> Result<Option<Vec<Blob>>, Error> {
        for length in TAIL_BYTES {
            let range = size_bytes.saturating_sub(length)..size_bytes.max(1);
            let Some(tail) = if_intact(self.read(&Folder::Data.path(pack), Some(range)))? else {
                break;
            };
            if let Some(blobs) = self.decode_header(&tail, size_bytes) {
                return Ok(Some(blobs));
            }
        }
        Ok(None)
    }

    /// Reads a pack, or the `range` of it that has `blobs`, which are in order. What cannot be read is zero or cut off.
    pub(crate) fn read_blobs(
        &self,
        pack: Id,
        blobs: &[Blob],
        range: Option<Range<u64>>,
    ) -> Result<Vec<u8>, Error> {
        let (path, start) = (
            Folder::Data.path(pack),
            range.as_ref().map_or(0, |range| range.start),
        );
        match self.read(&path, range) {
            // A bad sector affects only the blob that it is in.
            Err(Error::Unreadable(cause)) if matches!(*cause, Error::Io { .. }) => {}
            read => return Ok(if_intact(read)?.unwrap_or_default()),
        }
        let mut part = Vec::new();
        for blob in blobs {
            if let Some(sealed) = if_intact(self.read(&path, Some(blob.offset.into()..blob.end())))?
            {
                part.resize((u64::from(blob.offset) - start) as usize, 0);
                part.extend(sealed);
            }
        }
        Ok(part)
    }

    /// Adds the wanted blobs of `pack` to `packer`, and returns those that are damaged. `is_first` is asked about each intact one.
    pub(crate) fn copy_blobs(
        &self,
        pack: &Pack,
        packer: &Packer,
        is_wanted: impl Fn(&Blob) -> bool,
        is_first: impl Fn(&Blob) -> bool,
    ) -> Result<Vec<Blob>, Error> {
        let bytes = self.read_blobs(pack.id, &pack.blobs, None)?;
        let mut lost = Vec::new();
        for blob in pack.blobs.iter().filter(|blob| is_wanted(blob)) {
            match blob
                .slice(&bytes, 0)
                .filter(|sealed| self.decode(blob, sealed).is_some())
            {
                Some(sealed) if is_first(blob) => packer.add_sealed(*blob, sealed)?,
                Some(_) => {}
                None => lost.push(*blob),
            }
        }
        Ok(lost)
    }

    /// Keeps later backups from relying on `packs`. It deletes nothing, and restores still read them as a last resort.
    pub(crate) fn quarantine(&self, packs: impl IntoIterator<Item = Pack>) -> Result<(), Error> {
        let file = IndexFile {
            packs: Vec::new(),
            quarantined: Vec::from_iter(packs),
        };
        match file.quarantined.is_empty() {
            true => Ok(()),
            false => self.save(Folder::Index, &file).map(drop),
        }
    }
}
