//! Authentication: a request must address this server by its own name, and come from the browser that has the secret.

use std::sync::{Mutex, PoisonError};

use axum::extract::{FromRequestParts, Request, State as Of};
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use godwit_api::{ApiError, Connection};
use godwit_client::Client;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_system::random;
use ring::hmac;
use serde_json::{Value, json};

use crate::https::Visit;
use crate::server::{App, Mode};

/// The protocol of the page's WebSockets. The secret follows it in the same header: a page cannot set others.
pub(crate) const PROTOCOL: &str = "godwit-ui";
/// The names of this machine for itself.
const NAMES: [&str; 2] = ["127.0.0.1", "localhost"];

/// A random text that is compared in constant time.
pub(crate) struct Secret {
    pub(crate) text: String,
    key: hmac::Key,
    tag: hmac::Tag,
}

impl Secret {
    pub(crate) fn draw() -> Result<Self, CodedError> {
        let hex = |bytes: [u8; 24]| bytes.map(|byte| format!("{byte:02x}")).concat();
        let text = hex(random::bytes()?);
        let key = hmac::Key::new(hmac::HMAC_SHA256, &random::bytes::<32>()?);
        let tag = hmac::sign(&key, text.as_bytes());
        Ok(Self { text, key, tag })
    }

    pub(crate) fn is(&self, text: &str) -> bool {
        hmac::verify(&self.key, text.as_bytes(), self.tag.as_ref()).is_ok()
    }
}

/// The token for the first request of the page, and the secret for all others.
pub(crate) struct Auth {
    /// `None` once it was used.
    token: Mutex<Option<Secret>>,
    secret: Secret,
}

impl Auth {
    /// Draws both. Also returns the text of the token.
    pub(crate) fn draw() -> Result<(Self, String), CodedError> {
        let token = Secret::draw()?;
        let text = token.text.clone();
        let auth = Self {
            token: Mutex::new(Some(token)),
            secret: Secret::draw()?,
        };
        Ok((auth, text))
    }

    /// Whether a request has the secret.
    pub(crate) fn admits(&self, headers: &HeaderMap) -> bool {
        let given = bearer(headers).or_else(|| of_websocket(headers));
        given.is_some_and(|given| self.secret.is(given))
    }

    /// The secret, for the first request with the token.
    pub(crate) fn exchange(&self, token: &str) -> Option<String> {
        let mut expected = self.token.lock().unwrap_or_else(PoisonError::into_inner);
        expected.take_if(|expected| expected.is(token))?;
        Some(self.secret.text.clone())
    }
}

/// Refuses requests to other names: a page of another server could have its name lead here, and would be let in by the
/// browser as if it came from here.
pub(crate) async fn check_host(request: Request, next: Next) -> Response {
    if host(request.headers()).is_some() {
        return next.run(request).await;
    }
    let text = "this server only accepts requests for 127.0.0.1 and localhost";
    let error = CodedError::new(ErrorCode::RequestInvalid, text)
        .with_fix("open the link printed by `godwit ui`");
    ApiError::with_status(StatusCode::MISDIRECTED_REQUEST, error).into_response()
}

/// The host and port that the browser asked for, if that is this machine. The port can be another one than that of the
/// server, as with `ssh -L`.
pub(crate) fn host(headers: &HeaderMap) -> Option<&str> {
    let host = headers.get(header::HOST)?.to_str().ok()?;
    let (name, port) = host.split_once(':').unwrap_or((host, "80"));
    let is_port = port.parse::<u16>().is_ok();
    (is_port && NAMES.contains(&name)).then_some(host)
}

/// `POST /ui/session` on loopback: the secret for the token.
pub(crate) async fn exchange(Of(app): Of<App>, headers: HeaderMap) -> Result<String, ApiError> {
    let Mode::Local { auth, .. } = &app.mode else {
        return Err(refused());
    };
    let secret = auth
        .exchange(bearer(&headers).unwrap_or_default())
        .ok_or_else(refused)?;
    app.opened.send_replace(true);
    Ok(secret)
}

/// `GET /session` on loopback.
pub(crate) async fn describe(Of(app): Of<App>, headers: HeaderMap) -> Response {
    let logged_in = matches!(&app.mode, Mode::Local { auth, .. } if auth.admits(&headers));
    document(&json!({"mode": "local", "loggedIn": logged_in, "oidc": false, "error": null}))
}

/// A response that no cache keeps.
pub(crate) fn document(value: &Value) -> Response {
    let headers = [
        (header::CONTENT_TYPE, "application/json"),
        (header::CACHE_CONTROL, "no-store"),
    ];
    (headers, value.to_string()).into_response()
}

/// Shows that a request has the secret.
pub(crate) struct Authenticated {
    /// Reaches the cluster with the rights of the request.
    pub(crate) client: Client,
    /// On a node, whose request it is.
    pub(crate) visit: Option<Visit>,
}

impl FromRequestParts<App> for Authenticated {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, app: &App) -> Result<Self, ApiError> {
        match &app.mode {
            Mode::Local { auth, client } if auth.admits(&parts.headers) => Ok(Self {
                client: client.clone(),
                visit: None,
            }),
            Mode::Local { .. } => Err(refused()),
            Mode::Node(site) => {
                let Ok(connection) = Connection::from_request_parts(parts, app).await;
                let visit = site.visit(&parts.headers, &connection)?;
                visit.check_identity().await?;
                Ok(Self {
                    client: visit.client(),
                    visit: Some(visit),
                })
            }
        }
    }
}

pub(crate) fn bearer(headers: &HeaderMap) -> Option<&str> {
    let value = headers.get(header::AUTHORIZATION)?.to_str().ok()?;
    value.strip_prefix("Bearer ")
}

fn of_websocket(headers: &HeaderMap) -> Option<&str> {
    let value = headers.get(header::SEC_WEBSOCKET_PROTOCOL)?.to_str().ok()?;
    let (protocol, secret) = value.split_once(',')?;
    (protocol == PROTOCOL).then_some(secret.trim())
}

fn refused() -> ApiError {
    let text = "this browser is not logged in, or the login link has already been used";
    let error = CodedError::new(ErrorCode::TokenInvalid, text)
        .with_fix("run `godwit ui` again and open the link it prints");
    ApiError::with_status(StatusCode::UNAUTHORIZED, error)
}
