//! Decides whether the certificate of a connection still counts. TLS checks it only once, and connections last for months.

use std::collections::HashMap;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use godwit_proto::id::NodeId;
use rustls::pki_types::CertificateDer;

use crate::identity::{sha256, verify};

/// How often a quiet connection's certificate is checked. Its streams outlive a superseded one by one to two intervals.
pub(super) const RECHECK_INTERVAL: Duration = Duration::from_secs(1800);

/// The generation and the SHA-256 of the latest certificate of each node that has renewed its own.
pub type Generations = HashMap<NodeId, (u32, [u8; 32])>;

/// What this node accepts now. Cheap to clone.
#[derive(Clone, Default)]
pub(super) struct Trust(Arc<RwLock<Accepted>>);

#[derive(Default)]
struct Accepted {
    authorities: Vec<Vec<u8>>,
    generations: Generations,
    /// Replaces [`RECHECK_INTERVAL`] in tests.
    recheck_interval: Option<Duration>,
}

/// The certificate that a node has presented on a connection.
#[derive(Clone)]
pub(super) struct Presented {
    pub(super) node: NodeId,
    generation: u32,
    digest: [u8; 32],
    /// `None` if its CA was dropped during the handshake.
    issuer: Option<Vec<u8>>,
    trust: Trust,
}

impl Trust {
    pub(super) fn set_authorities(&self, authorities: &[Vec<u8>]) {
        let mut accepted = self.0.write().unwrap_or_else(PoisonError::into_inner);
        accepted.authorities = authorities.to_vec();
    }

    pub(super) fn set_generations(&self, generations: Generations) {
        let mut accepted = self.0.write().unwrap_or_else(PoisonError::into_inner);
        accepted.generations = generations;
    }

    #[cfg(test)]
    pub(super) fn set_recheck_interval(&self, interval: Duration) {
        self.0.write().unwrap().recheck_interval = Some(interval);
    }

    /// Returns `None` if the peer has presented no certificate.
    pub(super) fn presented(&self, connection: &quinn::Connection) -> Option<Presented> {
        let shown = connection.peer_identity()?;
        let certificate = shown
            .downcast_ref::<Vec<CertificateDer<'static>>>()?
            .first()?;
        let accepted = self.0.read().unwrap_or_else(PoisonError::into_inner);
        Some(Presented {
            node: verify::node_in(certificate)?,
            generation: verify::generation_in(certificate),
            digest: sha256(certificate),
            issuer: verify::issuer_of(certificate, &accepted.authorities).map(<[u8]>::to_vec),
            trust: self.clone(),
        })
    }
}

impl Presented {
    pub(super) fn recheck_interval(&self) -> Duration {
        let accepted = self.trust.0.read().unwrap_or_else(PoisonError::into_inner);
        accepted.recheck_interval.unwrap_or(RECHECK_INTERVAL)
    }

    /// A higher generation counts, because a node uses its certificate before the log has it, and this node may lag.
    pub(super) fn is_current(&self) -> bool {
        let accepted = self.trust.0.read().unwrap_or_else(PoisonError::into_inner);
        let is_latest = |&(generation, digest): &(u32, [u8; 32])| {
            self.generation > generation || self.digest == digest
        };
        self.issuer
            .as_ref()
            .is_some_and(|issuer| accepted.authorities.contains(issuer))
            && accepted.generations.get(&self.node).is_none_or(is_latest)
    }
}
