//! API tokens. A token's text is `godwit-token1_` and the base64url of the SHA-256 of the cluster's CA certificate, by which
//! a client verifies the node before it sends the token, and of 32 random bytes. The cluster stores only its SHA-256.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use data_encoding::BASE64URL_NOPAD;
use ring::rand::{SecureRandom, SystemRandom};
use rustls::version::TLS13;

use super::credentials::sha256;
use super::verify::{AnyNode, VerifyError, ca_protocol, provider};
use super::{IdentityError, KnownNodes};

/// The credential of an identity.
#[derive(Clone, PartialEq, Eq)]
pub struct ApiToken {
    authority: [u8; 32],
    secret: [u8; 32],
}

impl ApiToken {
    /// How the text of every token begins.
    pub const PREFIX: &str = "godwit-token1_";

    /// Creates a token for the cluster whose CA certificate has this SHA-256.
    ///
    /// # Errors
    /// The kernel provides no random bytes.
    pub fn generate(authority: [u8; 32]) -> Result<Self, IdentityError> {
        let mut secret = [0; 32];
        SystemRandom::new()
            .fill(&mut secret)
            .map_err(|_| IdentityError::Random)?;
        Ok(Self { authority, secret })
    }

    /// The token as text, which is secret.
    #[must_use]
    pub fn to_text(&self) -> String {
        format!(
            "{}{}",
            Self::PREFIX,
            BASE64URL_NOPAD.encode(&[self.authority, self.secret].concat())
        )
    }

    /// What the cluster stores.
    #[must_use]
    pub fn digest(&self) -> [u8; 32] {
        sha256(self.to_text().as_bytes())
    }

    /// The TLS configuration for calls to a node of the token's cluster. With `known`, the node must be pinned there.
    ///
    /// # Errors
    /// The TLS library does not support TLS 1.3.
    pub fn to_tls(&self, known: Option<KnownNodes>) -> Result<rustls::ClientConfig, VerifyError> {
        let mut tls = rustls::ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(AnyNode::pinned(self.authority, known)))
            .with_no_client_auth();
        tls.alpn_protocols = vec![b"http/1.1".to_vec(), ca_protocol(&self.authority)];
        // A resumed session would not check the certificate.
        tls.resumption = rustls::client::Resumption::disabled();
        Ok(tls)
    }
}

impl FromStr for ApiToken {
    type Err = IdentityError;

    fn from_str(text: &str) -> Result<Self, IdentityError> {
        let encoded = text.trim().strip_prefix(Self::PREFIX);
        let bytes = encoded.and_then(|encoded| BASE64URL_NOPAD.decode(encoded.as_bytes()).ok());
        match bytes.unwrap_or_default().as_chunks() {
            (&[authority, secret], []) => Ok(Self { authority, secret }),
            _ => Err(IdentityError::ApiToken),
        }
    }
}

impl fmt::Debug for ApiToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ApiToken")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_api_token_is_read_as_it_was_written_and_is_never_logged() {
        let token = ApiToken::generate([7; 32]).unwrap();
        let text = token.to_text();
        assert_eq!(text.len(), 100);
        let read: ApiToken = format!(" {text}\r\n").parse().unwrap();
        assert_eq!(read.digest(), token.digest());
        let other = ApiToken::generate([7; 32]).unwrap();
        assert_ne!(other.digest(), token.digest());
        assert_eq!(format!("{token:?}"), "ApiToken");
        for wrong in [
            "",
            ApiToken::PREFIX,
            &text[1..],
            &text[..98],
            &format!("{text}AA"),
        ] {
            assert!(wrong.parse::<ApiToken>().is_err(), "{wrong}");
        }
    }
}
