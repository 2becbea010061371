//! Verifies the TLS servers outside the cluster: receivers, S3, OpenID Connect providers and image mirrors.

mod certificate;
mod http;
#[cfg(test)]
mod tests;
mod verifier;

pub use certificate::expiry;
pub use http::http_agent;
pub use verifier::Verifier;

/// The algorithms of all TLS connections outside the cluster.
#[must_use]
#[expect(deprecated, reason = "decision 5")]
pub fn crypto_provider() -> rustls::crypto::CryptoProvider {
    rustls::crypto::ring::default_provider()
}
