//! Mutated file systems. The samples are built without external tools, so a seed gives the same inputs on every machine.

use std::io;

use godwit_boot_files::{Limits, ReadAt, find};

use crate::image::{fat, fat_with_width, gpt, kernel};
use crate::mutation;

const MENU: &[u8] = b"menuentry L { linux /vmlinuz quiet }";
const LIMITS: Limits = Limits {
    files_bytes: 64 << 10,
};

/// A disk that fails the test on a read past its end.
struct Strict<'a>(&'a [u8]);

impl ReadAt for Strict<'_> {
    fn size(&self) -> u64 {
        self.0.len() as u64
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        buffer.copy_from_slice(&self.0[offset as usize..][..buffer.len()]);
        Ok(())
    }
}

fn boots_within_limits(disk: &[u8]) -> bool {
    let Ok(files) = find(&Strict(disk), &LIMITS) else {
        return false;
    };
    let loaded = files.kernel.len() + files.initrd.as_ref().map_or(0, Vec::len);
    assert!(loaded as u64 <= LIMITS.files_bytes, "{files:?}");
    for text in [&files.cmdline, &files.entry, &files.kernel_path] {
        assert!(!text.contains(char::is_control), "{files:?}");
    }
    true
}

/// An XFS file system with short-form and block directories, a symlink, an extent list and an extent tree. Blocks and inodes
/// have 512 bytes, so an inode's number is that of its block.
pub(crate) fn xfs(version: u8) -> Vec<u8> {
    let (inode_version, core, directory_header, tree_header) = match version {
        5 => (3, 176, 64, 72),
        _ => (2, 100, 16, 24),
    };
    let kernel = kernel("xfs");
    let mut disk = vec![0; 12 * 512];
    let mut put = |block: usize, at: usize, bytes: &[u8]| {
        disk[block * 512 + at..][..bytes.len()].copy_from_slice(bytes);
    };
    let extent = |start: u128, blocks: u128| ((start << 21) | blocks).to_be_bytes();
    // Superblock: block size, root inode, group size, version, inode size, group bits.
    put(0, 0, b"XFSB\0\0\x02\0");
    put(0, 63, &[1]);
    put(0, 87, &[64]);
    put(0, 101, &[version, 2, 0, 2, 0]);
    put(0, 124, &[6]);
    // `/`, `/grub`, `/vmlinuz` (a symlink to `k`), `/k` and `/grub/grub.cfg`.
    for (inode, kind, format, size) in [
        (1, 0x40, 1, 39),
        (2, 0x40, 2, 512),
        (3, 0xa0, 1, 1),
        (4, 0x80, 3, kernel.len()),
        (5, 0x80, 2, MENU.len()),
    ] {
        put(inode, 0, &[b'I', b'N', kind, 0, inode_version, format]);
        put(inode, 56, &(size as u64).to_be_bytes());
        put(inode, 79, &[1]);
    }
    put(1, core, &[3, 0, 0, 0, 0, 1]);
    put(1, core + 6, b"\x04\0\0grub\0\0\0\x02");
    put(1, core + 17, b"\x07\0\0vmlinuz\0\0\0\x03");
    put(1, core + 31, b"\x01\0\0k\0\0\0\x04");
    put(2, core, &extent(6, 1));
    put(3, core, b"k");
    // The tree's root: level, count, and the first pointer, which follows the space for keys.
    put(4, core, &[0, 1, 0, 1]);
    put(4, core + 4 + (512 - core - 4) / 16 * 8 + 7, &[7]);
    put(5, core, &extent(8, 1));
    put(6, 0, if version == 5 { b"XDB3" } else { b"XD2B" });
    put(6, directory_header + 7, b"\x05\x08grub.cfg");
    put(6, directory_header + 24, &[0xff, 0xff, 2, 0]);
    put(7, 0, if version == 5 { b"BMA3" } else { b"BMAP" });
    put(7, 7, &[1]);
    put(7, tree_header, &extent(9, 3));
    put(8, 0, MENU);
    put(9, 0, &kernel);
    disk
}

/// An ext4 file system with 1 KiB blocks, whose `grub.cfg` has its content only in the journal.
pub(crate) fn ext4_with_pending_journal() -> Vec<u8> {
    const MAGIC: u32 = 0xc03b_3998;
    let kernel = kernel("ext4");
    let mut disk = vec![0; 20 * 1024];
    let mut put = |block: usize, at: usize, bytes: &[u8]| {
        disk[block * 1024 + at..][..bytes.len()].copy_from_slice(bytes);
    };
    // Superblock: blocks, first data block, inodes per group, journal feature, journal inode.
    for (at, value) in [(4, 20), (0x14, 1), (0x28, 16), (0x5c, 4), (0xe0, 8)] {
        put(1, at, &[value]);
    }
    put(1, 0x38, &[0x53, 0xef]);
    // The inode table begins in block 3.
    put(2, 8, &[3]);
    // `/`, the journal, `/grub`, `/grub/grub.cfg` and `/vmlinuz`, each with one extent.
    for (inode, kind, size, start, blocks) in [
        (2, 0x40, 1024, 5, 1),
        (8, 0x80, 8192, 12, 8),
        (11, 0x40, 1024, 6, 1),
        (12, 0x80, MENU.len(), 7, 1),
        (13, 0x80, kernel.len(), 8, 2),
    ] {
        let at = (inode - 1) * 128;
        put(3, at + 1, &[kind]);
        put(3, at + 4, &(size as u32).to_le_bytes());
        put(3, at + 0x22, &[8]);
        put(3, at + 0x28, &[0x0a, 0xf3, 1, 0, 4]);
        put(3, at + 0x38, &[blocks, 0, 0, 0, start]);
    }
    put(5, 0, b"\x0b\0\0\0\x0c\0\x04\x02grub");
    put(5, 12, b"\x0d\0\0\0\xf4\x03\x07\x01vmlinuz");
    put(6, 0, b"\x0c\0\0\0\0\x04\x08\x01grub.cfg");
    put(8, 0, &kernel);
    // The journal's superblock, a descriptor for block 7, a revocation of block 10, and the commit.
    for (block, words) in [
        (12, [MAGIC, 4, 0, 1024, 8, 1, 1, 1]),
        (13, [MAGIC, 1, 1, 7, 10, 0, 0, 0]),
        (15, [MAGIC, 5, 1, 20, 10, 0, 0, 0]),
        (16, [MAGIC, 2, 1, 0, 0, 0, 0, 0]),
    ] {
        put(block, 0, words.map(u32::to_be_bytes).as_flattened());
    }
    put(14, 0, MENU);
    disk
}

#[test]
fn mutated_xfs_is_read_within_the_limits() {
    mutation::run(&[xfs(4), xfs(5)], 1000, boots_within_limits);
}

#[test]
fn a_mutated_ext4_journal_is_read_within_the_limits() {
    mutation::run(&[ext4_with_pending_journal()], 1000, boots_within_limits);
}

#[test]
fn mutated_fat16_and_fat32_are_read_within_the_limits() {
    // Three clusters, so that the reader has to follow a chain.
    let mut kernel = kernel("fat");
    kernel.resize(5000, 0);
    let files: [(&str, &[u8]); 2] = [("grub/grub.cfg", MENU), ("vmlinuz", &kernel)];
    let samples = [16, 32].map(|bits| fat_with_width(&files, bits));
    mutation::run(&samples, 1000, boots_within_limits);
}

#[test]
fn mutated_partitioned_disks_are_read_within_the_limits() {
    let kernel = kernel("fat");
    let files: [(&str, &[u8]); 2] = [("grub/grub.cfg", MENU), ("vmlinuz", &kernel)];
    // An extended partition in sector 1, with one logical partition from sector 2.
    let mut mbr = vec![0; 1024];
    for (table, kind) in [(0, 5), (512, 0x83)] {
        mbr[table + 450..][..9].copy_from_slice(&[kind, 0, 0, 0, 1, 0, 0, 0, 64]);
        mbr[table + 510..][..2].copy_from_slice(&[0x55, 0xaa]);
    }
    mbr.extend(fat(&files));
    mutation::run(&[mbr, gpt(&[fat(&files)], 512)], 500, boots_within_limits);
}
