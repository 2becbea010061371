//! Logs in with a token, logs out, and tells the page which of the two it can do.

use std::sync::Arc;
use std::time::Instant;

use axum::body::Body;
use axum::extract::State as Of;
use axum::http::{HeaderMap, Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use data_encoding::BASE64URL_NOPAD;
use godwit_api::{ApiError, Caller, Connection, LoginRoute, authenticate};
use godwit_proto::api::Failure;
use serde_json::{Value, json};

use super::session::{Credential, Opened};
use super::{Site, logged_out};
use crate::auth::{bearer, document};
use crate::proxy::read_body;

/// `GET /session`.
pub(super) async fn describe(
    Of(site): Of<Arc<Site>>,
    connection: Connection,
    headers: HeaderMap,
) -> Response {
    let logged_in = match site.visit(&headers, &connection).ok() {
        // A lost quorum does not end the session.
        Some(visit) => {
            !matches!(visit.check().await, Err(error) if error.status() == StatusCode::UNAUTHORIZED)
        }
        None => false,
    };
    let cookie = site.cookies.error.read(&headers);
    let error = cookie.and_then(|text| BASE64URL_NOPAD.decode(text.as_bytes()).ok());
    let error = error.and_then(|bytes| serde_json::from_slice::<Failure>(&bytes).ok());
    let oidc = site.provider.is_some();
    let mut response =
        document(&json!({"mode": "node", "loggedIn": logged_in, "oidc": oidc, "error": error}));
    if cookie.is_some() {
        site.cookies.error.set(&mut response, "");
    }
    response
}

/// `POST /login`.
pub(super) async fn with_token(
    Of(site): Of<Arc<Site>>,
    connection: Connection,
    body: Body,
) -> Result<Response, ApiError> {
    let body: Value = serde_json::from_slice(&read_body(body).await?).unwrap_or_default();
    let token = body["token"]
        .as_str()
        .ok_or_else(|| ApiError::invalid("the body must be a JSON object with a token"))?;
    let credential = Credential::Token(token.trim().into());
    let route = LoginRoute(Method::POST, Uri::from_static("/login"));
    let opened = open(&site, &connection.caller, credential, route).await?;
    let secret = opened.session.auth.exchange(&opened.ticket);
    let mut response = document(&json!({"secret": secret}));
    site.cookies.session.set(&mut response, &opened.cookie);
    Ok(response)
}

/// `POST /ui/session`: the secret for the ticket of an OpenID Connect login.
pub(super) async fn exchange(
    Of(site): Of<Arc<Site>>,
    headers: HeaderMap,
) -> Result<String, ApiError> {
    let cookie = site.cookies.session.read(&headers).unwrap_or_default();
    let session = site.sessions.find(cookie, Instant::now());
    let secret = session.and_then(|session| session.auth.exchange(bearer(&headers)?));
    secret.ok_or_else(logged_out)
}

/// `POST /logout`.
pub(super) async fn end(
    Of(site): Of<Arc<Site>>,
    connection: Connection,
    headers: HeaderMap,
) -> Response {
    let mut response = StatusCode::NO_CONTENT.into_response();
    if let Ok(visit) = site.visit(&headers, &connection) {
        visit.log_out();
        site.cookies.session.set(&mut response, "");
    }
    response
}

/// Opens a session if the API admits the credential. The API limits and audits the attempt.
pub(super) async fn open(
    site: &Site,
    browser: &Caller,
    credential: Credential,
    route: LoginRoute,
) -> Result<Opened, ApiError> {
    let caller = credential.caller(browser);
    let user = authenticate(site.api.clone(), caller, credential.token(), Some(route)).await?;
    Ok(site.sessions.open(&user, credential, Instant::now())?)
}
