//! TLS for the S3 client, and for the daemon's other HTTP clients.

use std::sync::Arc;

use rustls::pki_types::CertificateDer;
use ureq::tls::{Certificate, RootCerts, TlsConfig};

/// The TLS settings of an HTTP client that trusts only `roots`, or the host's CA certificates for `None`.
#[must_use]
pub fn http_tls_config(roots: Option<Vec<CertificateDer<'static>>>) -> TlsConfig {
    let roots = roots.unwrap_or_else(|| rustls_native_certs::load_native_certs().certs);
    let roots: Vec<_> = roots
        .iter()
        .map(|der| Certificate::from_der(der).to_owned())
        .collect();
    TlsConfig::builder()
        .unversioned_rustls_crypto_provider(Arc::new(rustls::crypto::ring::default_provider()))
        .root_certs(RootCerts::new_with_certs(&roots))
        .build()
}
