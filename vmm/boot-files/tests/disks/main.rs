//! Disks as distributions ship them, damaged ones, and ones made to do harm.

#![allow(clippy::unwrap_used, reason = "these are tests")]

mod browse;
mod first_boot;
mod grub;
mod hostile;
mod image;
mod interfaces;
mod kernels;
mod loss;
mod lvm;
mod lvm_image;
mod method;
mod mutated;
#[path = "../../../../node/network/src/mutation.rs"]
mod mutation;
mod seeds;
mod sparse;
mod specification;
mod storage;
mod syslinux;

use godwit_boot_files::{BootFiles, BootFilesError, Limits, ReadAt, find};

struct Memory<'a>(&'a [u8]);

impl ReadAt for Memory<'_> {
    fn size(&self) -> u64 {
        self.0.size()
    }
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> std::io::Result<()> {
        self.0.read_exact_at(buffer, offset)
    }
}

/// Finds the boot files of an image in memory.
fn find_in(image: &[u8]) -> Result<BootFiles, BootFilesError> {
    find(&Memory(image), &Limits::default())
}

/// The text by which `image::kernel` made a kernel known.
fn mark(files: &BootFiles) -> &str {
    std::str::from_utf8(&files.kernel[0x400..]).unwrap()
}
