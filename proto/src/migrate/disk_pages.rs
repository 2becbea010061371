//! Pages that the target can read from its own copy of the VM's disks (MIG-110).

use rkyv::{Archive, Deserialize, Serialize};

/// Pages that were last read from, or written to, one disk.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct DiskPages {
    /// A number that the answer repeats.
    pub id: u32,
    /// The disk's ID in the VM.
    pub disk: String,
    /// The pages, and their places on the disk.
    pub runs: Vec<DiskRun>,
    /// The digest of each page, in the order of the runs. Without any, the target only remembers the places.
    pub digests: Vec<u64>,
}

/// Consecutive pages in consecutive sectors.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskRun {
    /// The first page's place on the disk, in sectors of 512 bytes.
    pub sector: u64,
    /// The first page.
    pub first: u32,
    /// The number of pages.
    pub count: u32,
}

/// The answer to [`DiskPages`].
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct DiskPagesFound {
    /// The number of the request.
    pub id: u32,
    /// One bit for each digest, lowest first: whether the page is now in the target's memory. Missing bits are zero.
    pub found: Vec<u64>,
}
