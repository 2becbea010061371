//! The rotation of node certificates and the replacement of the CA (`docs/spec/certificates.md`).
//!
//! CAs are identified by number. The CA with which the cluster was created is 0.

use rkyv::{Archive, Deserialize, Serialize};

use crate::id::{NodeId, Timestamp};
use crate::record;
use crate::record::Kind;

/// The CAs of a cluster.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterCa {
    /// The number of the current CA.
    pub number: u32,
    /// Its certificate, DER; `None` for CA 0, which every node has in its identity directory.
    pub certificate: Option<Vec<u8>>,
    /// The replacement that is in progress.
    pub replacement: Option<CaReplacement>,
}

/// A replacement of the CA.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct CaReplacement {
    /// The number of the new CA.
    pub number: u32,
    /// Its certificate, DER; `None` until the leader has created it.
    pub certificate: Option<Vec<u8>>,
    /// Whether all nodes trust it, so that it issues their certificates.
    pub is_issuing: bool,
}

impl ClusterCa {
    /// The certificate of the CA that issues node certificates; `None` for CA 0.
    #[must_use]
    pub fn issuer(&self) -> Option<&[u8]> {
        match &self.replacement {
            Some(new) if new.is_issuing => new.certificate.as_deref(),
            _ => self.certificate.as_deref(),
        }
    }
}

/// What a node has stored durably, as it reports it.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct CertificateReport {
    /// How often its certificate was renewed.
    pub generation: u32,
    /// The SHA-256 of the certificate that it presents to other nodes.
    pub digest: [u8; 32],
    /// The SHA-256 of the certificate that it presents to API clients of the same CA.
    pub api_digest: [u8; 32],
    /// The CA of these certificates; `None` if the cluster does not know it, as after a restore.
    pub issuer: Option<u32>,
    /// The newest CA that it trusts. A voter also has the key of that CA.
    pub prepared: u32,
}

/// The cluster's record of a node's certificate.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeCertificate {
    /// The node's last report.
    pub report: CertificateReport,
    /// When the generation last rose, or when the node joined.
    pub renewed: Timestamp,
    /// Whether a user has requested a rotation that has not happened yet.
    pub is_requested: bool,
}

impl super::Node {
    /// The record of its certificate. It is stored only once it differs from that of a new node.
    #[must_use]
    pub fn current_certificate(&self) -> NodeCertificate {
        let first = NodeCertificate {
            report: CertificateReport {
                generation: 0,
                digest: self.certificate,
                api_digest: self.certificate,
                issuer: Some(0),
                prepared: 0,
            },
            renewed: self.meta.created,
            is_requested: false,
        };
        self.rotation.as_deref().copied().unwrap_or(first)
    }
}

/// Commands about certificates. They require feature level 3.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum CertificateCommand {
    /// Ask a node to renew its certificate now.
    Rotate(NodeId),
    /// A node's report about itself.
    Report(NodeId, CertificateReport),
    /// Begin to replace the CA, or begin again if the new CA issues nothing yet.
    ReplaceCa,
    /// The leader has created the CA with this number and certificate, and has stored its key.
    AddCa(u32, Vec<u8>),
    /// Issue certificates with the new CA of this number, for which all nodes are prepared.
    SwitchCa(u32),
    /// Stop trusting the old CA.
    FinishCa,
}
record!(CertificateCommand, Kind::CertificateCommand, version = 1);
