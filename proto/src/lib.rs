//! All data formats of Godwit, on the wire and on disk: typed ids, frames, versioned records.
//!
//! No I/O, no clocks, no randomness: this crate only converts between bytes and values. A decoded
//! value is well formed, but not trusted: its user must check what it means (`TryFrom`, a validated
//! config).
//!
//! | module | holds |
//! |---|---|
//! | [`id`] | typed ids of guests, nodes and migrations; numbers that only grow |
//! | [`version`] | ranges of protocol versions and the highest common one |
//! | [`frame`] | the fixed header before each message on a stream, and its incremental decoder |
//! | [`mod@record`] | versioned, checksummed records and sequences of them |
//! | [`field`] | fields that were added to a released record or message |
//! | [`guest`] | the specification of a guest: [`guest::GuestSpec`] |
//! | [`device`] | a VM's PCI devices and their slots |
//! | [`firmware`] | the choice of UEFI firmware for a guest |
//! | [`state`] | the saved state of a guest, one record per part |
//! | [`process`] | the messages between a guest process and its client |
//! | [`migrate`] | the messages between source and target of a migration |
//! | [`PageSet`] | a set of guest pages, as KVM and these messages have it |
//! | [`cluster`] | the state of the control plane: objects, commands, log entries, snapshots |
//! | [`raft`] | the consensus of the control plane: the log on disk, the messages between replicas |
//! | [`api`] | the JSON documents of the HTTP API |
//! | [`codes`] | error codes, which users see as exit codes |

mod message;
mod page_set;
mod payload;

#[macro_use]
mod keywords;

pub mod api;
pub mod cluster;
pub mod codes;
pub mod device;
pub mod field;
pub mod firmware;
pub mod frame;
pub mod guest;
pub mod hardware;
pub mod id;
pub mod migrate;
pub mod pc;
pub mod peer;
pub mod process;
pub mod raft;
pub mod record;
pub mod replica_file;
pub mod settings;
pub mod size;
pub mod state;
pub mod version;

pub use page_set::PageSet;
pub use payload::PayloadError;
