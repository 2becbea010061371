//! ext2, ext3, ext4, XFS and FAT. The input is a sparse disk.

#![no_main]

mod browse;
#[path = "../../../vmm/boot-files/tests/disks/sparse.rs"]
mod sparse;

use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| {
    if let Some(disk) = sparse::Sparse::decode(input) {
        browse::exercise(&[&disk], &disk.lost, &[(None, "/"), (None, "/link")]);
    }
});
