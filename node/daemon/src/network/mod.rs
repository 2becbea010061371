//! This node's part of the NAT network, and the address at which it receives migrations.

mod address_owners;
pub(crate) mod addresses;
pub(crate) mod bridge_firewall;
mod connection_limit;
mod faults;
pub(crate) mod kernel_tunnel;
pub(crate) mod lan_watch;
pub(crate) mod mesh;
mod names;
pub(crate) mod nat;
pub(crate) mod nat_activation;
pub(crate) mod policies;
mod ports;
