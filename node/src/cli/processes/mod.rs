//! The hidden commands that a daemon starts as separate processes.

pub(super) mod check_jail;
pub(super) mod forwarder;
pub(super) mod look_at_disk;
pub(super) mod replica_server;
