//! Requests to and from other nodes, who may make them, and the backend of the HTTP API.

mod agent_relay;
pub(crate) mod api_backend;
pub(crate) mod authorize;
mod console_relay;
pub(crate) mod peer;
pub(crate) mod peer_clocks;
pub(crate) mod peer_rpc;
pub(crate) mod peer_trust;
mod streams;
pub(crate) mod vm_handlers;
pub(crate) mod vm_requests;
pub(crate) mod workers;
