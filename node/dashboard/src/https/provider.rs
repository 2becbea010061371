//! The OpenID Connect provider: the authorization code flow with PKCE.
//!
//! A login that has only begun takes no memory, so strangers cannot displace it. Its state, nonce and code verifier are
//! derived from the browser's cookie with a key that stays in this process.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{fmt, io};

use axum::http::{Request, header};
use data_encoding::BASE64URL_NOPAD;
use godwit_api::OidcClaims;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_system::log::Gate;
use godwit_system::random;
use godwit_tls::{Verifier, http_agent};
use openidconnect::core::{
    CoreAuthenticationFlow, CoreClient, CoreClientAuthMethod as AuthMethod,
    CoreJwsSigningAlgorithm as Algorithm, CoreProviderMetadata,
};
use openidconnect::url::{Host, Url};
use openidconnect::{
    AuthType, AuthorizationCode, ClientId, ClientSecret, CsrfToken, EndpointMaybeSet,
    EndpointNotSet, EndpointSet, HttpRequest, HttpResponse, IssuerUrl, Nonce, OAuth2TokenResponse,
    PkceCodeChallenge, PkceCodeVerifier, RedirectUrl, Scope, SyncHttpClient, TokenResponse,
};
use ring::hmac;
use serde_json::Value;
use ureq::Agent;

use super::certificate::{parse_chain, read_text};
use super::session::lock;
use super::{OidcOptions, claims, invalid};
use crate::auth::Secret;

pub(super) const CALLBACK: &str = "/oidc/callback";
/// How long a user may take at the provider.
pub(super) const LOGIN_TIME: Duration = Duration::from_mins(10);
/// How long the provider's endpoints and keys are cached. It may begin to use a new key at any time.
const CACHE_TIME: Duration = Duration::from_secs(10);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_RESPONSE_BYTES: u64 = 1 << 20;
/// The most logins that wait for the provider, in all and from one address.
const MAX_WAITING: usize = 32;
const MAX_WAITING_PER_ADDRESS: usize = 4;
/// Only those with a public key: with others, whoever has the client secret could sign.
const ALGORITHMS: [Algorithm; 9] = [
    Algorithm::RsaSsaPkcs1V15Sha256,
    Algorithm::RsaSsaPkcs1V15Sha384,
    Algorithm::RsaSsaPkcs1V15Sha512,
    Algorithm::RsaSsaPssSha256,
    Algorithm::RsaSsaPssSha384,
    Algorithm::RsaSsaPssSha512,
    Algorithm::EcdsaP256Sha256,
    Algorithm::EcdsaP384Sha384,
    Algorithm::EdDsa,
];

/// Fixes for the libraries' errors, which reach this module only as nested messages.
const FIXES: [(&str, &str); 6] = [
    (
        "UnknownIssuer",
        "pass the provider's CA or self-signed certificate to the node with --oidc-ca",
    ),
    (
        "unexpected issuer URI",
        "set --oidc-issuer to the provider's exact issuer, including any final slash",
    ),
    (
        "not a trusted audience",
        "allow that audience with --oidc-trusted-audience",
    ),
    (
        "Disallowed signature algorithm",
        "select an RSA, P-256, P-384 or Ed25519 signing key at the provider",
    ),
    (
        "invalid_client",
        "check the client ID and secret, and allow client_secret_basic at the provider",
    ),
    (
        "Expired",
        "synchronize the clocks of the node and the provider",
    ),
];

type Client = CoreClient<
    EndpointSet,
    EndpointNotSet,
    EndpointNotSet,
    EndpointNotSet,
    EndpointMaybeSet,
    EndpointMaybeSet,
>;

pub(super) struct Provider {
    issuer: IssuerUrl,
    options: OidcOptions,
    client_secret: Option<ClientSecret>,
    redirect: RedirectUrl,
    /// The certificates of `--oidc-ca`, in DER.
    pub(super) trusted: Vec<Vec<u8>>,
    http: Http,
    key: hmac::Key,
    began: Instant,
    discovered: Mutex<Option<(Instant, Arc<Client>)>>,
    /// The address of each login that waits for the provider.
    waiting: Mutex<Vec<String>>,
    /// Anybody can cause a failed login.
    log: Mutex<Gate>,
}

/// A place in [`Provider::waiting`].
struct Turn(Arc<Provider>, String);

impl Provider {
    pub(super) fn new(options: &OidcOptions, dashboard: &Url) -> Result<Self, CodedError> {
        let issuer = IssuerUrl::new(options.issuer.clone()).ok();
        let issuer = issuer
            .filter(|issuer| is_secure(issuer.url(), true))
            .ok_or_else(|| {
                let text = format!("{:?} is not a valid OpenID Connect issuer", options.issuer);
                invalid(
                    text,
                    "use the provider's https:// URL; http:// is allowed only on loopback",
                )
            })?;
        let secret = options.client_secret_file.as_deref().map(read_text);
        let secret = secret.transpose()?.map(|secret| secret.trim().to_owned());
        if secret.as_deref() == Some("") {
            return Err(invalid(
                "the file with the client secret is empty",
                "omit --oidc-client-secret-file for a public client",
            ));
        }
        let roots = options.ca.as_deref();
        let roots = roots
            .map(|path| parse_chain(path, &read_text(path)?))
            .transpose()?;
        let mut redirect = dashboard.clone();
        redirect.set_path(CALLBACK);
        Ok(Self {
            trusted: roots.iter().flatten().map(|der| der.to_vec()).collect(),
            http: Http::new(Verifier::new(roots), is_loopback(issuer.url())),
            issuer,
            options: options.clone(),
            log: Mutex::default(),
            client_secret: secret.map(ClientSecret::new),
            redirect: RedirectUrl::from_url(redirect),
            key: hmac::Key::new(hmac::HMAC_SHA256, &random::bytes::<32>()?),
            began: Instant::now(),
            discovered: Mutex::default(),
            waiting: Mutex::default(),
        })
    }

    /// Runs a step of a login from `address` on a thread that may block.
    pub(super) async fn run<T: Send + 'static>(
        self: &Arc<Self>,
        address: &str,
        step: impl FnOnce(&Self) -> Result<T, CodedError> + Send + 'static,
    ) -> Result<T, CodedError> {
        let turn = self.take_turn(address)?;
        let done = tokio::task::spawn_blocking(move || {
            let result = step(&turn.0);
            if let Err(error) = &result {
                turn.0.warn("an OpenID Connect login failed", error);
            }
            drop(turn);
            result
        });
        done.await
            .map_err(|error| CodedError::from_error(ErrorCode::Other, &error))?
    }

    /// Returns where to send the browser, and the cookie that it must come back with.
    pub(super) fn begin(&self) -> Result<(Url, String), CodedError> {
        let cookie = format!(
            "{}.{}",
            self.began.elapsed().as_secs(),
            Secret::draw()?.text
        );
        let (state, nonce) = (self.derive("state", &cookie), self.derive("nonce", &cookie));
        let verifier = PkceCodeVerifier::new(self.derive("verifier", &cookie));
        let client = self.client()?;
        let (url, _, _) = client
            .authorize_url(
                CoreAuthenticationFlow::AuthorizationCode,
                move || CsrfToken::new(state),
                move || Nonce::new(nonce),
            )
            .add_scope(Scope::new("email".into()))
            .add_scopes(self.options.scopes.iter().cloned().map(Scope::new))
            .set_pkce_challenge(PkceCodeChallenge::from_code_verifier_sha256(&verifier))
            .url();
        match is_secure(&url, self.http.is_loopback) {
            true => Ok((url, cookie)),
            false => Err(rejected("the provider's login page does not use HTTPS")),
        }
    }

    /// Returns the user whom the provider has sent back with `query`.
    pub(super) fn finish(
        &self,
        cookie: &str,
        query: &HashMap<String, String>,
    ) -> Result<OidcClaims, CodedError> {
        let field = |name: &str| query.get(name).map_or("", String::as_str);
        if !self.is_own(cookie, field("state"), self.began.elapsed()) {
            return Err(rejected(
                "this login has expired, or was started in another browser or tab",
            ));
        }
        if field("code").is_empty() {
            let (error, description) = (field("error"), field("error_description"));
            let text = format!("the provider has refused the login: {error} {description}");
            return Err(rejected(text.trim_end()));
        }
        let client = self.client()?;
        let tokens = client
            .exchange_code(AuthorizationCode::new(field("code").into()))
            .map_err(|error| failed("the provider has no token endpoint", &error))?
            .set_pkce_verifier(PkceCodeVerifier::new(self.derive("verifier", cookie)))
            .request(&self.http)
            .map_err(|error| failed("cannot get an ID token from the provider", &error))?;
        let verifier = client
            .id_token_verifier()
            .set_allowed_algs(ALGORITHMS)
            .set_other_audience_verifier_fn(|audience| {
                self.options.trusted_audiences.contains(audience)
            });
        let nonce = Nonce::new(self.derive("nonce", cookie));
        let token = tokens
            .id_token()
            .ok_or_else(|| rejected("the provider has sent no ID token"))?;
        token
            .claims(&verifier, &nonce)
            .map_err(|error| failed("the provider's ID token is invalid", &error))?;
        // The subject may be enough.
        let user_info = || {
            let text = "cannot get a user's email address and groups from the provider";
            let info = self.user_info(&client, tokens.access_token().secret());
            info.inspect_err(|error| self.warn(text, error))
                .unwrap_or_default()
        };
        let payload = payload(&token.to_string())
            .ok_or_else(|| rejected("the provider's ID token is malformed"))?;
        claims::read(&self.options, &payload, user_info).map_err(|text| rejected(&text))
    }

    fn user_info(&self, client: &Client, access_token: &str) -> io::Result<Value> {
        let Some(url) = client.user_info_url() else {
            return Ok(Value::Null);
        };
        let request = Request::get(url.as_str())
            .header(header::ACCEPT, "application/json")
            .header(header::AUTHORIZATION, format!("Bearer {access_token}"))
            .body(Vec::new());
        let response = self.http.call(request.map_err(io::Error::other)?)?;
        match response.status().is_success() {
            true => Ok(serde_json::from_slice(response.body())?),
            false => Err(io::Error::other(format!("HTTP {}", response.status()))),
        }
    }

    fn warn(&self, text: &str, error: &dyn fmt::Display) {
        if lock(&self.log).pass(Instant::now()).is_some() {
            // It can quote the browser's query, so it is shortened and escaped.
            let error: String = error.to_string().chars().take(1000).collect();
            tracing::warn!(?error, "{text}");
        }
    }

    /// Whether this process has given `state` to the browser with `cookie`, and not too long before `now`.
    pub(super) fn is_own(&self, cookie: &str, state: &str, now: Duration) -> bool {
        let tag = BASE64URL_NOPAD.decode(state.as_bytes()).unwrap_or_default();
        let began = cookie
            .split_once('.')
            .and_then(|(seconds, _)| seconds.parse::<u64>().ok());
        hmac::verify(&self.key, format!("state {cookie}").as_bytes(), &tag).is_ok()
            && began
                .is_some_and(|began| now.saturating_sub(Duration::from_secs(began)) < LOGIN_TIME)
    }

    /// 43 characters, the least that RFC 7636 allows for a code verifier.
    pub(super) fn derive(&self, purpose: &str, cookie: &str) -> String {
        let tag = hmac::sign(&self.key, format!("{purpose} {cookie}").as_bytes());
        BASE64URL_NOPAD.encode(tag.as_ref())
    }

    fn client(&self) -> Result<Arc<Client>, CodedError> {
        let cached = lock(&self.discovered).clone();
        if let Some((_, client)) = cached.filter(|(at, _)| at.elapsed() < CACHE_TIME) {
            return Ok(client);
        }
        let text = "cannot get the configuration of the OpenID Connect provider";
        let metadata = CoreProviderMetadata::discover(&self.issuer, &self.http)
            .map_err(|error| failed(text, &error))?;
        let offers = |method| {
            metadata
                .token_endpoint_auth_methods_supported()
                .is_some_and(|all| all.contains(&method))
        };
        let auth_type =
            match offers(AuthMethod::ClientSecretPost) && !offers(AuthMethod::ClientSecretBasic) {
                true => AuthType::RequestBody,
                false => AuthType::BasicAuth,
            };
        let client = CoreClient::from_provider_metadata(
            metadata,
            ClientId::new(self.options.client_id.clone()),
            self.client_secret.clone(),
        )
        .set_auth_type(auth_type);
        let client: Arc<Client> = Arc::new(client.set_redirect_uri(self.redirect.clone()));
        *lock(&self.discovered) = Some((Instant::now(), client.clone()));
        Ok(client)
    }

    fn take_turn(self: &Arc<Self>, address: &str) -> Result<Turn, CodedError> {
        let mut waiting = lock(&self.waiting);
        let own = waiting.iter().filter(|other| *other == address).count();
        if own >= MAX_WAITING_PER_ADDRESS || waiting.len() >= MAX_WAITING {
            let text = "too many logins are waiting for the provider";
            let error = CodedError::new(ErrorCode::Busy, text);
            return Err(error.with_fix("try again, or log in with a token"));
        }
        waiting.push(address.into());
        Ok(Turn(self.clone(), address.into()))
    }
}

impl fmt::Debug for Provider {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.issuer.as_str())
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let mut waiting = lock(&self.0.waiting);
        if let Some(index) = waiting.iter().position(|address| *address == self.1) {
            waiting.swap_remove(index);
        }
    }
}

struct Http {
    agent: Agent,
    /// Whether the issuer is on this host.
    is_loopback: bool,
}

impl Http {
    fn new(verifier: Verifier, is_loopback: bool) -> Self {
        let config = Agent::config_builder()
            .proxy(ureq::Proxy::try_from_env().filter(|_| !is_loopback))
            .http_status_as_error(false)
            // A redirect could lead the node to any address.
            .max_redirects(0)
            .timeout_global(Some(REQUEST_TIMEOUT));
        Self {
            agent: http_agent(config.build(), verifier),
            is_loopback,
        }
    }
}

impl SyncHttpClient for Http {
    type Error = io::Error;

    fn call(&self, request: HttpRequest) -> io::Result<HttpResponse> {
        let url = request.uri().to_string();
        if !Url::parse(&url).is_ok_and(|url| is_secure(&url, self.is_loopback)) {
            return Err(io::Error::other(format!("{url} does not use HTTPS")));
        }
        let response = match request.body().is_empty() {
            true => self.agent.run(request.map(drop)),
            false => self.agent.run(request),
        };
        let (parts, mut body) = response.map_err(io::Error::other)?.into_parts();
        let body = body.with_config().limit(MAX_RESPONSE_BYTES).read_to_vec();
        let body = body.map_err(io::Error::other)?;
        Ok(HttpResponse::from_parts(parts, body))
    }
}

fn is_secure(url: &Url, allows_loopback: bool) -> bool {
    url.scheme() == "https" || (url.scheme() == "http" && allows_loopback && is_loopback(url))
}

fn is_loopback(url: &Url) -> bool {
    match url.host() {
        Some(Host::Ipv4(address)) => address.is_loopback(),
        Some(Host::Ipv6(address)) => address.is_loopback(),
        Some(Host::Domain(name)) => name == "localhost",
        None => false,
    }
}

/// All claims of a token. The library keeps only the standard ones.
fn payload(token: &str) -> Option<Value> {
    let encoded = token.split('.').nth(1)?.trim_end_matches('=');
    serde_json::from_slice(&BASE64URL_NOPAD.decode(encoded.as_bytes()).ok()?).ok()
}

fn rejected(text: &str) -> CodedError {
    CodedError::new(ErrorCode::Unauthenticated, text).with_fix("log in again")
}

fn failed(text: &str, error: &dyn std::error::Error) -> CodedError {
    let error = CodedError::from_error(ErrorCode::Unauthenticated, error).causing(text);
    let known = FIXES
        .iter()
        .find(|(part, _)| error.causes.iter().any(|cause| cause.contains(part)));
    error.with_fix(match known {
        Some((_, fix)) => format!("ask an administrator to {fix}"),
        None => "try again, or ask an administrator to check the node's --oidc options".into(),
    })
}
