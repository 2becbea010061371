//! GPT and MBR, as extraction and booting read them. The input is a sparse disk.

#![no_main]

mod browse;
#[path = "../../../vmm/boot-files/tests/disks/sparse.rs"]
mod sparse;

use godwit_boot_files::{Limits, detect};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| {
    if let Some(disk) = sparse::Sparse::decode(input) {
        browse::exercise(&[&disk], &disk.lost, &[(None, "/srv")]);
        let limits = Limits {
            files_bytes: 1 << 20,
        };
        let _ = detect(&browse::Bounded::new(&disk, 0..0), &limits);
    }
});
