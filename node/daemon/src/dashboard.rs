//! The settings of the dashboard, and how the daemon starts it. Its server is in a crate above this one.

use std::fmt::Debug;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::pin::Pin;

pub use godwit_api::Router;
use godwit_proto::codes::CodedError;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

/// The dashboard that a node serves over HTTPS.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "DashboardSettings")]
pub struct Settings {
    /// The TCP address of the dashboard. Off by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub listen: Option<SocketAddr>,
    /// A PEM file with the certificate, followed by its chain. The default is a self-signed certificate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cert: Option<PathBuf>,
    /// A PEM file with the private key of the certificate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<PathBuf>,
    /// The URL at which browsers reach the dashboard. Required for OpenID Connect.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub url: Option<String>,
    /// The issuer URL of an OpenID Connect provider.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub oidc_issuer: Option<String>,
    /// The dashboard's client ID at the provider.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub oidc_client_id: Option<String>,
    /// A file with the client secret. A public client has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub oidc_client_secret_file: Option<PathBuf>,
    /// A PEM file with the CAs that verify the provider, instead of the host's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub oidc_ca: Option<PathBuf>,
    /// The audiences that an ID token may have besides the client ID.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub oidc_trusted_audiences: Vec<String>,
    /// The Google Workspace domains (the claim `hd`) whose users may log in. The default is any user.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub oidc_hosted_domains: Vec<String>,
    /// The scopes to request besides `openid` and `email`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub oidc_scopes: Vec<String>,
    /// The claim that lists a user's groups. The default is `groups`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub oidc_groups_claim: Option<String>,
    /// The IP addresses of reverse proxies whose `X-Forwarded-For` header is trusted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub trusted_proxies: Vec<IpAddr>,
}

impl Settings {
    pub(crate) fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// A server that runs until it is told to stop.
pub type Serving = Pin<Box<dyn Future<Output = ()> + Send>>;

/// The server of the dashboard.
pub trait Server: Debug + Send + Sync {
    /// Opens its port. It reaches the cluster only through `api`.
    ///
    /// # Errors
    /// The port cannot be opened, or the certificate cannot be used.
    fn start(&self, api: Router, stop: watch::Receiver<bool>) -> Result<Serving, CodedError>;

    /// The certificate that it presents, in DER, once it has started.
    fn certificate(&self) -> Option<Vec<u8>>;

    /// The configured certificates that verify its OpenID Connect provider, in DER.
    fn provider_certificates(&self) -> &[Vec<u8>];
}
