//! A guest process: one guest, steered through a Unix socket.
//!
//! ```text
//!  cli, daemon                                the process
//!  Client -----> socket -----> Server --> session (a thread per client) --> GuestSlot --> vmm
//!  GuestProcess: starts one, or finds one                                    |
//!                                                     Consoles: output, input, attached clients
//! ```
//!
//! The process outlives the one that started it, and ends with its guest. It serves a limited number
//! of clients, each in limited memory, and disconnects a client that stops within a message. It
//! trusts its user, for whom alone the socket is, but checks every byte.

mod agent;
pub mod assignment;
pub mod capture;
pub mod changes;
pub mod client;
pub mod connection;
pub mod console;
pub mod disk_lease;
pub mod exit;
pub mod files;
pub mod guest_slot;
mod handover;
pub mod mandate;
pub mod mirrors;
pub mod retained_memory;
mod screen;
pub mod server;
mod session;
pub mod socket_buffers;
pub mod spawn;
pub mod stuck_exit;
mod thaw;
