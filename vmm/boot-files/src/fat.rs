//! FAT12, FAT16 and FAT32 with long names, read only: the EFI system partition. Layouts are those of Microsoft's
//! "FAT: General Overview of On-Disk Format".

use crate::BootFilesError;
use crate::disk::{Region, le16, le32};
use crate::tree::{Attributes, Entry, Journal, Kind, Node, Tree};

const PLACE: &str = "FAT file system";

/// The table is kept in memory. One of this size has a million clusters, usually of 4 KiB.
const LONGEST_TABLE: u64 = 4 << 20;
/// More than the format allows, so that a folder that never ends does.
const LONGEST_FOLDER: usize = 4 << 20;

const ATTRIBUTE_LABEL: u8 = 0x08;
const ATTRIBUTE_FOLDER: u8 = 0x10;
const ATTRIBUTES_LONG_NAME: u8 = 0x0f;
/// Stands for the root folder of FAT12 and FAT16, which has a place of its own.
const FIXED_ROOT: u64 = 0;

pub(crate) struct Fat<'a> {
    region: Region<'a>,
    table: Vec<u8>,
    width: Width,
    clusters: u64,
    cluster_size: u64,
    /// Where cluster 2 begins, the first one.
    data_at: u64,
    root_at: u64,
    root_length: u64,
    root: u64,
    id: u32,
    label: String,
}

#[derive(Clone, Copy, PartialEq)]
enum Width {
    Bits12,
    Bits16,
    Bits32,
}

impl<'a> Fat<'a> {
    /// `None` if the region has another file system.
    pub(crate) fn open(region: Region<'a>) -> Result<Option<Self>, BootFilesError> {
        if region.size() < 512 {
            return Ok(None);
        }
        let boot: [u8; 512] = region.read_array(PLACE, 0)?;
        let sector = u64::from(le16(&boot, 11));
        let per_cluster = u64::from(boot[13]);
        let (reserved, tables) = (u64::from(le16(&boot, 14)), u64::from(boot[16]));
        let is_fat = matches!(boot[0], 0xeb | 0xe9)
            && matches!(sector, 512 | 1024 | 2048 | 4096)
            && per_cluster.is_power_of_two()
            && reserved > 0
            && matches!(tables, 1 | 2)
            && le16(&boot, 510) == 0xaa55;
        if !is_fat {
            return Ok(None);
        }
        let either = |short: usize, long: usize| match le16(&boot, short) {
            0 => u64::from(le32(&boot, long)),
            short => short.into(),
        };
        let (sectors, table) = (either(19, 32), either(22, 36));
        let root_length = u64::from(le16(&boot, 17)) * 32;
        let root_at = (reserved + tables * table) * sector;
        let data_at = root_at + root_length.next_multiple_of(sector);
        let Some(data) = (sectors * sector).checked_sub(data_at) else {
            return Ok(None);
        };
        let cluster_size = per_cluster * sector;
        let clusters = data / cluster_size;
        let (width, used) = match clusters {
            0..4085 => (Width::Bits12, (clusters + 2) * 3 / 2 + 1),
            4085..65525 => (Width::Bits16, (clusters + 2) * 2),
            _ => (Width::Bits32, (clusters + 2) * 4),
        };
        if used > LONGEST_TABLE {
            return Err(BootFilesError::Feature {
                place: PLACE,
                feature: "more than a million clusters",
            });
        }
        let mut bytes = vec![0; used.min(table * sector) as usize];
        region.read(PLACE, reserved * sector, &mut bytes)?;
        let (id, label, root) = match width {
            Width::Bits32 => (67, 71, le32(&boot, 44).into()),
            _ => (39, 43, FIXED_ROOT),
        };
        let label = String::from_utf8_lossy(&boot[label..label + 11]);
        Ok(Some(Self {
            region,
            table: bytes,
            width,
            clusters,
            cluster_size,
            data_at,
            root_at,
            root_length,
            root,
            id: le32(&boot, id),
            label: label.trim_end().to_owned(),
        }))
    }

    /// The cluster behind `cluster`; `None` at the end of a chain.
    fn next(&self, cluster: u64) -> Option<u64> {
        let at = cluster as usize;
        let next = match self.width {
            Width::Bits12 => {
                let pair = le16(&self.table, at * 3 / 2);
                u32::from(if at.is_multiple_of(2) {
                    pair & 0xfff
                } else {
                    pair >> 4
                })
            }
            Width::Bits16 => le16(&self.table, at * 2).into(),
            Width::Bits32 => le32(&self.table, at * 4) & 0x0fff_ffff,
        };
        self.is_cluster(next.into()).then(|| next.into())
    }

    fn is_cluster(&self, cluster: u64) -> bool {
        (2..self.clusters + 2).contains(&cluster)
    }

    /// Fills `buffer` from the chain that begins at `cluster`, and returns how much the chain had.
    fn read_chain(
        &self,
        cluster: u64,
        offset: u64,
        buffer: &mut [u8],
    ) -> Result<usize, BootFilesError> {
        let mut next = Some(cluster).filter(|cluster| self.is_cluster(*cluster));
        for _ in 0..(offset / self.cluster_size).min(self.clusters) {
            next = next.and_then(|cluster| self.next(cluster));
        }
        let mut within = offset % self.cluster_size;
        let mut done = 0;
        while let Some(first) = next.filter(|_| done < buffer.len()) {
            // Clusters that lie behind each other are one read.
            let (mut last, mut length) = (first, (self.cluster_size - within) as usize);
            next = self.next(last);
            while next == Some(last + 1) && done + length < buffer.len() {
                last += 1;
                length += self.cluster_size as usize;
                next = self.next(last);
            }
            let length = length.min(buffer.len() - done);
            let at = self.data_at + (first - 2) * self.cluster_size + within;
            let now = &mut buffer[done..done + length];
            self.region.read(PLACE, at, now)?;
            done += length;
            within = 0;
        }
        Ok(done)
    }

    fn folder(&self, id: u64) -> Result<Vec<u8>, BootFilesError> {
        if id == FIXED_ROOT && self.width != Width::Bits32 {
            let read = |bytes: &mut [u8]| self.region.read(PLACE, self.root_at, bytes);
            return self.region.read_folder(self.root_length, read);
        }
        // Its length stands nowhere: count the chain first.
        let (mut length, mut next) = (0, Some(id).filter(|id| self.is_cluster(*id)));
        while let Some(cluster) = next.filter(|_| length < LONGEST_FOLDER) {
            length += self.cluster_size as usize;
            next = self.next(cluster);
        }
        let read = |bytes: &mut [u8]| self.read_chain(id, 0, bytes).map(drop);
        self.region.read_folder(length as u64, read)
    }
}

/// The 13 characters of a piece of a long name.
fn piece(entry: &[u8]) -> Vec<u16> {
    let places = [1..11, 14..26, 28..32];
    let bytes = places.into_iter().flat_map(|place| &entry[place]);
    let bytes: Vec<u8> = bytes.copied().collect();
    let characters = bytes.as_chunks::<2>().0.iter().map(|pair| le16(pair, 0));
    characters.take_while(|character| *character != 0).collect()
}

fn short_name(entry: &[u8]) -> String {
    // Windows keeps in byte 12 which half of a name was typed in lower case.
    let half = |bytes: &[u8], flag: u8| {
        let text = String::from_utf8_lossy(bytes).trim_end().to_owned();
        match entry[12] & flag {
            0 => text,
            _ => text.to_lowercase(),
        }
    };
    let (name, extension) = (half(&entry[..8], 0x08), half(&entry[8..11], 0x10));
    match extension.is_empty() {
        true => name,
        false => format!("{name}.{extension}"),
    }
}

impl Tree for Fat<'_> {
    fn name(&self) -> &'static str {
        "FAT"
    }

    fn uuid(&self) -> String {
        format!("{:04X}-{:04X}", self.id >> 16, self.id & 0xffff)
    }

    fn label(&self) -> String {
        self.label.clone()
    }

    fn root(&self) -> Result<Node, BootFilesError> {
        Ok(Node {
            id: self.root,
            kind: Kind::Folder,
            size: 0,
        })
    }

    fn entries(&self, folder: Node) -> Result<Vec<Entry>, BootFilesError> {
        let bytes = self.folder(folder.id)?;
        let mut entries = Vec::new();
        let mut long_name: Vec<Vec<u16>> = Vec::new();
        for entry in bytes.as_chunks::<32>().0 {
            match (entry[0], entry[11]) {
                (0, _) => break,
                (0xe5, _) => long_name.clear(),
                // The last piece comes first. No name has more than 20.
                (_, ATTRIBUTES_LONG_NAME) if long_name.len() < 20 => long_name.push(piece(entry)),
                (_, attributes) if attributes & ATTRIBUTE_LABEL != 0 => long_name.clear(),
                (_, attributes) => {
                    let name: Vec<u16> = long_name.drain(..).rev().flatten().collect();
                    let name = match name.is_empty() {
                        true => short_name(entry),
                        false => String::from_utf16_lossy(&name),
                    };
                    let id = u64::from(le16(entry, 20)) << 16 | u64::from(le16(entry, 26));
                    let is_folder = attributes & ATTRIBUTE_FOLDER != 0;
                    let known = Some(Node {
                        id,
                        kind: if is_folder { Kind::Folder } else { Kind::File },
                        size: le32(entry, 28).into(),
                    });
                    let node = id;
                    entries.push(Entry {
                        name: name.into_bytes(),
                        node,
                        known,
                    });
                }
            }
        }
        Ok(entries)
    }

    fn node(&self, entry: &Entry) -> Result<Node, BootFilesError> {
        let missing = BootFilesError::Damaged {
            place: PLACE,
            what: "a directory entry has no matching file",
        };
        entry.known.ok_or(missing)
    }

    fn read(&self, file: Node, offset: u64, buffer: &mut [u8]) -> Result<(), BootFilesError> {
        match self.read_chain(file.id, offset, buffer)? == buffer.len() {
            true => Ok(()),
            false => Err(BootFilesError::Damaged {
                place: PLACE,
                what: "a file is larger than its cluster chain",
            }),
        }
    }

    fn has_lost_data(&self, file: Node) -> Result<bool, BootFilesError> {
        let mut next = Some(file.id).filter(|cluster| self.is_cluster(*cluster));
        let mut rest = file.size;
        // A chain with more clusters than the table has entries is a cycle.
        for _ in 0..self.clusters.min(self.table.len() as u64) {
            let Some(cluster) = next.filter(|_| rest > 0) else {
                break;
            };
            let at = self.data_at + (cluster - 2) * self.cluster_size;
            let length = rest.min(self.cluster_size);
            if self.region.is_lost(at..at + length) {
                return Ok(true);
            }
            (next, rest) = (self.next(cluster), rest - length);
        }
        match rest {
            0 => Ok(false),
            _ => Err(BootFilesError::Damaged {
                place: PLACE,
                what: "a file is larger than its cluster chain",
            }),
        }
    }

    fn attributes(&self, node: Node) -> Result<Attributes, BootFilesError> {
        Ok(Attributes {
            mode: if node.kind == Kind::Folder {
                0o755
            } else {
                0o644
            },
            ..Attributes::default()
        })
    }

    /// There is none, so the guest would read the same.
    fn journal(&self) -> Result<Journal, BootFilesError> {
        Ok(Journal::Clean)
    }

    fn is_same_name(&self, one: &str, other: &str) -> bool {
        one.to_lowercase() == other.to_lowercase()
    }
}
