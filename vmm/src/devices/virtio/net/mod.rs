//! virtio network device (virtio 1.2, 5.1) on a tap.
//!
//! ```text
//! tap --readv--> receive buffers      one thread per direction and queue pair
//! tap <--writev-- transmit chains
//!                 control queue       one thread: queue pairs, answered announcements
//! tap <----write- announcements       a short-lived thread after a migration
//! ```
//!
//! Frames are transferred between the tap and guest memory without a copy. Checksums and
//! segmentation are left to the host's network stack, which reads the header before each frame as
//! `struct virtio_net_hdr`. Where the host has vhost-net, the kernel replaces the receive and transmit
//! threads outside of migrations.
//!
//! Its threads never spin: while the guest has no receive buffers, the receive thread does not wait
//! for the tap. The kernel then queues frames and finally drops them, as a network does. The card
//! does not filter: the bridge of the tap decides which frames a guest may send.

mod announce;
mod batching;
mod bridged;
mod config;
mod control;
mod counters;
mod data_path;
mod device;
mod first_frame;
mod forwarded;
mod persist;
mod rx;
mod shared;
mod tap;
mod tx;
mod vhost;

#[cfg(test)]
mod tests;

pub(crate) use announce::Announcer;
pub use bridged::{
    has_bridge, make_port, make_port_queues, make_tap, may_make_taps, mtu_of, replug_tap,
};
pub use config::{ETHERNET_MTU, MAX_QUEUE_PAIRS, NetConfig};
pub(crate) use device::Net;
pub(crate) use shared::NetHandle;
pub(crate) use tap::NetError;
pub use vhost::VHOST_VARIABLE;
pub(crate) use vhost::VhostFiles;
