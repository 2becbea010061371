//! Reads a VM of another hypervisor: a libvirt domain, a Proxmox configuration, or an OVF or OVA package.
//!
//! [`Package::open`] detects the format by content and parses it into a [`Vm`], which also lists what Godwit cannot carry
//! over. [`Package::open_disk`] finds the files of a disk, checks that the import may read them, and locks them against
//! writers. Nothing here writes to the source.
//!
//! The configuration and the headers of its images are untrusted, so a file that they name is read only if it is next to
//! the configuration and not hidden, or in a place that the user has named in [`Search`].

#![forbid(unsafe_code)]

mod archive;
mod attachment;
mod disk;
mod error;
mod header;
mod libvirt;
mod lock;
mod manifest;
mod ovf;
mod package;
mod proxmox;
mod search;
mod setting;
mod stamp;
mod text;
pub mod uefi_variables;
mod vm;
mod xml;

pub use attachment::{Bus, Interface};
pub use disk::{Layer, OpenDisk};
pub use error::ImportError;
pub use package::Package;
pub use search::Search;
pub use setting::Setting;
pub use vm::{Disk, DiskFormat, Firmware, Location, Loss, Nic, SecureBoot, SourceFormat, Vm};
