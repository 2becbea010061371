//! The connections between the nodes of a cluster: QUIC with mutual TLS, and a stream for each request.
//!
//! A connecting node shows a certificate of the cluster's authority, which contains its id. Handlers get
//! that id, and trust nothing else that the peer says about itself. Only a joining machine has no
//! certificate yet: it verifies the server by the hash of the authority in its token, and may send a
//! single kind of request. Every message, stream and wait is bounded, and a peer that is not known to be
//! a member has one small stream at a time.

mod connection_limit;
mod dialer;
mod renumbering;
mod resolver;
mod server;
#[cfg(test)]
mod tests;
mod tls;
mod trust;
mod wire;

pub use dialer::{PeerError, Peers, ask_as_stranger, join};
pub use renumbering::Renumbering;
pub use resolver::Resolver;
pub use server::{BoxFuture, Duplex, Handler, PeerServer, Reply};
pub use trust::Generations;
