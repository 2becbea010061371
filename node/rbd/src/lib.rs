//! Ceph RBD images as the disks of VMs.
//!
//! Ceph's client runs only in `godwit rbd-helper`, an unprivileged process that loads librbd at run time. The daemon
//! starts one for each operation of a [`Client`], and one for each [`Attachment`].
//!
//! ```text
//! VM process (jailed) --- one FUSE file ---> rbd-helper (has the key) --- librbd ---> Ceph
//! ```

mod attachment;
mod client;
mod config;
pub mod helper;
mod protocol;

use godwit_proto::codes::{CodedError, ErrorCode};

pub use self::attachment::{Attachment, HelperWatch, force_detach, has_attachments, mount};
pub use self::client::Client;
pub use self::config::{Conf, Key, Keyring};
pub use self::protocol::{AttachOptions, Connection, PoolStatus};

fn disk_error(text: impl Into<String>) -> CodedError {
    CodedError::new(ErrorCode::Disk, text.into())
}
