//! ext2, ext3 and ext4, read only. Layouts are those of the kernel's documentation of ext4's data structures.

mod groups;
mod journal;

use std::collections::BTreeMap;

use self::groups::Descriptors;
use crate::BootFilesError;
use crate::disk::{Region, le16, le32};
use crate::tree::{Attributes, Entry, Journal, Kind, Node, Run, Tree, uuid_text};

const PLACE: &str = "ext4 file system";

const SUPERBLOCK: u64 = 1024;
const MAGIC: u16 = 0xef53;
const ROOT: u64 = 2;
const JOURNAL: u64 = 8;

const COMPAT_JOURNAL: u32 = 0x4;
const INCOMPAT_COMPRESSION: u32 = 0x1;
const INCOMPAT_64BIT: u32 = 0x80;

const INODE_ENCRYPTED: u32 = 0x800;
const INODE_EXTENTS: u32 = 0x8_0000;
const INODE_INLINE: u32 = 0x1000_0000;

const EXTENT_MAGIC: u16 = 0xf30a;
/// The kernel's own limit of an extent tree's height.
const HIGHEST_TREE: u16 = 5;

pub(crate) struct Ext<'a> {
    region: Region<'a>,
    block_size: u64,
    blocks: u64,
    inode_size: u64,
    inodes_per_group: u64,
    descriptors: Descriptors,
    has_wide_blocks: bool,
    uuid: [u8; 16],
    label: String,
    /// Blocks whose newest content still lies in the journal, as after a guest that was cut off.
    replayed: BTreeMap<u64, Replayed>,
}

#[derive(Clone, Copy)]
struct Replayed {
    block: u64,
    /// The block began with the journal's magic number, which is zeroed there.
    is_escaped: bool,
}

struct Inode {
    mode: u16,
    owner: (u32, u32),
    modified: i64,
    flags: u32,
    size: u64,
    map: [u8; 60],
}

fn damaged<T>(what: &'static str) -> Result<T, BootFilesError> {
    Err(BootFilesError::Damaged { place: PLACE, what })
}

fn feature<T>(feature: &'static str) -> Result<T, BootFilesError> {
    let place = PLACE;
    Err(BootFilesError::Feature { place, feature })
}

impl<'a> Ext<'a> {
    /// `None` if the region has another file system.
    pub(crate) fn open(region: Region<'a>) -> Result<Option<Self>, BootFilesError> {
        if region.size() < SUPERBLOCK + 1024 {
            return Ok(None);
        }
        let mut sb: [u8; 1024] = region.read_array(PLACE, SUPERBLOCK)?;
        if le16(&sb, 0x38) != MAGIC {
            return Ok(None);
        }
        let mut ext = Self::parse(region, &sb)?;
        if le32(&sb, 0x5c) & COMPAT_JOURNAL != 0 && le32(&sb, 0xe0) == JOURNAL as u32 {
            ext.replayed = journal::replay(&ext)?;
            // After online growth, only the journal may have the new size and layout.
            ext.read_block(
                SUPERBLOCK / ext.block_size,
                SUPERBLOCK % ext.block_size,
                &mut sb,
            )?;
            ext = Self {
                replayed: ext.replayed,
                ..Self::parse(region, &sb)?
            };
        }
        Ok(Some(ext))
    }

    fn parse(region: Region<'a>, sb: &[u8; 1024]) -> Result<Self, BootFilesError> {
        let log_block_size = le32(sb, 0x18);
        if log_block_size > 6 {
            return damaged("invalid block size");
        }
        let block_size = 1024 << log_block_size;
        let incompat = le32(sb, 0x60);
        if incompat & INCOMPAT_COMPRESSION != 0 {
            return feature("compression");
        }
        let has_wide_blocks = incompat & INCOMPAT_64BIT != 0;
        let blocks_high = if has_wide_blocks { le32(sb, 0x150) } else { 0 };
        // Revision 0 has no field for the size of an inode.
        let inode_size = match le32(sb, 0x4c) {
            0 => 128,
            _ => u64::from(le16(sb, 0x58)),
        };
        let inodes_per_group = u64::from(le32(sb, 0x28));
        if inodes_per_group == 0 || !(128..=block_size).contains(&inode_size) {
            return damaged("invalid inode size or count");
        }
        let mut uuid = [0; 16];
        uuid.copy_from_slice(&sb[0x68..0x78]);
        let label = String::from_utf8_lossy(&sb[0x78..0x88]);
        Ok(Self {
            region,
            block_size,
            // An image that was cut off ends before its file system does.
            blocks: (u64::from(blocks_high) << 32 | u64::from(le32(sb, 4)))
                .min(region.size() / block_size),
            inode_size,
            inodes_per_group,
            descriptors: Descriptors::new(sb, block_size, has_wide_blocks)?,
            has_wide_blocks,
            uuid,
            label: label.trim_end_matches('\0').to_owned(),
            replayed: BTreeMap::new(),
        })
    }

    /// Reads within one block, from the journal if that has a newer one.
    fn read_block(&self, block: u64, offset: u64, buffer: &mut [u8]) -> Result<(), BootFilesError> {
        let replayed = self.replayed.get(&block);
        let place = replayed.map_or(block, |replayed| replayed.block);
        if block >= self.blocks || place >= self.blocks {
            return damaged("a block number is out of range");
        }
        let at = place * self.block_size + offset;
        self.region.read(PLACE, at, buffer)?;
        if replayed.is_some_and(|replayed| replayed.is_escaped) && offset < 4 {
            let magic = &journal::MAGIC.to_be_bytes()[offset as usize..];
            let shared = magic.len().min(buffer.len());
            buffer[..shared].copy_from_slice(&magic[..shared]);
        }
        Ok(())
    }

    /// Reads over several blocks that lie behind each other.
    fn read_blocks(
        &self,
        start: u64,
        offset: u64,
        buffer: &mut [u8],
    ) -> Result<(), BootFilesError> {
        let count = (offset + buffer.len() as u64).div_ceil(self.block_size);
        let end = start.saturating_add(count);
        if self.replayed.range(start..end).next().is_none() && end <= self.blocks {
            let at = start * self.block_size + offset;
            return self.region.read(PLACE, at, buffer);
        }
        let (mut offset, mut rest) = (offset, buffer);
        for block in start..end {
            let length = (self.block_size - offset).min(rest.len() as u64);
            let (now, later) = rest.split_at_mut(length as usize);
            self.read_block(block, offset, now)?;
            (offset, rest) = (0, later);
        }
        Ok(())
    }

    fn inode(&self, number: u64) -> Result<Inode, BootFilesError> {
        let Some(index) = number.checked_sub(1) else {
            return damaged("a directory entry refers to inode 0");
        };
        let mut group = [0; 64];
        let group = &mut group[..if self.has_wide_blocks { 64 } else { 32 }];
        let (block, offset) = self.descriptors.locate(index / self.inodes_per_group);
        self.read_block(block, offset, group)?;
        let high = if self.has_wide_blocks {
            le32(group, 0x28)
        } else {
            0
        };
        let table = u64::from(high) << 32 | u64::from(le32(group, 8));
        let offset = index % self.inodes_per_group * self.inode_size;
        let mut inode = [0; 128];
        let block = table.saturating_add(offset / self.block_size);
        self.read_block(block, offset % self.block_size, &mut inode)?;
        let mut map = [0; 60];
        map.copy_from_slice(&inode[0x28..0x64]);
        let mode = le16(&inode, 0);
        // Other kinds than files have something else where the size has its upper half in old file systems.
        let high = if mode >> 12 == 8 {
            le32(&inode, 0x6c)
        } else {
            0
        };
        let id = |low, high| u32::from(le16(&inode, high)) << 16 | u32::from(le16(&inode, low));
        Ok(Inode {
            mode,
            owner: (id(2, 0x78), id(0x18, 0x7a)),
            modified: le32(&inode, 0x10).into(),
            flags: le32(&inode, 0x20),
            size: u64::from(high) << 32 | u64::from(le32(&inode, 4)),
            map,
        })
    }

    /// Where the file's block `at` lies, and how many that follow lie behind it.
    fn run(&self, inode: &Inode, at: u64) -> Result<Run, BootFilesError> {
        match inode.flags & INODE_EXTENTS {
            0 => self.mapped_run(inode, at),
            _ => self.extent_run(inode, at),
        }
    }

    fn extent_run(&self, inode: &Inode, at: u64) -> Result<Run, BootFilesError> {
        let mut node = inode.map.to_vec();
        let mut most_height = HIGHEST_TREE;
        // Where the next extent begins, as far as the way down tells.
        let mut next = u64::MAX;
        loop {
            let (count, height) = (usize::from(le16(&node, 2)), le16(&node, 6));
            if le16(&node, 0) != EXTENT_MAGIC || height > most_height {
                return damaged("invalid extent tree");
            }
            let entries = node.as_chunks::<12>().0.iter().skip(1).take(count);
            let begins = |entry: &[u8]| u64::from(le32(entry, 0));
            let mut found = None;
            for entry in entries {
                if begins(entry) > at {
                    next = next.min(begins(entry));
                    break;
                }
                found = Some(entry);
            }
            let Some(entry) = found else {
                let blocks = next.saturating_sub(at).max(1);
                return Ok(Run {
                    start: None,
                    blocks,
                });
            };
            if height > 0 {
                let child = u64::from(le16(entry, 8)) << 32 | u64::from(le32(entry, 4));
                let mut block = vec![0; self.block_size as usize];
                self.read_block(child, 0, &mut block)?;
                node = block;
                most_height = height - 1;
                continue;
            }
            let length = u64::from(le16(entry, 4));
            // Longer ones are reserved and not written yet: they read as zeros.
            let (length, is_written) = match length > 32768 {
                true => (length - 32768, false),
                false => (length, true),
            };
            let within = at - begins(entry);
            if within >= length {
                let blocks = next.saturating_sub(at).max(1);
                return Ok(Run {
                    start: None,
                    blocks,
                });
            }
            let start = u64::from(le16(entry, 6)) << 32 | u64::from(le32(entry, 8));
            return Ok(Run {
                start: is_written.then_some(start + within),
                blocks: length - within,
            });
        }
    }

    /// The way of ext2 and ext3: twelve blocks, then one, two and three levels of tables.
    fn mapped_run(&self, inode: &Inode, at: u64) -> Result<Run, BootFilesError> {
        let per_block = self.block_size / 4;
        let (mut index, mut span, slot) = match at {
            0..12 => (0, 1, at as usize),
            _ => {
                let (mut rest, mut span, mut slot) = (at - 12, per_block, 12);
                while rest >= span && slot < 14 {
                    rest -= span;
                    span *= per_block;
                    slot += 1;
                }
                if rest >= span {
                    return damaged("a file is larger than its block map");
                }
                (rest, span, slot)
            }
        };
        let mut block = u64::from(le32(&inode.map, slot * 4));
        let mut blocks = 1;
        while span > 1 && block != 0 {
            span /= per_block;
            // Reading ahead in the last table finds consecutive blocks, which saves most lookups in a large file.
            let mut pointers = [[0; 4]; 64];
            let count = if span == 1 {
                (per_block - index).min(64)
            } else {
                1
            };
            let pointers = &mut pointers[..count as usize];
            self.read_block(block, index / span * 4, pointers.as_flattened_mut())?;
            block = u32::from_le_bytes(pointers[0]).into();
            let pointers = pointers.iter().map(|it| u64::from(u32::from_le_bytes(*it)));
            blocks = pointers
                .zip(block..)
                .take_while(|(found, next)| found == next)
                .count() as u64;
            index %= span;
        }
        match block {
            0 => Ok(Run {
                start: None,
                blocks: span - index,
            }),
            start => Ok(Run {
                start: Some(start),
                blocks,
            }),
        }
    }

    fn read_inode(
        &self,
        inode: &Inode,
        offset: u64,
        buffer: &mut [u8],
    ) -> Result<(), BootFilesError> {
        if inode.flags & INODE_INLINE != 0 {
            return feature("inline_data");
        }
        if inode.flags & INODE_ENCRYPTED != 0 {
            return feature("encryption");
        }
        let (mut at, mut within) = (offset / self.block_size, offset % self.block_size);
        let mut rest = buffer;
        while !rest.is_empty() {
            let run = self.run(inode, at)?;
            let length = run.blocks.saturating_mul(self.block_size) - within;
            let length = usize::try_from(length).unwrap_or(usize::MAX);
            let (now, later) = rest.split_at_mut(length.min(rest.len()));
            match run.start {
                Some(start) => self.read_blocks(start, within, now)?,
                None => now.fill(0),
            }
            at += run.blocks;
            (within, rest) = (0, later);
        }
        Ok(())
    }
}

impl Tree for Ext<'_> {
    fn name(&self) -> &'static str {
        "ext4"
    }

    fn uuid(&self) -> String {
        uuid_text(&self.uuid)
    }

    fn label(&self) -> String {
        self.label.clone()
    }

    fn root(&self) -> Result<Node, BootFilesError> {
        self.node(&Entry::new(b"", ROOT))
    }

    fn entries(&self, folder: Node) -> Result<Vec<Entry>, BootFilesError> {
        if folder.size > self.region.max_folder_bytes() {
            return damaged("a directory is too large");
        }
        let inode = self.inode(folder.id)?;
        let read = |bytes: &mut [u8]| self.read_inode(&inode, 0, bytes);
        let bytes = self.region.read_folder(folder.size, read)?;
        let mut entries = Vec::new();
        // An index of names lies in entries that look unused to whoever reads from the beginning to the end.
        for block in bytes.chunks(self.block_size as usize) {
            let mut rest = block;
            while rest.len() >= 8 {
                let (inode, length) = (le32(rest, 0), usize::from(le16(rest, 4)));
                let is_valid = (8 + usize::from(rest[6])..=rest.len()).contains(&length)
                    || rest.len() == 1 << 16;
                if !is_valid && self.region.needs_all_names() {
                    return damaged("invalid directory entry");
                }
                // A block of 64 KiB does not fit into the field.
                let length = if length < 8 { rest.len() } else { length };
                let name = rest.get(8..8 + usize::from(rest[6]));
                if let Some(name) = name.filter(|name| inode != 0 && !name.is_empty()) {
                    entries.push(Entry::new(name, inode.into()));
                }
                rest = rest.get(length..).unwrap_or_default();
            }
        }
        Ok(entries)
    }

    fn node(&self, entry: &Entry) -> Result<Node, BootFilesError> {
        let inode = self.inode(entry.node)?;
        let kind = Kind::from_mode(inode.mode);
        Ok(Node {
            id: entry.node,
            kind,
            size: inode.size,
        })
    }

    fn attributes(&self, node: Node) -> Result<Attributes, BootFilesError> {
        let inode = self.inode(node.id)?;
        Ok(Attributes {
            mode: inode.mode & 0o7777,
            owner: inode.owner,
            modified: Some(inode.modified),
        })
    }

    fn journal(&self) -> Result<Journal, BootFilesError> {
        journal::state(self)
    }

    fn has_lost_data(&self, file: Node) -> Result<bool, BootFilesError> {
        let inode = self.inode(file.id)?;
        if file.kind == Kind::Link && file.size < inode.map.len() as u64 {
            return Ok(false);
        }
        if inode.flags & INODE_INLINE != 0 {
            return feature("inline_data");
        }
        let mut offset = 0;
        while offset < file.size {
            let run = self.run(&inode, offset / self.block_size)?;
            let length = run
                .blocks
                .saturating_mul(self.block_size)
                .min(file.size - offset);
            if let Some(start) = run.start {
                let end = start + length.div_ceil(self.block_size);
                if end > self.blocks {
                    return damaged("a block number is out of range");
                }
                let is_lost = |block: u64, length| {
                    let at = block.saturating_mul(self.block_size);
                    self.region.is_lost(at..at.saturating_add(length))
                };
                // With `data=journal`, a recovery overwrites blocks with their copies in the journal.
                let mut copies = self.replayed.range(start..end);
                if is_lost(start, length)
                    || copies.any(|(_, it)| is_lost(it.block, self.block_size))
                {
                    return Ok(true);
                }
            }
            offset += length;
        }
        Ok(false)
    }

    fn hole(&self, file: Node, offset: u64) -> Result<u64, BootFilesError> {
        let inode = self.inode(file.id)?;
        if inode.flags & INODE_INLINE != 0 {
            return Ok(0);
        }
        let run = self.run(&inode, offset / self.block_size)?;
        Ok(match run.start {
            Some(_) => 0,
            None => run.blocks.saturating_mul(self.block_size) - offset % self.block_size,
        })
    }

    fn read(&self, file: Node, offset: u64, buffer: &mut [u8]) -> Result<(), BootFilesError> {
        let inode = self.inode(file.id)?;
        // A short link lies where a file has its map.
        if file.kind == Kind::Link && buffer.len() < inode.map.len() {
            buffer.copy_from_slice(&inode.map[..buffer.len()]);
            return Ok(());
        }
        self.read_inode(&inode, offset, buffer)
    }
}
