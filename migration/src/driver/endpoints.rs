//! Counts the bytes that the links of a migration sent to each address of the target, and collects
//! the addresses that could not be reached.

use std::net::SocketAddr;

use crate::report::{EndpointReport, Receipt};
use crate::transport::{Addresses, Peer, Unreached};

/// The traffic of a migration's links at the source. There are at most [`Addresses::MAX`] addresses.
#[derive(Debug, Default)]
pub(super) struct Endpoints {
    /// Bytes sent to each address by links that have ended.
    sent: Vec<EndpointReport>,
    /// Each unreachable address once, with the first error.
    unreached: Vec<Unreached>,
    /// The warning that a link could not use TCP.
    tcp_fallback: Option<String>,
}

impl Endpoints {
    /// Takes note of a new link.
    pub(super) fn begin(&mut self, peer: &Peer) {
        self.missed(peer.unreached());
        if let Some(reason) = peer.tcp_fallback() {
            self.tcp_fallback = Some(format!("used QUIC instead of TCP: {reason}"));
        }
    }

    /// Adds the traffic of a link that is no longer used.
    pub(super) fn end(&mut self, peer: &Peer) {
        self.add(&peer.sent_by_address());
    }

    /// Writes everything to the receipt; `live` is the link that is up.
    pub(super) fn note_in(&mut self, receipt: &mut Receipt, live: Option<&Peer>) {
        if let Some(peer) = live {
            self.end(peer);
        }
        receipt.endpoints.append(&mut self.sent);
        receipt.warnings.extend(self.tcp_fallback.take());
        let warnings = self.unreached.drain(..);
        receipt.warnings.extend(warnings.map(|missing| {
            let Unreached { address, why } = missing;
            format!("the target is unreachable at {address}: {why}")
        }));
    }

    fn missed(&mut self, unreached: &[Unreached]) {
        for missing in unreached {
            let is_known = |known: &Unreached| known.address == missing.address;
            if !self.unreached.iter().any(is_known) && self.unreached.len() < Addresses::MAX {
                self.unreached.push(missing.clone());
            }
        }
    }

    fn add(&mut self, sent: &[(SocketAddr, u64)]) {
        for &(address, sent_bytes) in sent {
            let known = self.sent.iter_mut().find(|known| known.address == address);
            match known {
                Some(known) => known.sent_bytes += sent_bytes,
                None => self.sent.push(EndpointReport {
                    address,
                    sent_bytes,
                }),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_several_links_sent_is_added_up_and_each_address_is_missed_once() {
        let [a, b]: [SocketAddr; 2] =
            ["192.0.2.1:7", "192.0.2.2:7"].map(|text| text.parse().unwrap());
        let missing = |why: &str| Unreached {
            address: b,
            why: why.into(),
        };
        let mut endpoints = Endpoints::default();
        endpoints.add(&[(a, 5), (b, 7)]);
        endpoints.missed(&[missing("cut")]);
        endpoints.add(&[(b, 1)]);
        endpoints.missed(&[missing("still")]);
        let sent: Vec<_> = endpoints.sent.iter().map(|one| one.sent_bytes).collect();
        assert_eq!(sent, [5, 8]);
        assert_eq!(endpoints.unreached, [missing("cut")]);
    }
}
