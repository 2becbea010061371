//! A disk on a raw file or a block device, behind a virtio-blk (virtio 1.2, 5.2), virtio-scsi or NVMe controller.
//!
//! ```text
//! virtio_blk --+
//! scsi --------+-- frontend (parse, check, complete) -- worker -- engine (io_uring, or system calls) -- disk
//! nvme --------+
//! ```
//!
//! Guarantees to the driver: a flush is an `fdatasync`, which covers the completed writes of all
//! queues; without `VIRTIO_BLK_F_FLUSH`, or with the
//! write cache disabled, a write is on stable storage before it is completed. Requests that were
//! completed before a pause are in the saved ring, because a pause waits for all requests in
//! flight. A write for which the host has no space is not completed: the vCPUs stop, and it is
//! retried until it succeeds (`space_wait`).
//!
//! The device does not open a disk that another guest writes to. A request that is out of range,
//! unaligned or forbidden is completed with an error status; a chain that cannot even hold a status
//! makes the device need a reset.

mod config;
mod content;
mod counters;
mod device;
mod disk;
mod engine;
mod frontend;
mod history;
mod mirror;
mod nvme;
mod persist;
mod queues;
mod reader;
mod request;
mod scsi;
mod space_wait;
mod storage_errors;
mod unit;
mod virtio_blk;
mod watched_sync;
mod worker;

#[cfg(test)]
mod tests;

pub use content::DiskContent;
pub use history::{DiskHistory, PointInTime};
pub use mirror::{DiskMirror, DiskRoute};

pub(crate) use config::{BlockConfig, CacheMode, ID_BYTES};
pub(crate) use counters::BlockCounters;
pub(crate) use device::{Block, DiskClaim};
pub(crate) use disk::DiskError;
pub(crate) use nvme::Nvme;
pub(crate) use reader::DiskReader;
pub(crate) use scsi::ScsiDisk;
