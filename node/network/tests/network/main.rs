//! NAT networks on hosts that are network namespaces.

#![forbid(unsafe_code)]
#![allow(clippy::unwrap_used)] // clippy does not recognise helpers of tests as tests

mod bridge;
mod firewall;
mod guests;
mod host_firewall;
mod isolation;
mod lan;
mod model;
mod namespace;
mod separation;
mod tunnel;
mod world;
