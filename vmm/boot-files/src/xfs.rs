//! XFS, read only. Layouts are those of "XFS Algorithms & Data Structures"; all numbers are big-endian.
//!
//! The log is not replayed, as GRUB does not replay it either. After a guest was cut off, its last changes may be
//! missing here; they are there once its kernel has mounted the file system.

mod log;

use crate::BootFilesError;
use crate::disk::{Region, be16, be32, be64};
use crate::tree::{Attributes, Entry, Journal, Kind, Node, Run, Tree, uuid_text};

const PLACE: &str = "XFS file system";

const INCOMPAT_FILE_TYPE: u32 = 0x1;
const FEATURES2_FILE_TYPE: u32 = 0x200;

/// Formats of what an inode points to.
const LOCAL: u8 = 1;
const EXTENTS: u8 = 2;
const TREE: u8 = 3;

const EXTENT_SIZE: usize = 16;
/// More than the kernel's own limit of a tree's height.
const HIGHEST_TREE: u16 = 12;

pub(crate) struct Xfs<'a> {
    region: Region<'a>,
    block_size: u64,
    /// Blocks of an allocation group, and the bits that number them.
    group_blocks: u64,
    group_bits: u32,
    inode_size: u64,
    /// The bits that number the inodes of a block.
    inode_bits: u32,
    folder_block_size: u64,
    root: u64,
    /// Version 5 of the format: checksums, and longer headers.
    is_new: bool,
    has_file_types: bool,
    uuid: [u8; 16],
    label: String,
}

struct Inode {
    mode: u16,
    owner: (u32, u32),
    modified: i64,
    format: u8,
    /// Its data is on another device.
    is_realtime: bool,
    size: u64,
    extents: u64,
    /// The data itself, its extents, or the root of a tree of them.
    fork: Vec<u8>,
}

fn damaged<T>(what: &'static str) -> Result<T, BootFilesError> {
    Err(BootFilesError::Damaged { place: PLACE, what })
}

fn low(value: u64, bits: u32) -> u64 {
    value & ((1 << bits) - 1)
}

impl<'a> Xfs<'a> {
    /// `None` if the region has another file system.
    pub(crate) fn open(region: Region<'a>) -> Result<Option<Self>, BootFilesError> {
        if region.size() < 512 {
            return Ok(None);
        }
        let sb: [u8; 256] = region.read_array(PLACE, 0)?;
        if !sb.starts_with(b"XFSB") {
            return Ok(None);
        }
        let block_size = u64::from(be32(&sb, 4));
        let inode_size = u64::from(be16(&sb, 104));
        let (inode_bits, group_bits) = (u32::from(sb[123]), u32::from(sb[124]));
        let is_sound = block_size.is_power_of_two()
            && (512..=65536).contains(&block_size)
            && inode_size.is_power_of_two()
            && (256..=2048).contains(&inode_size)
            && inode_size << inode_bits.min(16) == block_size
            && group_bits <= 31
            && sb[192] <= 7;
        if !is_sound {
            return damaged("invalid sizes in the superblock");
        }
        let is_new = be16(&sb, 100) & 0xf == 5;
        let mut uuid = [0; 16];
        uuid.copy_from_slice(&sb[32..48]);
        let label = String::from_utf8_lossy(&sb[108..120]);
        Ok(Some(Self {
            region,
            block_size,
            group_blocks: be32(&sb, 84).into(),
            group_bits,
            inode_size,
            inode_bits,
            folder_block_size: block_size << sb[192],
            root: be64(&sb, 56),
            is_new,
            has_file_types: match is_new {
                true => be32(&sb, 216) & INCOMPAT_FILE_TYPE != 0,
                false => be32(&sb, 200) & FEATURES2_FILE_TYPE != 0,
            },
            uuid,
            label: label.trim_end_matches('\0').to_owned(),
        }))
    }

    /// Where a block lies, by its number with the group's number in the upper bits.
    fn place(&self, block: u64) -> u64 {
        let group = block >> self.group_bits;
        let blocks = group
            .saturating_mul(self.group_blocks)
            .saturating_add(low(block, self.group_bits));
        blocks.saturating_mul(self.block_size)
    }

    fn inode(&self, number: u64) -> Result<Inode, BootFilesError> {
        let offset = low(number, self.inode_bits) * self.inode_size;
        let at = self.place(number >> self.inode_bits).saturating_add(offset);
        let mut bytes = vec![0; self.inode_size as usize];
        self.region.read(PLACE, at, &mut bytes)?;
        if !bytes.starts_with(b"IN") {
            return damaged("a directory entry refers to an invalid inode");
        }
        let core = if bytes[4] >= 3 { 176 } else { 100 };
        // Extended attributes may take the end, from a place that is counted in eights.
        let end = match usize::from(bytes[82]) * 8 {
            0 => bytes.len(),
            attributes => bytes.len().min(core + attributes),
        };
        // Since Linux 5.19 the number of extents may have 64 bits, in another place.
        let has_wide_counter = bytes[4] >= 3 && be64(&bytes, 120) & 0x10 != 0;
        Ok(Inode {
            mode: be16(&bytes, 2),
            owner: (be32(&bytes, 8), be32(&bytes, 12)),
            // With `bigtime`, it is in nanoseconds since the earliest 32-bit time.
            modified: match bytes[4] >= 3 && be64(&bytes, 120) & 0x8 != 0 {
                true => (be64(&bytes, 40) / 1_000_000_000).cast_signed() + i64::from(i32::MIN),
                false => be32(&bytes, 40).cast_signed().into(),
            },
            is_realtime: be16(&bytes, 90) & 0x1 != 0,
            format: bytes[5],
            size: be64(&bytes, 56),
            extents: match has_wide_counter {
                true => be64(&bytes, 24),
                false => be32(&bytes, 76).into(),
            },
            fork: bytes[core..end].to_vec(),
        })
    }

    /// Where the file's block `at` lies, and how many that follow lie behind it.
    fn run(&self, inode: &Inode, at: u64) -> Result<Run, BootFilesError> {
        match inode.format {
            _ if inode.is_realtime => Err(BootFilesError::Feature {
                place: PLACE,
                feature: "a realtime device",
            }),
            EXTENTS => {
                let count = usize::try_from(inode.extents).unwrap_or(usize::MAX);
                Ok(run_in(&inode.fork, count, at, u64::MAX))
            }
            TREE => self.run_in_tree(inode, at),
            _ => damaged("a file has no extents"),
        }
    }

    fn run_in_tree(&self, inode: &Inode, at: u64) -> Result<Run, BootFilesError> {
        let mut level = be16(&inode.fork, 0);
        let mut count = usize::from(be16(&inode.fork, 2));
        let mut node = inode.fork.get(4..).unwrap_or_default().to_vec();
        if level == 0 || level > HIGHEST_TREE {
            return damaged("invalid extent tree");
        }
        // Where the next branch begins.
        let mut next = u64::MAX;
        loop {
            if level == 0 {
                return Ok(run_in(&node, count, at, next));
            }
            // All keys come first, then as many pointers, with room for as many as fit.
            let room = node.len() / 16;
            let keys = node.as_chunks::<8>().0.iter().take(count.min(room));
            let mut chosen = 0;
            for (index, key) in keys.enumerate() {
                let key = be64(key, 0);
                if key > at {
                    next = next.min(key);
                    break;
                }
                chosen = index;
            }
            let child = be64(&node, room * 8 + chosen * 8);
            let mut block = vec![0; self.block_size as usize];
            self.region.read(PLACE, self.place(child), &mut block)?;
            let header = if self.is_new { 72 } else { 24 };
            if !matches!(&block[..4], b"BMAP" | b"BMA3") || be16(&block, 4) != level - 1 {
                return damaged("invalid extent tree");
            }
            (level, count) = (level - 1, be16(&block, 6).into());
            node = block.split_off(header);
        }
    }

    fn read_inode(
        &self,
        inode: &Inode,
        offset: u64,
        buffer: &mut [u8],
    ) -> Result<(), BootFilesError> {
        let (mut at, mut within) = (offset / self.block_size, offset % self.block_size);
        let mut rest = buffer;
        while !rest.is_empty() {
            let run = self.run(inode, at)?;
            let length = run.blocks.saturating_mul(self.block_size) - within;
            let length = usize::try_from(length).unwrap_or(usize::MAX);
            let (now, later) = rest.split_at_mut(length.min(rest.len()));
            match run.start {
                Some(start) => {
                    let place = self.place(start).saturating_add(within);
                    self.region.read(PLACE, place, now)?;
                }
                None => now.fill(0),
            }
            at = at.saturating_add(run.blocks);
            (within, rest) = (0, later);
        }
        Ok(())
    }

    /// A small folder, in its inode.
    fn short_folder(&self, inode: &Inode) -> Vec<Entry> {
        let fork = &inode.fork;
        let (count, has_wide_numbers) = (fork.first().copied(), fork.get(1) != Some(&0));
        let width = if has_wide_numbers { 8 } else { 4 };
        let mut rest = fork.get(2 + width..).unwrap_or_default();
        let mut entries = Vec::new();
        for _ in 0..count.unwrap_or(0) {
            let Some((head, behind)) = rest.split_at_checked(3) else {
                break;
            };
            let length = usize::from(head[0]);
            let number_at = length + usize::from(self.has_file_types);
            let Some(number) = behind.get(number_at..number_at + width) else {
                break;
            };
            let node = match has_wide_numbers {
                true => be64(number, 0),
                false => be32(number, 0).into(),
            };
            entries.push(Entry::new(&behind[..length], node));
            rest = &behind[number_at + width..];
        }
        entries
    }

    /// A block of a larger folder.
    fn folder_block(&self, block: &[u8], entries: &mut Vec<Entry>) -> Result<(), BootFilesError> {
        let header = if self.is_new { 64 } else { 16 };
        // A folder of one block has its index at the end.
        let index = match block.get(..4) {
            Some(b"XD2B" | b"XDB3") => {
                let count = be32(block, block.len() - 8) as usize;
                count.saturating_mul(8).saturating_add(8)
            }
            Some(b"XD2D" | b"XDD3") => 0,
            Some([0, 0, 0, 0]) => return Ok(()),
            _ if self.region.needs_all_names() => return damaged("invalid directory block"),
            _ => return Ok(()),
        };
        let end = block.len().saturating_sub(index);
        let mut rest = block.get(header..end).unwrap_or_default();
        while rest.len() > 9 {
            let length = match be16(rest, 0) {
                // Nothing is here, for so many bytes.
                0xffff => usize::from(be16(rest, 2)).max(8),
                _ => {
                    let length = usize::from(rest[8]);
                    if let Some(name) = rest.get(9..9 + length) {
                        entries.push(Entry::new(name, be64(rest, 0)));
                    }
                    (9 + length + usize::from(self.has_file_types) + 2).next_multiple_of(8)
                }
            };
            rest = rest.get(length..).unwrap_or_default();
        }
        Ok(())
    }
}

/// Looks for `at` among extents in their order; the list ends where `next` begins.
fn run_in(extents: &[u8], count: usize, at: u64, next: u64) -> Run {
    let mut next = next;
    for extent in extents.as_chunks::<EXTENT_SIZE>().0.iter().take(count) {
        let (high, low_half) = (be64(extent, 0), be64(extent, 8));
        // 1 bit for reserved space, 54 for the place in the file, 52 for the block, 21 for the length.
        let first = low(high >> 9, 54);
        let blocks = low(low_half, 21);
        if first > at {
            next = next.min(first);
            break;
        }
        if at - first < blocks {
            let start = low(high, 9) << 43 | low_half >> 21;
            return Run {
                start: (high >> 63 == 0).then_some(start + (at - first)),
                blocks: blocks - (at - first),
            };
        }
    }
    Run {
        start: None,
        blocks: next.saturating_sub(at).max(1),
    }
}

impl Tree for Xfs<'_> {
    fn name(&self) -> &'static str {
        "XFS"
    }

    fn uuid(&self) -> String {
        uuid_text(&self.uuid)
    }

    fn label(&self) -> String {
        self.label.clone()
    }

    fn root(&self) -> Result<Node, BootFilesError> {
        self.node(&Entry::new(b"", self.root))
    }

    fn entries(&self, folder: Node) -> Result<Vec<Entry>, BootFilesError> {
        let inode = self.inode(folder.id)?;
        if inode.format == LOCAL {
            return Ok(self.short_folder(&inode));
        }
        if inode.size > self.region.max_folder_bytes() {
            return damaged("a directory is too large");
        }
        let read = |bytes: &mut [u8]| self.read_inode(&inode, 0, bytes);
        let bytes = self.region.read_folder(inode.size, read)?;
        let mut entries = Vec::new();
        for block in bytes.chunks_exact(self.folder_block_size as usize) {
            self.folder_block(block, &mut entries)?;
        }
        Ok(entries)
    }

    fn node(&self, entry: &Entry) -> Result<Node, BootFilesError> {
        let inode = self.inode(entry.node)?;
        Ok(Node {
            id: entry.node,
            kind: Kind::from_mode(inode.mode),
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
        log::state(self)
    }

    fn has_lost_data(&self, file: Node) -> Result<bool, BootFilesError> {
        let inode = self.inode(file.id)?;
        let size = match file.kind {
            Kind::Link if inode.format == LOCAL => 0,
            // The target follows a header.
            Kind::Link => file.size.saturating_add(self.block_size),
            _ => file.size,
        };
        let mut offset = 0;
        while offset < size {
            let run = self.run(&inode, offset / self.block_size)?;
            let length = run
                .blocks
                .saturating_mul(self.block_size)
                .min(size - offset);
            if let Some(start) = run.start.map(|block| self.place(block)) {
                let end = start.saturating_add(length);
                if end > self.region.size() {
                    return damaged("a block number is out of range");
                }
                if self.region.is_lost(start..end) {
                    return Ok(true);
                }
            }
            offset += length;
        }
        Ok(false)
    }

    fn hole(&self, file: Node, offset: u64) -> Result<u64, BootFilesError> {
        let inode = self.inode(file.id)?;
        let run = self.run(&inode, offset / self.block_size)?;
        Ok(match run.start {
            Some(_) => 0,
            None => run.blocks.saturating_mul(self.block_size) - offset % self.block_size,
        })
    }

    fn read(&self, file: Node, offset: u64, buffer: &mut [u8]) -> Result<(), BootFilesError> {
        let inode = self.inode(file.id)?;
        if file.kind != Kind::Link {
            return self.read_inode(&inode, offset, buffer);
        }
        if inode.format == LOCAL {
            let target = inode.fork.get(..buffer.len());
            return match target {
                Some(target) => {
                    buffer.copy_from_slice(target);
                    Ok(())
                }
                None => damaged("a symlink is larger than its inode"),
            };
        }
        // A long link lies in a block, behind a header since version 5.
        let header = if self.is_new { 56 } else { 0 };
        if header + buffer.len() as u64 > self.block_size {
            return damaged("a symlink is larger than a block");
        }
        self.read_inode(&inode, header, buffer)
    }
}
