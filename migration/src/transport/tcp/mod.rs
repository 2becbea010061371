//! Bulk streams over TLS 1.3 and TCP, one connection for each (MIG-100).
//!
//! A source asks for TCP with the first byte of the fault stream, which then carries this exchange before any frame:
//!
//! | from | bytes |
//! |---|---|
//! | target | 1 if it listens, or else 0, which ends the exchange |
//! | target | for each bulk stream a port, little-endian; 0 stands for the port of the stream's QUIC connection |
//! | source | 1 if it has made all connections, or else 0, which ends the exchange |
//! | target | 1 if it has admitted them all, or else 0 |
//!
//! Each connection begins with its stream's [`binding`]. The QUIC bulk streams are opened in any case, and carry the pages
//! unless the exchange ends with 1.

mod accept;
mod connect;
mod handshake;
mod reader;
mod records;
mod socket;
mod writer;

use std::io;
use std::time::Duration;

pub(super) use accept::{accept, server_config};
pub(super) use connect::connect;
pub(super) use reader::Reader;
pub(super) use writer::Writer;

use super::config::Tuning;
use super::connections::Shared;
use super::error::TransportError;

const ALPN: &[u8] = b"godwit-migrate-tcp/1";
const BINDING_LABEL: &[u8] = b"EXPORTER-godwit-migrate-tcp-1";

type Binding = [u8; 32];

/// A secret that identifies one stream of one link. Certificates do not suffice, because a resumed link has the same ones.
fn binding(shared: &Shared, stream: u8) -> io::Result<Binding> {
    let mut binding = Binding::default();
    shared.connections[0]
        .export_keying_material(&mut binding, BINDING_LABEL, &[stream])
        .map_err(|_| io::Error::other("no keying material"))?;
    Ok(binding)
}

/// How long either side waits for the connections. It leaves time to complete the link without them.
fn setup_limit(tuning: &Tuning) -> Duration {
    tuning.handshake_limit / 5
}

/// The error for an exchange that broke off.
pub(super) fn interrupted(shared: &Shared) -> TransportError {
    match shared.connections[0].close_reason() {
        Some(_) => shared.ended(),
        None => TransportError::Protocol {
            what: "truncated TCP negotiation",
        },
    }
}
