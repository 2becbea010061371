//! Verifies certificates in TLS.
//!
//! Every certificate is checked against the authority, with its validity period and its key usage.
//! Its name must also be of the right kind: a client's certificate is never accepted for a node.

use std::sync::Arc;
use std::time::Duration;

use data_encoding::HEXLOWER;
use godwit_proto::id::NodeId;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, OtherError, RootCertStore,
    SignatureScheme,
};

use super::{GENERATION_DOMAIN, IDENTITY_NAME, KnownNodes, client_of, name_of, node_of};

/// The year 9999, after which no certificate expires (RFC 5280, section 4.1.2.5).
const FAR_FUTURE: Duration = Duration::from_secs(253_402_300_799);

/// The reasons why a TLS configuration cannot be made.
#[derive(Debug, thiserror::Error)]
pub enum VerifyError {
    /// The TLS library rejects a certificate.
    #[error("the TLS library rejected this certificate")]
    Rustls(#[from] rustls::Error),
    /// The authority's certificate cannot be used to verify others.
    #[error("the CA certificate cannot be used to verify other certificates")]
    Verifier(#[from] rustls::server::VerifierBuilderError),
}

/// The cryptography provider of all connections.
#[must_use]
#[expect(deprecated, reason = "decision 5")]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// Returns a certificate store with only this authority.
///
/// # Errors
/// It is not a certificate.
pub fn roots(authority: &[u8]) -> Result<Arc<RootCertStore>, VerifyError> {
    roots_of(&[authority])
}

/// Returns a certificate store with these authorities.
///
/// # Errors
/// One is not a certificate.
pub fn roots_of(authorities: &[impl AsRef<[u8]>]) -> Result<Arc<RootCertStore>, VerifyError> {
    let mut roots = RootCertStore::empty();
    for authority in authorities {
        roots.add(CertificateDer::from(authority.as_ref()))?;
    }
    Ok(Arc::new(roots))
}

/// Returns the one of the `trusted` CAs that issued a valid certificate of a node or a client.
#[must_use]
pub fn issuer_of<'a>(certificate: &CertificateDer<'_>, trusted: &'a [Vec<u8>]) -> Option<&'a [u8]> {
    let has_issued = |authority: &&[u8]| {
        Clients::new(&[*authority], |_| true).is_ok_and(|any| {
            any.verify_client_cert(certificate, &[], UnixTime::now())
                .is_ok()
        })
    };
    trusted.iter().map(Vec::as_slice).find(has_issued)
}

/// Returns the generation of a node's certificate. The first one has 0.
#[must_use]
pub fn generation_in(certificate: &CertificateDer<'_>) -> u32 {
    let parse = |name: &str| {
        name.strip_prefix('g')?
            .strip_suffix(GENERATION_DOMAIN)?
            .parse::<u32>()
            .ok()
    };
    let certificate = webpki::EndEntityCert::try_from(certificate).ok();
    let found = certificate.and_then(|certificate| certificate.valid_dns_names().find_map(parse));
    found.unwrap_or(0)
}

/// The ALPN name by which an API client says which CA it trusts. It is never selected as the protocol.
pub(super) fn ca_protocol(authority: &[u8; 32]) -> Vec<u8> {
    format!("godwit-ca/{}", HEXLOWER.encode(&authority[..8])).into_bytes()
}

/// Returns the node that a certificate was issued for.
#[must_use]
pub fn node_in(certificate: &CertificateDer<'_>) -> Option<NodeId> {
    let certificate = webpki::EndEntityCert::try_from(certificate).ok()?;
    let mut names = certificate.valid_dns_names();
    names.find_map(node_of)
}

/// Returns the client that a certificate was issued for.
#[must_use]
pub fn client_in(certificate: &CertificateDer<'_>) -> Option<String> {
    let certificate = webpki::EndEntityCert::try_from(certificate).ok()?;
    let mut names = certificate.valid_dns_names();
    names.find_map(client_of).map(str::to_owned)
}

fn is_of_identity(certificate: &CertificateDer<'_>) -> bool {
    let certificate = webpki::EndEntityCert::try_from(certificate);
    certificate.is_ok_and(|certificate| {
        certificate
            .valid_dns_names()
            .any(|name| name == IDENTITY_NAME)
    })
}

/// Verifies connecting peers: their certificate must be signed by the authority and have a name of
/// the right kind.
#[derive(Debug)]
pub struct Clients {
    inner: Arc<dyn ClientCertVerifier>,
    is_right: fn(&CertificateDer<'_>) -> bool,
}

impl Clients {
    /// Accepts nodes, and peers without a certificate.
    ///
    /// # Errors
    /// The authority's certificate cannot be used.
    pub fn nodes_or_nobody(authority: &[u8]) -> Result<Self, VerifyError> {
        Self::nodes_under(&[authority])
    }

    /// As [`Clients::nodes_or_nobody`], with several authorities.
    pub(crate) fn nodes_under(authorities: &[impl AsRef<[u8]>]) -> Result<Self, VerifyError> {
        Self::new(authorities, |certificate| node_in(certificate).is_some())
    }

    /// Accepts clients of the API, and peers without a certificate, which may have a token.
    ///
    /// # Errors
    /// The authority's certificate cannot be used.
    pub fn of_the_api(authority: &[u8]) -> Result<Self, VerifyError> {
        Self::of_the_api_under(&[authority])
    }

    /// As [`Clients::of_the_api`], with several authorities.
    ///
    /// # Errors
    /// An authority's certificate cannot be used.
    pub fn of_the_api_under(authorities: &[impl AsRef<[u8]>]) -> Result<Self, VerifyError> {
        Self::new(authorities, |certificate| {
            client_in(certificate).is_some() || is_of_identity(certificate)
        })
    }

    fn new(
        authorities: &[impl AsRef<[u8]>],
        is_right: fn(&CertificateDer<'_>) -> bool,
    ) -> Result<Self, VerifyError> {
        let builder =
            WebPkiClientVerifier::builder_with_provider(roots_of(authorities)?, provider());
        let inner = builder.allow_unauthenticated().build()?;
        Ok(Self { inner, is_right })
    }

    /// When a certificate that this accepts expires, in seconds since 1970.
    #[must_use]
    pub fn end_of(&self, certificate: &CertificateDer<'_>) -> Option<u64> {
        // The TLS library tells it only in the refusal of an expired certificate.
        let late = UnixTime::since_unix_epoch(FAR_FUTURE);
        match self.inner.verify_client_cert(certificate, &[], late) {
            Err(rustls::Error::InvalidCertificate(CertificateError::ExpiredContext {
                not_after,
                ..
            })) => Some(not_after.as_secs()),
            _ => None,
        }
    }
}

impl ClientCertVerifier for Clients {
    fn client_auth_mandatory(&self) -> bool {
        self.inner.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.inner.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let verified = self
            .inner
            .verify_client_cert(certificate, intermediates, now)?;
        match (self.is_right)(certificate) {
            true => Ok(verified),
            false => Err(CertificateError::ApplicationVerificationFailure.into()),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.inner
            .verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.inner
            .verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}

/// Accepts the certificate of any node of the cluster whose authority's certificate has this SHA-256, except a worker's.
#[derive(Debug)]
pub struct AnyNode {
    authority: [u8; 32],
    known: Option<KnownNodes>,
}

impl AnyNode {
    /// Accepts nodes of the cluster with this authority.
    #[must_use]
    pub const fn of(authority: [u8; 32]) -> Self {
        Self {
            authority,
            known: None,
        }
    }

    /// With `known`, accepts only the nodes that are pinned there.
    pub(super) const fn pinned(authority: [u8; 32], known: Option<KnownNodes>) -> Self {
        Self { authority, known }
    }
}

impl ServerCertVerifier for AnyNode {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let authority = intermediates
            .iter()
            .find(|certificate| super::credentials::sha256(certificate) == self.authority)
            .ok_or(CertificateError::UnknownIssuer)?;
        // A worker would learn the client's token.
        let node = node_in(certificate).filter(|node| !node.is_worker());
        let node = node.ok_or(CertificateError::NotValidForName)?;
        let broken = |error: VerifyError| {
            rustls::Error::from(CertificateError::Other(OtherError(Arc::new(error))))
        };
        let roots = roots(authority).map_err(broken)?;
        let verifier = WebPkiServerVerifier::builder_with_provider(roots, provider())
            .build()
            .map_err(|error| broken(error.into()))?;
        let name =
            ServerName::try_from(name_of(node)).map_err(|_| CertificateError::NotValidForName)?;
        verifier.verify_server_cert(certificate, &[], &name, ocsp, now)
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(rustls::Error::General("only TLS 1.3 is supported".into()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let valid = rustls::crypto::verify_tls13_signature(
            message,
            certificate,
            signature,
            &provider().signature_verification_algorithms,
        )?;
        // Only now: anyone can present a copy of a certificate, and that must not pin it.
        if let Some(known) = &self.known {
            let checked = known.check(&self.authority, certificate);
            checked.map_err(|error| rustls::Error::Other(OtherError(Arc::new(error))))?;
        }
        Ok(valid)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        provider()
            .signature_verification_algorithms
            .supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::{Authority, Credentials, sha256};

    #[test]
    fn a_client_does_not_accept_a_worker_as_its_server() {
        let authority = Authority::generate().unwrap();
        let verifier = AnyNode::of(sha256(authority.certificate()));
        let accepts = |node| {
            let chain = Credentials::first(node, &authority).unwrap().chain();
            let name = ServerName::try_from("godwit").unwrap();
            verifier
                .verify_server_cert(&chain[0], &chain[1..], &name, &[], UnixTime::now())
                .is_ok()
        };
        let node = NodeId::from_bytes([1; 16]);
        assert!(accepts(node));
        assert!(!accepts(node.for_worker()));
    }
}
