//! The host under the daemon: its resources, clocks, boot and service manager.

pub mod boot_wait;
pub(crate) mod clock;
pub mod not_running;
pub(crate) mod poll;
pub mod resources;
pub(crate) mod suspend;
pub(crate) mod systemd;
