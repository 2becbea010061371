//! The dashboard as a node serves it: over HTTPS, for many users (`docs/spec/access.md`).
//!
//! ```text
//! browser --TLS--> Origin? --> /login, /oidc/... --> the API's gate --> a session
//!                          --> cookie and secret? --> a pipe to the API, with the session's own credential
//! ```
//!
//! The server has no rights of its own. A browser sends its cookies to every port of a host, and a VM can publish a port
//! on its node, so a request also needs the session's secret, which only the page's own origin can read.

mod certificate;
mod claims;
mod cookie;
mod forwarded;
mod login;
mod oidc;
mod provider;
mod session;
#[cfg(test)]
mod tests;
mod visit;

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use axum::Router;
use axum::extract::{Request, State as Of};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use axum::routing::{get, post};
use godwit_api::{ApiError, Connection, HttpsSocket};
use godwit_proto::codes::{CodedError, ErrorCode};
use openidconnect::url::Url;
use tokio::sync::{Semaphore, watch};

use self::certificate::Certificate;
use self::cookie::Cookies;
use self::provider::Provider;
use self::session::Sessions;
use self::visit::Pipes;
pub(crate) use self::visit::{Visit, is_rejection};
use crate::server::{App, Mode, PATIENCE, routes};

/// The options of a node's dashboard.
#[derive(Clone, Debug)]
pub struct HttpsOptions {
    /// The TCP address.
    pub listen: SocketAddr,
    /// The node's name, for a self-signed certificate.
    pub node_name: String,
    /// Where a self-signed certificate is stored.
    pub directory: PathBuf,
    /// The PEM files of the operator's certificate chain and key.
    pub certificate: Option<(PathBuf, PathBuf)>,
    /// The URL at which browsers reach the dashboard.
    pub url: Option<String>,
    /// The OpenID Connect provider.
    pub oidc: Option<OidcOptions>,
    /// The reverse proxies whose `X-Forwarded-For` is trusted.
    pub trusted_proxies: Vec<IpAddr>,
}

/// An OpenID Connect provider, and the dashboard's registration there.
#[derive(Clone, Debug, Default)]
pub struct OidcOptions {
    /// The issuer URL.
    pub issuer: String,
    /// The client ID.
    pub client_id: String,
    /// The file with the client secret.
    pub client_secret_file: Option<PathBuf>,
    /// The PEM file with the CAs that verify the provider.
    pub ca: Option<PathBuf>,
    /// The audiences that an ID token may have besides the client ID.
    pub trusted_audiences: Vec<String>,
    /// If there are any, the claim `hd` must be one of them.
    pub hosted_domains: Vec<String>,
    /// The scopes besides `openid` and `email`.
    pub scopes: Vec<String>,
    /// The claim with the user's groups, if it is not `groups`.
    pub groups_claim: Option<String>,
}

/// A node's dashboard whose options are valid.
#[derive(Debug)]
pub struct HttpsDashboard {
    options: HttpsOptions,
    url: Option<Url>,
    provider: Option<Arc<Provider>>,
    served: std::sync::OnceLock<Arc<Certificate>>,
}

/// What the requests of all browsers share.
pub(crate) struct Site {
    api: Router,
    pipes: Pipes,
    sessions: Sessions,
    cookies: Cookies,
    /// That of the configured URL.
    origin: Option<String>,
    provider: Option<Arc<Provider>>,
    exports: Arc<Semaphore>,
    trusted_proxies: Vec<IpAddr>,
}

/// The `Host` of a request over TLS. It can be put in a header.
#[derive(Clone)]
pub(crate) struct SecureHost(pub(crate) String);

impl HttpsDashboard {
    /// Checks the options and reads their files. Writes nothing, and contacts nobody.
    ///
    /// # Errors
    /// A URL or a file is invalid.
    pub fn new(options: HttpsOptions) -> Result<Self, CodedError> {
        let url = options.url.as_deref().map(parse_url).transpose()?;
        if let Some((chain, key)) = &options.certificate {
            Certificate::load(chain, key)?;
        }
        let provider = match (&options.oidc, &url) {
            (Some(oidc), Some(url)) => Some(Arc::new(Provider::new(oidc, url)?)),
            (Some(_), None) => {
                return Err(invalid(
                    "OpenID Connect needs the URL of the dashboard",
                    "add --dashboard-url https://HOST:PORT",
                ));
            }
            (None, _) => None,
        };
        Ok(Self {
            options,
            url,
            provider,
            served: std::sync::OnceLock::new(),
        })
    }

    /// The certificate that browsers get, in DER, once the dashboard has started.
    #[must_use]
    pub fn certificate(&self) -> Option<Vec<u8>> {
        Some(self.served.get()?.der())
    }

    /// The configured certificates that verify the OpenID Connect provider, in DER.
    #[must_use]
    pub fn provider_certificates(&self) -> &[Vec<u8>] {
        self.provider
            .as_ref()
            .map_or(&[], |provider| &provider.trusted)
    }

    /// Opens the port, and returns the server, which ends when `stop` becomes true or is dropped. Must be called within a
    /// runtime.
    ///
    /// # Errors
    /// The port cannot be opened, or the certificate cannot be read or created.
    pub fn start(
        &self,
        api: Router,
        stop: watch::Receiver<bool>,
    ) -> Result<impl Future<Output = ()> + Send + use<>, CodedError> {
        let HttpsOptions {
            listen,
            node_name,
            directory,
            ..
        } = &self.options;
        let certificate = Arc::new(match &self.options.certificate {
            Some((chain, key)) => Certificate::load(chain, key)?,
            None => {
                let mut names = vec![node_name.clone(), listen.ip().to_string()];
                let host = self.url.as_ref().and_then(Url::host_str);
                names.extend(host.map(|host| host.trim_matches(['[', ']']).to_owned()));
                Certificate::self_signed(directory, names)?
            }
        });
        let socket =
            HttpsSocket::bind(*listen, certificate.clone().into_tls()).map_err(|error| {
                let text = format!("cannot listen on {listen} (TCP) for the dashboard: {error}");
                CodedError::new(ErrorCode::Other, text)
                    .with_fix("choose another address with --dashboard-listen")
            })?;
        self.served.get_or_init(|| certificate.clone());
        let sha256 = certificate.fingerprint();
        tracing::info!(address = %listen, %sha256, "the dashboard is available over HTTPS");
        let (pipes, accepted) = Pipes::new();
        let site = Arc::new(Site {
            api: api.clone(),
            pipes,
            sessions: Sessions::default(),
            cookies: Cookies::new(listen.port()),
            origin: self
                .url
                .as_ref()
                .map(|url| url.origin().ascii_serialization()),
            provider: self.provider.clone(),
            exports: Arc::new(Semaphore::new(1)),
            trusted_proxies: self.options.trusted_proxies.clone(),
        });
        let router = router(site);
        Ok(async move {
            let browsers = godwit_api::serve_patiently(PATIENCE, router, socket, stop.clone());
            let sessions = godwit_api::serve(api, accepted, stop.clone());
            tokio::join!(browsers, sessions, certificate.reload_until(stop));
        })
    }
}

impl Site {
    /// The session of a request that has both its cookie and its secret.
    pub(crate) fn visit(
        self: &Arc<Self>,
        headers: &HeaderMap,
        connection: &Connection,
    ) -> Result<Visit, ApiError> {
        let cookie = self.cookies.session.read(headers).unwrap_or_default();
        let session = self.sessions.find(cookie, Instant::now());
        let session = session
            .filter(|session| session.auth.admits(headers))
            .ok_or_else(logged_out)?;
        session.touch(Instant::now());
        connection.settle();
        Ok(Visit::new(self.clone(), session, &connection.caller))
    }
}

fn router(site: Arc<Site>) -> Router {
    let logins: Router = Router::new()
        .route("/session", get(login::describe))
        .route("/login", post(login::with_token))
        .route("/logout", post(login::end))
        .route("/ui/session", post(login::exchange))
        .route("/oidc/start", get(oidc::start))
        .route(provider::CALLBACK, get(oidc::callback))
        .with_state(site.clone());
    let pages: Router = routes().with_state(App::new(Mode::Node(site.clone())));
    pages.merge(logins).layer(from_fn_with_state(site, guard))
}

async fn guard(
    Of(site): Of<Arc<Site>>,
    mut request: Request,
    next: Next,
) -> Result<Response, ApiError> {
    let host = check_origin(request.headers(), site.origin.as_deref())?;
    request.extensions_mut().insert(host);
    forwarded::identify_browser(&mut request, &site.trusted_proxies);
    let mut response = next.run(request).await;
    // Otherwise nginx delays streams, and copies downloads of volumes to its own disk.
    response
        .headers_mut()
        .insert("x-accel-buffering", HeaderValue::from_static("no"));
    Ok(response)
}

/// Rejects requests and WebSockets of other pages, including those on other ports, which `SameSite` lets through.
fn check_origin(headers: &HeaderMap, configured: Option<&str>) -> Result<SecureHost, ApiError> {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b".-_:[]".contains(&byte);
    let host = headers
        .get(header::HOST)
        .and_then(|host| host.to_str().ok());
    let host = host.filter(|host| !host.is_empty() && host.bytes().all(is_plain));
    let host = host.ok_or_else(|| ApiError::invalid("the Host header is missing or invalid"))?;
    let is_own = headers.get(header::ORIGIN).is_none_or(|origin| {
        let origin = origin.to_str().unwrap_or_default();
        origin.strip_prefix("https://") == Some(host) || Some(origin) == configured
    });
    if !is_own {
        let error = CodedError::new(ErrorCode::Denied, "this request comes from another site");
        return Err(error
            .with_fix("behind a proxy, set --dashboard-url to the URL that browsers use")
            .into());
    }
    Ok(SecureHost(host.into()))
}

fn parse_url(text: &str) -> Result<Url, CodedError> {
    let is_origin = |url: &Url| {
        url.scheme() == "https"
            && url.as_str() == format!("{}/", url.origin().ascii_serialization())
    };
    let url = Url::parse(text).ok().filter(is_origin);
    url.ok_or_else(|| {
        invalid(
            format!("{text:?} is not a valid dashboard URL"),
            "use https://HOST:PORT, without a path",
        )
    })
}

fn invalid(text: impl Into<String>, fix: &str) -> CodedError {
    CodedError::new(ErrorCode::ConfigInvalid, text).with_fix(fix)
}

fn logged_out() -> ApiError {
    let text = "this browser is not logged in, or its session has ended";
    let error = CodedError::new(ErrorCode::Unauthenticated, text);
    ApiError::with_status(StatusCode::UNAUTHORIZED, error.with_fix("log in again"))
}
