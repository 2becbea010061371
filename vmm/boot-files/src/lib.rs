//! Finds kernel, initial RAM disk and kernel command line on a disk, so that a guest starts without firmware and
//! without a boot loader of its own. [`browse`] reads any other file.
//!
//! Every byte of the disk may be written by a hostile guest. So each read is counted and the sum is limited, sizes are
//! checked before memory is taken, and whatever nests has a depth. Nothing here writes to the disk.

#![forbid(unsafe_code)]

pub mod browse;
mod disk;
mod error;
mod ext;
mod fat;
pub mod first_boot;
pub mod gpt;
mod grub;
pub mod interfaces;
mod kernel;
mod lvm;
mod method;
mod partitions;
mod specification;
mod syslinux;
mod tree;
mod volumes;
mod xfs;

pub use disk::ReadAt;
pub use error::BootFilesError;
pub use method::{BootMethod, detect};

use disk::Meter;
use kernel::Choice;
use volumes::Volumes;

/// What a guest starts with.
#[derive(Clone, PartialEq, Eq)]
pub struct BootFiles {
    /// The kernel's file, a bzImage or an ELF file for x86-64.
    pub kernel: Vec<u8>,
    /// The initial RAM disk, several files joined to one.
    pub initrd: Option<Vec<u8>>,
    /// The kernel command line as the distribution wrote it.
    pub cmdline: String,
    /// The title or the version of the chosen entry, for the log.
    pub entry: String,
    /// Where the kernel lies in its file system.
    pub kernel_path: String,
}

impl std::fmt::Debug for BootFiles {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BootFiles")
            .field("entry", &self.entry)
            .field("kernel_path", &self.kernel_path)
            .field("kernel_bytes", &self.kernel.len())
            .field("initrd_bytes", &self.initrd.as_ref().map(Vec::len))
            .field("cmdline", &self.cmdline)
            .finish()
    }
}

/// How much of a disk may be taken into memory.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Kernel and initial RAM disk together, in bytes.
    pub files_bytes: u64,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            files_bytes: 512 << 20,
        }
    }
}

/// Finds what the disk's own boot loader would start.
pub fn find(disk: &dyn ReadAt, limits: &Limits) -> Result<BootFiles, BootFilesError> {
    search(disk, limits, |choice, volumes| choice.load(volumes, limits))
}

/// Passes each boot loader's default entry to `accept`, until that succeeds.
fn search<T>(
    disk: &dyn ReadAt,
    limits: &Limits,
    accept: impl Fn(Choice, &Volumes<'_>) -> Result<T, BootFilesError>,
) -> Result<T, BootFilesError> {
    let meter = Meter::new(disk, limits);
    let volumes = Volumes::open(&meter)?;
    let mut first_error = None;
    for loader in LOADERS {
        match loader(&volumes) {
            Ok(Some(choice)) => match accept(choice, &volumes) {
                Ok(accepted) => return Ok(accepted),
                Err(error) => drop(first_error.get_or_insert(error)),
            },
            Ok(None) => {}
            Err(error) => drop(first_error.get_or_insert(error)),
        }
    }
    Err(first_error.unwrap_or_else(|| volumes.nothing_found()))
}

type Loader = fn(&Volumes<'_>) -> Result<Option<Choice>, BootFilesError>;

/// The boot loaders whose configuration is understood, in the order in which they are looked for.
const LOADERS: [Loader; 4] = [
    specification::choose_installed,
    grub::choose,
    syslinux::choose,
    specification::choose,
];
