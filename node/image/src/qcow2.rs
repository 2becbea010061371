//! qcow2: what an image says of itself, and whether all of it is there.
//!
//! `imago` reads the data. It takes what lies beyond the end of the file for zeros, so that half a download would become a disk:
//! the tables are walked first. The layout is that of QEMU's `docs/interop/qcow2.rst`.

use std::collections::HashSet;
use std::os::unix::fs::MetadataExt;

use crate::disk_format::Format;
use crate::error::ImageError;
use crate::inspect::data_bytes;
use crate::source::Source;

/// Images that stand on each other, at most.
const MOST_LAYERS: usize = 16;
/// Entries of the first table, at most, as in QEMU: 32 MiB.
const MOST_L1: u64 = (32 << 20) / 8;
/// The longest name of a backing file.
const MOST_NAME: usize = 1023;
/// The part of an entry that is an offset.
const OFFSET: u64 = 0x00ff_ffff_ffff_fe00;
const SECTOR: u64 = 512;

// Incompatible features.
const CORRUPT: u64 = 1 << 1;
const DATA_FILE: u64 = 1 << 2;
const COMPRESSION_TYPE: u64 = 1 << 3;
const EXTENDED_L2: u64 = 1 << 4;

/// Type of the header extension that names the format of the backing file.
const BACKING_FORMAT: u32 = 0xe279_2aca;

/// What the header says.
#[derive(Debug)]
pub(crate) struct Header {
    /// The size of the disk in bytes.
    pub(crate) size: u64,
    pub(crate) backing: Option<Backing>,
    features: u64,
    cluster_bits: u32,
    l1_entries: u64,
    l1_offset: u64,
}

/// The image that holds what this one does not.
#[derive(Debug)]
pub(crate) struct Backing {
    name: String,
    format: Option<String>,
}

/// An image, and those that it stands on.
#[derive(Debug)]
pub(crate) struct Layer<'a> {
    pub(crate) source: Handle<'a>,
    /// `None`: it is a raw disk.
    pub(crate) header: Option<Header>,
}

impl<'a> Layer<'a> {
    /// An image of another format, which stands on none.
    pub(crate) const fn alone(source: &'a Source) -> Self {
        Self {
            source: Handle::Given(source),
            header: None,
        }
    }

    /// How many bytes of the disk are in this image, at most.
    pub(crate) fn data_bytes(&self) -> Result<u64, ImageError> {
        let source = self.source.get();
        match &self.header {
            Some(header) => header.data_bytes(source),
            None => data_bytes(source),
        }
    }
}

/// The image that the caller has open, or one that was found beside it.
#[derive(Debug)]
pub(crate) enum Handle<'a> {
    Given(&'a Source),
    Found(Source),
}

impl Handle<'_> {
    pub(crate) const fn get(&self) -> &Source {
        match self {
            Self::Given(source) => source,
            Self::Found(source) => source,
        }
    }
}

fn damaged(what: impl Into<String>) -> ImageError {
    ImageError::Damaged {
        format: "qcow2",
        what: what.into(),
    }
}

fn be32(bytes: &[u8], at: usize) -> u32 {
    be(bytes, at, 4) as u32
}

fn be64(bytes: &[u8], at: usize) -> u64 {
    be(bytes, at, 8)
}

/// A number of `length` bytes; those that are absent count as zeros.
fn be(bytes: &[u8], at: usize, length: usize) -> u64 {
    let bytes = (at..at + length).map(|at| bytes.get(at).copied().unwrap_or(0));
    bytes.fold(0, |number, byte| number << 8 | u64::from(byte))
}

impl Header {
    /// Reads the header of `source`, which begins as qcow2 does.
    pub(crate) fn read(source: &Source) -> Result<Self, ImageError> {
        let bytes: [u8; 72] = source.bytes_at(0)?;
        let version = be32(&bytes, 4);
        let (features, header_length) = match version {
            2 => (0, 72),
            3 => {
                let more: [u8; 32] = source.bytes_at(72)?;
                (be64(&more, 0), u64::from(be32(&more, 28)))
            }
            version => return Err(damaged(format!("unknown version {version}"))),
        };
        let unsupported = |what| ImageError::Unsupported {
            format: "qcow2",
            what,
            command: source.command(),
        };
        if features & DATA_FILE != 0 {
            return Err(unsupported("uses an external data file"));
        }
        if be32(&bytes, 32) != 0 {
            return Err(unsupported("is encrypted"));
        }
        if features & CORRUPT != 0 {
            return Err(damaged("the corrupt flag is set in its header"));
        }
        let cluster_bits = be32(&bytes, 20);
        if !(9..=21).contains(&cluster_bits) {
            return Err(damaged(format!(
                "invalid cluster size of 2^{cluster_bits} bytes"
            )));
        }
        let mut header = Self {
            size: be64(&bytes, 24),
            backing: None,
            features,
            cluster_bits,
            l1_entries: u64::from(be32(&bytes, 36)),
            l1_offset: be64(&bytes, 40),
        };
        let needed = header.size.div_ceil(header.cluster() * header.l2_entries());
        if needed > header.l1_entries || header.l1_entries > MOST_L1 {
            let (has, size) = (header.l1_entries, header.size);
            return Err(damaged(format!(
                "invalid L1 table size: {has} entries for {size} bytes"
            )));
        }
        let (at, length) = (be64(&bytes, 8), be32(&bytes, 16) as usize);
        if at != 0 && length != 0 {
            if length > MOST_NAME {
                return Err(damaged(format!(
                    "backing file name is too long ({length} bytes)"
                )));
            }
            let mut name = vec![0; length];
            source.fill(&mut name, at)?;
            header.backing = Some(Backing {
                name: String::from_utf8_lossy(&name).into_owned(),
                format: backing_format(source, header_length, header.cluster())?,
            });
        }
        Ok(header)
    }

    const fn cluster(&self) -> u64 {
        1 << self.cluster_bits
    }

    const fn entry_bytes(&self) -> u64 {
        match self.features & EXTENDED_L2 {
            0 => 8,
            _ => 16,
        }
    }

    const fn l2_entries(&self) -> u64 {
        self.cluster() / self.entry_bytes()
    }

    /// Whether `imago` reads the image.
    pub(crate) const fn is_plain(&self) -> bool {
        self.features & (COMPRESSION_TYPE | EXTENDED_L2) == 0
    }

    /// Walks the tables. Returns how many bytes of the disk the image holds, in whole clusters.
    ///
    /// # Errors
    /// A part that the tables refer to lies beyond the end of the file.
    pub(crate) fn data_bytes(&self, source: &Source) -> Result<u64, ImageError> {
        let mut l1 = vec![0; self.l1_entries as usize * 8];
        source.fill(&mut l1, self.l1_offset)?;
        let tables: Vec<_> = l1
            .chunks(8)
            .enumerate()
            .map(|(index, entry)| (index as u64, be64(entry, 0) & OFFSET))
            .filter(|(_, offset)| *offset != 0)
            .collect();
        // Unaligned tables can overlap, and would take far longer to walk than the file takes to read.
        if tables
            .iter()
            .any(|(_, offset)| !offset.is_multiple_of(self.cluster()))
        {
            return Err(damaged("an L2 table is not aligned to a cluster"));
        }
        let mut seen = HashSet::new();
        if !tables.iter().all(|(_, offset)| seen.insert(*offset)) {
            // Walking it could take for ever.
            return Err(damaged("two L2 tables have the same offset"));
        }
        let end = tables.iter().map(|(_, offset)| offset + self.cluster());
        let mut end = end.max().unwrap_or(0);
        let (mut table, mut data) = (vec![0; self.cluster() as usize], 0);
        for (index, offset) in tables {
            if offset + self.cluster() > source.length() {
                continue;
            }
            source.fill(&mut table, offset)?;
            let entries = table.chunks(self.entry_bytes() as usize);
            for (entry, cluster) in entries.zip(index * self.l2_entries()..) {
                let left = self.size.saturating_sub(cluster << self.cluster_bits);
                if let Some(part_end) = self.end_of(be64(entry, 0), left) {
                    end = end.max(part_end);
                    data += self.cluster().min(left);
                }
            }
        }
        source.needs(end)?;
        Ok(data)
    }

    /// Where the part of the file ends that an entry refers to, if it refers to one. `left` bytes of the disk begin there.
    const fn end_of(&self, entry: u64, left: u64) -> Option<u64> {
        if left == 0 {
            return None;
        }
        if entry & 1 << 62 != 0 {
            let bits = 62 - (self.cluster_bits - 8);
            let offset = entry & ((1 << bits) - 1);
            let more = (entry & !(3 << 62)) >> bits;
            // The last sector may be there in part.
            return Some(offset / SECTOR * SECTOR + more * SECTOR + 1);
        }
        let is_zero = entry & 1 != 0 && self.features & EXTENDED_L2 == 0;
        let offset = entry & OFFSET;
        if offset == 0 || is_zero {
            return None;
        }
        let length = match left < self.cluster() {
            true => left,
            false => self.cluster(),
        };
        Some(offset + length)
    }
}

/// The format that the header's extensions give the backing file.
fn backing_format(
    source: &Source,
    mut at: u64,
    cluster: u64,
) -> Result<Option<String>, ImageError> {
    while at + 8 <= cluster {
        let head: [u8; 8] = source.bytes_at(at)?;
        let (kind, length) = (be32(&head, 0), u64::from(be32(&head, 4)));
        match kind {
            0 => break,
            BACKING_FORMAT if length <= 16 => {
                let mut name = vec![0; length as usize];
                source.fill(&mut name, at + 8)?;
                return Ok(Some(String::from_utf8_lossy(&name).into_owned()));
            }
            _ => at += 8 + length.next_multiple_of(8),
        }
    }
    Ok(None)
}

/// Opens the images that `source` stands on, itself first.
pub(crate) fn layers(source: &Source) -> Result<Vec<Layer<'_>>, ImageError> {
    let header = Header::read(source)?;
    let mut layers = vec![Layer {
        source: Handle::Given(source),
        header: Some(header),
    }];
    let mut seen = HashSet::from([id(source)?]);
    while let Some(layer) = layers.last()
        && let Some(backing) = layer.header.as_ref().and_then(|h| h.backing.as_ref())
    {
        let given = match layer.source {
            Handle::Given(source) => source.backing(),
            Handle::Found(_) => None,
        };
        let source = match given {
            Some(given) => Handle::Given(given),
            None => Handle::Found(layer.source.get().beside(&backing.name)?),
        };
        let found = source.get();
        if layers.len() == MOST_LAYERS || !seen.insert(id(found)?) {
            return Err(damaged("its backing chain is circular or too long"));
        }
        let format = Format::of(found.file()).map_err(ImageError::Read)?;
        let header = match (backing.format.as_deref(), format.map(|format| format.name)) {
            (Some("raw"), _) | (None, None) => None,
            (None | Some("qcow2"), Some("qcow2")) => Some(Header::read(found)?),
            (says, is) => {
                let (says, is) = (says.unwrap_or("unspecified"), is.unwrap_or("raw"));
                return Err(damaged(format!(
                    "backing file format mismatch: declared {says}, found {is}"
                )));
            }
        };
        layers.push(Layer { source, header });
    }
    Ok(layers)
}

fn id(source: &Source) -> Result<(u64, u64), ImageError> {
    let found = source.file().metadata().map_err(ImageError::Read)?;
    Ok((found.dev(), found.ino()))
}
