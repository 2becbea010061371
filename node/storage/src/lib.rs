//! The files of a node's pools, volumes and disk images. [`Storage`] is the daemon's only way to locate, create, open,
//! rename, measure or delete one.
//!
//! | module | methods of [`Storage`] |
//! |---|---|
//! | `allowed_paths` | check a host path that an API client supplied |
//! | `pools`, `pool_space` | find, mark and measure pools; locate a disk lease |
//! | `file_pools` | create, mount, grow and release the file of a pool |
//! | `volumes` | create a volume, prepare it for a boot or a migration, locate it, reconcile its copies, grow it, erase it |
//! | `images` | write, open, list and delete disk images |
//! | `backup_secrets` | store the keys and credentials of backup targets |
//! | `rbd` | store Ceph keys; probe RBD pools; attach their volumes |
//!
//! [`godwit_control_plane::volumes`] decides *what* happens to the copies of a volume. The daemon decides *when*, and
//! talks to other nodes. The methods block on the file system, which may hang if it is remote.

#![forbid(unsafe_code)]

mod allowed_paths;
mod backup_secrets;
mod digests;
mod directory;
mod downloads;
mod file_pools;
mod image_check;
mod images;
pub mod live_clone;
mod metadata_reserve;
mod pool_probe;
mod pool_space;
mod pool_usage;
mod pools;
mod probe_process;
mod rbd;
mod scrub;
#[cfg(test)]
mod test_node;
mod volumes;

use std::path::{Path, PathBuf};
use std::sync::Mutex;

use godwit_control_plane::state::State;
use godwit_proto::codes::CodedError;
use godwit_proto::id::NodeId;
use ring::digest::{SHA256, digest};

use self::allowed_paths::AllowedPaths;
pub use self::downloads::DownloadFile;
pub use self::file_pools::PoolFile;
pub use self::images::{ImageReader, ImageWriter, PartialImage};
pub use self::metadata_reserve::EmergencySpace;
pub use self::pool_space::{AvailablePool, reserve_bytes};
pub use self::scrub::{ScrubItem, Stored};
pub use self::volumes::{DigestUse, InitialContent, JobAccess, LocalCopy, SeededFile, VolumeFile};
pub use pool_probe::PoolDevice;
pub use probe_process::ProbeProcess;

/// The storage of one node. A daemon must open only one, because it holds the lock for the local volumes.
#[derive(Debug)]
pub struct Storage {
    node: NodeId,
    /// Identifies the cluster in pool markers: the SHA-256 of its CA certificate, in hexadecimal.
    cluster: String,
    layout: Layout,
    allowed: AllowedPaths,
    /// Held from listing a volume's files in a local pool until they are changed.
    local_volumes: Mutex<()>,
    clones: volumes::Clones,
    image_copies: volumes::ImageCopies,
    extensions: volumes::Extensions,
    reclaims: volumes::Reclaims,
    image_checks: image_check::ImageChecks,
    /// What the last scrub of this node has found, and no volume reports.
    damaged_files: Mutex<std::collections::BTreeMap<PathBuf, String>>,
}

/// The locations in a node's data directory. All paths are absolute, and `data_dir` contains no symlinks.
#[derive(Clone, Debug)]
pub struct Layout {
    /// The data directory.
    pub data_dir: PathBuf,
    /// The directory of the default pool.
    pub default_pool: PathBuf,
    /// The directory of the image store.
    pub images: PathBuf,
    /// The paths that API clients may never name, including the two directories above.
    pub reserved: Vec<PathBuf>,
}

/// Read access to the cluster state. [`Storage`] takes this instead of a [`State`], because it must read the current
/// state after it has locked and listed a volume's files, and must not hold the state during I/O.
pub trait StateReader {
    /// Calls `read` with the current state.
    fn read_state<R>(&self, read: impl FnOnce(&State) -> R) -> R;
}

impl Storage {
    /// Opens the storage of `node`, and deletes the incomplete images that the previous daemon left. VMs may use the
    /// files below `allowed_paths`, or those in the default locations if it is `None`.
    ///
    /// # Errors
    /// An allowed path is not absolute, or the image store cannot be created or read.
    pub fn open(
        node: NodeId,
        ca_certificate: &[u8],
        layout: Layout,
        allowed_paths: Option<&[PathBuf]>,
    ) -> Result<Self, CodedError> {
        let allowed = AllowedPaths::new(allowed_paths, &layout)?;
        images::open_store(&layout.images)?;
        Ok(Self {
            node,
            cluster: data_encoding::HEXLOWER.encode(digest(&SHA256, ca_certificate).as_ref()),
            layout,
            allowed,
            local_volumes: Mutex::default(),
            clones: volumes::Clones::default(),
            image_copies: volumes::ImageCopies::default(),
            extensions: volumes::Extensions::default(),
            reclaims: volumes::Reclaims::default(),
            image_checks: image_check::ImageChecks::default(),
            damaged_files: Mutex::default(),
        })
    }

    /// The node's data directory.
    #[must_use]
    pub fn data_dir(&self) -> &Path {
        &self.layout.data_dir
    }
}
