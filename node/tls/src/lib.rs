//! Verifies the TLS servers outside the cluster: receivers, S3, OpenID Connect providers and image mirrors.

mod certificate;
mod http;
#[cfg(test)]
mod tests;
mod verifier;

pub use certificate::expiry;
pub use http::http_agent;
pub use verifier::Verifier;
