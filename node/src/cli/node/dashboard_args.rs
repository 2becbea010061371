//! The options of `godwit node` for the dashboard over HTTPS.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

use clap::Args;
use godwit_daemon::config::{DataDir, NodeConfig};
use godwit_daemon::dashboard::{Router, Server, Serving};
use godwit_dashboard::{HttpsDashboard, HttpsOptions, OidcOptions};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_system::address;
use tokio::sync::watch;

#[derive(Args, Debug)]
pub(crate) struct DashboardArgs {
    /// Serve the dashboard over HTTPS on this address (TCP). This and the following options override `dashboard` in the node's
    /// config.json
    #[arg(long, value_name = "ADDRESS:PORT", value_parser = address::to_listen)]
    dashboard_listen: Option<SocketAddr>,
    /// PEM file with the dashboard's certificate and its chain; reloaded when it changes [default: self-signed]
    #[arg(long, value_name = "FILE")]
    dashboard_cert: Option<PathBuf>,
    /// PEM file with the private key of that certificate
    #[arg(long, value_name = "FILE")]
    dashboard_key: Option<PathBuf>,
    /// URL at which browsers reach the dashboard; required for OpenID Connect
    #[arg(long, value_name = "URL")]
    dashboard_url: Option<String>,
    /// IP address of a reverse proxy whose X-Forwarded-For header names the browser; repeatable
    #[arg(long, value_name = "ADDRESS")]
    dashboard_trusted_proxy: Vec<IpAddr>,
    /// Issuer URL of an OpenID Connect provider for logins to the dashboard
    #[arg(long, value_name = "URL")]
    oidc_issuer: Option<String>,
    /// Client ID of the dashboard at that provider
    #[arg(long, value_name = "ID")]
    oidc_client_id: Option<String>,
    /// File with the client secret
    #[arg(long, value_name = "FILE")]
    oidc_client_secret_file: Option<PathBuf>,
    /// PEM file with the CAs that verify the provider [default: those of the host]
    #[arg(long, value_name = "FILE")]
    oidc_ca: Option<PathBuf>,
    /// Audience that an ID token may have besides the client ID; repeatable
    #[arg(long, value_name = "AUDIENCE")]
    oidc_trusted_audience: Vec<String>,
    /// Allow only users of this Google Workspace domain (the claim `hd`); repeatable
    #[arg(long, value_name = "DOMAIN")]
    oidc_hosted_domain: Vec<String>,
    /// Scope to request besides `openid` and `email`, such as `groups`; repeatable
    #[arg(long, value_name = "SCOPE")]
    oidc_scope: Vec<String>,
    /// Claim that lists a user's groups; dots select a nested claim [default: groups]
    #[arg(long, value_name = "CLAIM")]
    oidc_groups_claim: Option<String>,
}

#[derive(Debug)]
struct Dashboard(HttpsDashboard);

impl Server for Dashboard {
    fn start(&self, api: Router, stop: watch::Receiver<bool>) -> Result<Serving, CodedError> {
        Ok(Box::pin(self.0.start(api, stop)?))
    }

    fn certificate(&self) -> Option<Vec<u8>> {
        self.0.certificate()
    }

    fn provider_certificates(&self) -> &[Vec<u8>] {
        self.0.provider_certificates()
    }
}

impl DashboardArgs {
    /// The address on the command line.
    pub(crate) const fn listen(&self) -> Option<SocketAddr> {
        self.dashboard_listen
    }

    /// Checks the options and their files. `None` if the node serves no dashboard.
    pub(crate) fn server(&self, data: &DataDir) -> Result<Option<Arc<dyn Server>>, CodedError> {
        let config = NodeConfig::load(data)?;
        let stored = config.dashboard;
        let Some(listen) = self.dashboard_listen.or(stored.listen) else {
            let is_used = self.dashboard_cert.is_some()
                || self.dashboard_url.is_some()
                || !self.dashboard_trusted_proxy.is_empty()
                || self.has_oidc_option();
            return match is_used {
                true => missing("the dashboard has no address", "--dashboard-listen"),
                false => Ok(None),
            };
        };
        let certificate = match (
            self.dashboard_cert.clone().or(stored.cert),
            self.dashboard_key.clone().or(stored.key),
        ) {
            (Some(cert), Some(key)) => Some((cert, key)),
            (None, None) => None,
            (Some(_), None) => {
                return missing("the dashboard's certificate has no key", "--dashboard-key");
            }
            (None, Some(_)) => {
                return missing("the dashboard's key has no certificate", "--dashboard-cert");
            }
        };
        let oidc = match (
            self.oidc_issuer.clone().or(stored.oidc_issuer),
            self.oidc_client_id.clone().or(stored.oidc_client_id),
        ) {
            (Some(issuer), Some(client_id)) => Some(OidcOptions {
                issuer,
                client_id,
                client_secret_file: self
                    .oidc_client_secret_file
                    .clone()
                    .or(stored.oidc_client_secret_file),
                ca: self.oidc_ca.clone().or(stored.oidc_ca),
                trusted_audiences: given_or(
                    &self.oidc_trusted_audience,
                    stored.oidc_trusted_audiences,
                ),
                hosted_domains: given_or(&self.oidc_hosted_domain, stored.oidc_hosted_domains),
                scopes: given_or(&self.oidc_scope, stored.oidc_scopes),
                groups_claim: self.oidc_groups_claim.clone().or(stored.oidc_groups_claim),
            }),
            (None, None) if !self.has_oidc_option() => None,
            (Some(_), None) => {
                return missing("OpenID Connect needs a client ID", "--oidc-client-id");
            }
            (None, _) => {
                return missing("OpenID Connect needs an issuer", "--oidc-issuer");
            }
        };
        let dashboard = HttpsDashboard::new(HttpsOptions {
            listen,
            node_name: config.name,
            directory: data.dashboard(),
            certificate,
            url: self.dashboard_url.clone().or(stored.url),
            oidc,
            trusted_proxies: given_or(&self.dashboard_trusted_proxy, stored.trusted_proxies),
        })?;
        Ok(Some(Arc::new(Dashboard(dashboard))))
    }

    fn has_oidc_option(&self) -> bool {
        self.oidc_issuer.is_some()
            || self.oidc_groups_claim.is_some()
            || !self.oidc_trusted_audience.is_empty()
            || !self.oidc_hosted_domain.is_empty()
            || !self.oidc_scope.is_empty()
    }
}

fn given_or<T: Clone>(given: &[T], stored: Vec<T>) -> Vec<T> {
    if given.is_empty() {
        stored
    } else {
        given.to_vec()
    }
}

fn missing<T>(text: &str, option: &str) -> Result<T, CodedError> {
    let fix = format!("add {option}, or its field of `dashboard` in the node's config.json");
    Err(CodedError::new(ErrorCode::ConfigInvalid, text).with_fix(fix))
}
