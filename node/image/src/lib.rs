//! Disk images as people have them, and the volume that configures a guest at its first start.
//!
//! | module | holds |
//! |---|---|
//! | [`disk_format`] | the format of a file, from its first bytes |
//! | [`mod@inspect`] | what an image holds, before anything is copied |
//! | [`layout`] | its partition table, and the firmware it is made for |
//! | [`convert`] | any image to a sparse raw disk |
//! | [`clone`] | a disk to another file, and a larger disk |
//! | [`checksum`] | the digests that distributions publish |
//! | [`seed`] | name, keys and configuration for the first boot |
//!
//! A guest disk is ready in three steps: [`to_raw`] once for each image, [`clone_file`] for each guest, [`grow`] to the size
//! that the guest shall have.

#![forbid(unsafe_code)]

pub mod checksum;
pub mod checksum_file;
pub mod clone;
mod completeness;
pub mod convert;
mod decompress;
pub mod disk_format;
pub mod el_torito;
mod error;
pub mod inspect;
pub mod jailed;
pub mod layout;
mod partitions;
mod pool_file;
mod qcow2;
mod qemu_img;
pub mod seed;
mod source;
mod sparse;
mod system;
mod virtual_size;
mod writer;

pub use clone::{clone_file, grow};
pub use convert::{Limits, Progress, scratch_dir, to_raw, to_raw_without_qemu};
pub use error::ImageError;
pub use inspect::{ImageInfo, inspect};
pub use pool_file::{POOL_MARKER, PoolFile};
pub use seed::{Seed, SeedError, change_seed_identity};
pub use source::Source;
pub use sparse::write as write_sparse;
pub use system::{inspect_system, interface_names};
pub use writer::DiskWriter;
