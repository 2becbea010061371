//! The rules by which a server's certificate is accepted.

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{self, WebPkiSupportedAlgorithms};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};

use crate::certificate::Fields;

/// Accepts a certificate that a trusted CA has issued, or that is itself trusted.
///
/// The second case is that of `openssl req -x509`, which marks the server's certificate as a CA and may name the host only in
/// the subject. The Web PKI rules reject both. The dates, the purpose and the host name are checked in either case.
#[derive(Debug)]
pub struct Verifier {
    trusted: Vec<CertificateDer<'static>>,
    roots: RootCertStore,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Verifier {
    /// Trusts only `trusted`, or the host's CA certificates for `None`.
    #[must_use]
    pub fn new(trusted: Option<Vec<CertificateDer<'static>>>) -> Self {
        let trusted = trusted.unwrap_or_else(|| rustls_native_certs::load_native_certs().certs);
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(trusted.iter().cloned());
        Self {
            trusted,
            roots,
            algorithms: crate::crypto_provider().signature_verification_algorithms,
        }
    }

    /// Verifies the chain of a completed handshake with `host`, for a library that takes no verifier.
    ///
    /// # Errors
    /// The server is not trusted.
    pub fn verify_chain(&self, host: &str, chain: &[CertificateDer<'_>]) -> Result<(), Error> {
        let name = ServerName::try_from(host).map_err(|_| Error::UnsupportedNameType)?;
        let (own, intermediates) = chain.split_first().ok_or(Error::NoCertificatesPresented)?;
        self.verify_server_cert(own, intermediates, &name, &[], UnixTime::now())
            .map(drop)
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let parsed = ParsedCertificate::try_from(own)?;
        let issued = verify_server_cert_signed_by_trust_anchor(
            &parsed,
            &self.roots,
            intermediates,
            now,
            self.algorithms.all,
        );
        if self.trusted.iter().any(|trusted| trusted == own) {
            // The library checks the dates before either of these.
            issued.or_else(|error| is_about_issuer(&error).then_some(()).ok_or(error))?;
            let fields = Fields::parse(own).ok_or(CertificateError::BadEncoding)?;
            if !fields.allows_servers {
                return Err(CertificateError::InvalidPurpose.into());
            }
            if !fields.names_only_in_subject(&name.to_str()) {
                verify_server_name(&parsed, name)?;
            }
        } else {
            // The marking as a CA is not what the user must fix.
            issued.map_err(|error| match is_about_issuer(&error) {
                true => CertificateError::UnknownIssuer.into(),
                false => error,
            })?;
            verify_server_name(&parsed, name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Whether the certificate was rejected for having no trusted issuer, or for being an issuer itself.
fn is_about_issuer(error: &Error) -> bool {
    match error {
        Error::InvalidCertificate(CertificateError::UnknownIssuer) => true,
        Error::InvalidCertificate(CertificateError::Other(other)) => {
            matches!(
                other.0.downcast_ref(),
                Some(webpki::Error::CaUsedAsEndEntity)
            )
        }
        _ => false,
    }
}
