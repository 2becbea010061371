//! Two LVM physical volumes. The input has 16 bytes of parameters, then the metadata text of each, separated by 0xff. The
//! checksums are computed here.

#![no_main]

mod browse;
#[allow(dead_code, reason = "shared with the tests")]
#[path = "../../../vmm/boot-files/tests/disks/lvm_image.rs"]
mod lvm_image;

use std::io;

use godwit_boot_files::ReadAt;
use libfuzzer_sys::fuzz_target;
use lvm_image::{AREA, DATA, EXTENT, physical_with_text_at, seal};

const BUFFER_BYTES: usize = DATA - AREA - 512;

struct Disk(Vec<u8>);

impl ReadAt for Disk {
    fn size(&self) -> u64 {
        self.0.size()
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.0.read_exact_at(buffer, offset)
    }
}

fuzz_target!(|input: &[u8]| {
    let Some((&[text_at, lost_at, lost_sectors, _, ref patches @ ..], texts)) =
        input.split_first_chunk::<16>()
    else {
        return;
    };
    let mut texts = texts[..texts.len().min(BUFFER_BYTES)].split(|byte| *byte == 0xff);
    let offset = 512 + usize::from(text_at) * BUFFER_BYTES / 256;
    let [mut first, second] = ['a', 'b'].map(|uuid| {
        physical_with_text_at(offset, uuid, texts.next().unwrap_or_default(), &extents())
    });
    // Each patch changes a byte of the label or of the metadata area's header.
    for &[at, bits] in patches.as_chunks::<2>().0 {
        let at = usize::from(at);
        first[if at < 160 { 512 + at } else { AREA + at - 160 }] ^= bits;
    }
    seal(&mut first);
    let start = u64::from(lost_at) * 512;
    let lost = start..start + u64::from(lost_sectors) * 512;
    browse::exercise(
        &[&Disk(first), &Disk(second)],
        &lost,
        &[(None, "/srv"), (Some("vg/root"), "/")],
    );
});

/// Eight extents with a FAT file system, so that reads pass through the mapping. It has `/etc/fstab` and a file of 20 KiB.
fn extents() -> Vec<u8> {
    const FSTAB: &[u8] = b"/dev/vg/root /\n/dev/mapper/vg-srv /srv\n";
    let mut bytes = vec![0; 8 * EXTENT];
    let mut put = |at: usize, part: &[u8]| bytes[at..][..part.len()].copy_from_slice(part);
    // 64 sectors: the boot sector, the table, the root directory, and clusters of 2 KiB.
    put(
        0,
        b"\xeb\0\0\0\0\0\0\0\0\0\0\0\x02\x04\x01\0\x01\x10\0\x40\0\0\x01",
    );
    put(510, &[0x55, 0xaa]);
    // Clusters 4 to 13 form a chain.
    for cluster in (4..14).step_by(2) {
        let pair: usize = (cluster + 1) | (cluster + 2) << 12;
        put(512 + cluster * 3 / 2, &pair.to_le_bytes()[..3]);
    }
    for (at, name, cluster, size) in [
        (1024, b"etc        \x10", 2, 0),
        (1056, b"large      \x20", 4, 20 << 10),
        (1536, b"fstab      \x20", 3, FSTAB.len() as u32),
    ] {
        put(at, name);
        put(at + 26, &[cluster]);
        put(at + 28, &size.to_le_bytes());
    }
    put(3584, FSTAB);
    bytes
}
