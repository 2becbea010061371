//! What can keep a disk from starting, and what its owner can do about it.

use std::io;

use thiserror::Error;

/// Why no kernel was taken from a disk.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum BootFilesError {
    /// The disk itself cannot be read.
    #[error("cannot read {length} bytes at offset {offset} of the disk")]
    Read {
        /// Where the read began.
        offset: u64,
        /// How much was asked for.
        length: usize,
        /// What the host said.
        #[source]
        source: io::Error,
    },
    /// A structure overlaps a range that the caller has declared lost.
    #[error("the metadata at offset {offset} of the disk is lost")]
    Lost {
        /// Where the structure begins.
        offset: u64,
    },
    /// Structures on the disk contradict themselves.
    #[error("the {place} is corrupt: {what}")]
    Damaged {
        /// A partition table or a file system.
        place: &'static str,
        /// What is wrong there.
        what: &'static str,
    },
    /// A file system is sound and uses something that is not understood here.
    #[error("the {place} uses {feature}, which is not supported")]
    Feature {
        /// The kind of file system.
        place: &'static str,
        /// The feature's name.
        feature: &'static str,
    },
    /// Looking for the files takes more reads than any sound disk needs.
    #[error("no kernel found after reading {most} bytes")]
    TooManyReads {
        /// The most that is read.
        most: u64,
    },
    /// Nothing on the disk is a file system that is known here.
    #[error("no supported file system found on the disk")]
    NoFileSystem,
    /// The files may lie in a file system that is not understood here.
    #[error(
        "the disk has {kind} on {volume}, which is not supported, and no boot configuration was found elsewhere"
    )]
    UnknownFileSystem {
        /// The kind of file system.
        kind: &'static str,
        /// The partition, as the boot loader GRUB names it.
        volume: String,
    },
    /// There are file systems and none of them has a boot loader's configuration.
    #[error("no boot configuration found on any of the disk's {volumes} file systems")]
    NoConfiguration {
        /// How many were looked into.
        volumes: usize,
    },
    /// A boot loader's configuration was read and starts no Linux.
    #[error("{path} has no entry that boots a Linux kernel")]
    NoEntry {
        /// The configuration's file.
        path: String,
    },
    /// A configuration asks for more work than any distribution's does.
    #[error("{path} is too long or contains an infinite loop")]
    Endless {
        /// The configuration's file.
        path: String,
    },
    /// A configuration names a file that is not there.
    #[error("boot entry {entry:?} refers to {path}, which was not found on the disk")]
    Missing {
        /// The entry's title.
        entry: String,
        /// The file that is missing.
        path: String,
    },
    /// A file is larger than memory may be used for it.
    #[error("{path} is too large: {size} bytes, but only {most} are available")]
    TooLarge {
        /// The file.
        path: String,
        /// Its size in bytes.
        size: u64,
        /// The most that it may have, in bytes.
        most: u64,
    },
    /// The kernel is for another processor.
    #[error("{path} is a kernel for {machine}, not for x86-64")]
    OtherMachine {
        /// The kernel's file.
        path: String,
        /// The processor that it is for.
        machine: &'static str,
    },
    /// What should be a kernel is something else.
    #[error("{path} is not a Linux kernel")]
    NotAKernel {
        /// The file.
        path: String,
    },
}

impl BootFilesError {
    /// What a user can do.
    pub fn fix(&self) -> &'static str {
        match self {
            Self::Read { .. } | Self::Lost { .. } => {
                "check that the image is complete and its storage is readable"
            }
            Self::Damaged { .. } => "repair the image, for example with fsck, or download it again",
            Self::OtherMachine { .. } => "use the x86-64 (amd64) image",
            Self::TooLarge { .. } => {
                "specify the kernel with --kernel and a smaller initrd with --initrd"
            }
            Self::NoFileSystem => {
                "check that the image is in raw format and has an OS installed, or specify --kernel and --initrd"
            }
            Self::Missing { .. } => {
                "reinstall the kernel in the guest, or specify --kernel and --initrd"
            }
            Self::Feature { .. }
            | Self::UnknownFileSystem { .. }
            | Self::TooManyReads { .. }
            | Self::NoConfiguration { .. }
            | Self::NoEntry { .. }
            | Self::Endless { .. }
            | Self::NotAKernel { .. } => {
                "boot with UEFI firmware (--firmware), or specify --kernel and --initrd"
            }
        }
    }
}
