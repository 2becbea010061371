//! The replicated log as this node uses it, and the leader's tasks.

pub(crate) mod backoff;
pub(crate) mod broken_store;
pub(crate) mod cluster_log;
mod contact;
pub(crate) mod defaults;
pub(crate) mod disk_leases;
pub(crate) mod feature_level;
pub(crate) mod ha_reserve;
pub(crate) mod leader;
pub(crate) mod leader_client;
pub(crate) mod log_fetch;
pub(crate) mod outage;
pub(crate) mod raft_group;
pub(crate) mod raft_link;
pub(crate) mod relay;
pub(crate) mod round_trips;
