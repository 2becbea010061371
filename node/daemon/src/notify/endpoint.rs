//! The validated settings of a receiver.

use std::time::Duration;

use godwit_control_plane::problems::one_line;
use godwit_proto::api::{CreateReceiver, Notification, ReceiverType};
use godwit_tls::Verifier;
use rustls::RootCertStore;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use url::Url;

use super::{smtp, webhook};

pub(super) const IO_TIMEOUT: Duration = Duration::from_secs(20);
const MAX_ERROR_BYTES: usize = 300;

/// A message that the server has accepted.
#[derive(Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) struct Accepted {
    /// The recipients that it has rejected nevertheless, with its reasons.
    pub(super) rejected: Option<String>,
}

pub(super) struct Endpoint {
    pub(super) settings: CreateReceiver,
    pub(super) url: Url,
    /// Empty for those of the host.
    pub(super) roots: Vec<CertificateDer<'static>>,
}

impl Endpoint {
    /// Contacts nobody. The error quotes no secret.
    pub(super) fn new(settings: CreateReceiver) -> Result<Self, String> {
        // The parser would drop some of these silently.
        if settings
            .url
            .contains(|c: char| c.is_control() || c.is_whitespace())
        {
            return Err("the URL has white space or control characters".into());
        }
        let url = Url::parse(&settings.url).map_err(|error| format!("invalid URL: {error}"))?;
        if !url.username().is_empty() || url.password().is_some() {
            return Err("the user and the password must be given separately from the URL".into());
        }
        if settings.user.is_some() != settings.password.is_some() {
            return Err("a user and a password must be given together".into());
        }
        let roots = match &settings.ca {
            None => Vec::new(),
            Some(_) if matches!(url.scheme(), "http" | smtp::PLAIN) => {
                return Err("a CA requires a URL with TLS".into());
            }
            Some(pem) => {
                parse_roots(pem).ok_or("the CA must consist of certificates in PEM format")?
            }
        };
        let endpoint = Self {
            settings,
            url,
            roots,
        };
        match endpoint.settings.kind {
            ReceiverType::Smtp => smtp::check(&endpoint)?,
            _ => webhook::check(&endpoint)?,
        }
        Ok(endpoint)
    }

    /// Blocks until the server has accepted the message.
    pub(super) fn send(&self, message: &Notification) -> Result<Accepted, String> {
        let sent = match self.settings.kind {
            ReceiverType::Smtp => smtp::send(self, message),
            _ => webhook::send(self, message).map(|()| Accepted::default()),
        };
        let rejected = sent.map_err(|error| self.redact(error))?.rejected;
        Ok(Accepted {
            rejected: rejected.map(|text| self.redact(text)),
        })
    }

    pub(super) fn verifier(&self) -> Verifier {
        // Reading the host's CA certificates takes time.
        let uses_host_roots = self.roots.is_empty() && self.url.scheme() != "http";
        Verifier::new((!uses_host_roots).then(|| self.roots.clone()))
    }

    pub(super) fn host(&self) -> &str {
        self.url
            .host_str()
            .unwrap_or_default()
            .trim_matches(['[', ']'])
    }

    /// Errors go into the cluster's state. With some webhook services, even the host name is the secret.
    fn redact(&self, mut error: String) -> String {
        let secrets = [
            self.settings.password.as_deref(),
            self.settings.token.as_deref(),
            self.url.query(),
            Some(self.url.path()),
            Some(self.host()),
        ];
        for secret in secrets
            .into_iter()
            .flatten()
            .filter(|secret| secret.len() > 1)
        {
            error = error.replace(secret, "***");
        }
        one_line(&error, MAX_ERROR_BYTES)
    }
}

fn parse_roots(pem: &str) -> Option<Vec<CertificateDer<'static>>> {
    let roots: Vec<_> = CertificateDer::pem_slice_iter(pem.as_bytes())
        .collect::<Result<_, _>>()
        .ok()?;
    let (valid, invalid) = RootCertStore::empty().add_parsable_certificates(roots.iter().cloned());
    (valid > 0 && invalid == 0).then_some(roots)
}
