//! The host under the daemon: its resources, clocks, boot and service manager.

pub(crate) mod binary;
pub mod boot_wait;
pub(crate) mod clock;
pub(crate) mod counters;
pub mod not_running;
pub(crate) mod poll;
pub mod report;
pub mod resources;
pub mod restart;
pub(crate) mod server;
pub(crate) mod suspend;
pub(crate) mod systemd;
