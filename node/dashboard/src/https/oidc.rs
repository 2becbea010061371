//! The two requests of a browser that logs in with OpenID Connect.

use std::collections::HashMap;
use std::sync::Arc;

use axum::extract::{Extension, Query, RawQuery, State as Of};
use axum::http::{HeaderMap, Method, StatusCode, Uri};
use axum::response::{IntoResponse, Redirect, Response};
use data_encoding::BASE64URL_NOPAD;
use godwit_api::{ApiError, Connection, LoginRoute, authenticate};
use godwit_proto::codes::{CodedError, ErrorCode};

use super::provider::CALLBACK;
use super::session::Credential;
use super::{SecureHost, Site, login};

/// The longest text in a failure, in bytes. A cookie holds 4 KiB, and by default nginx allows no more for all headers.
const MAX_TEXT_BYTES: usize = 600;

/// `GET /oidc/start`.
pub(super) async fn start(
    Of(site): Of<Arc<Site>>,
    connection: Connection,
    Extension(SecureHost(host)): Extension<SecureHost>,
    RawQuery(query): RawQuery,
) -> Response {
    let (Some(provider), Some(origin)) = (&site.provider, &site.origin) else {
        return failed(&site, &not_configured());
    };
    // The cookie must be on the host to which the provider returns. The query prevents a loop behind a proxy.
    if query.is_none() && *origin != format!("https://{host}") {
        return Redirect::to(&format!("{origin}/oidc/start?redirected")).into_response();
    }
    match provider
        .run(&connection.caller.name, super::Provider::begin)
        .await
    {
        Ok((url, cookie)) => {
            let mut response = Redirect::to(url.as_str()).into_response();
            site.cookies.login.set(&mut response, &cookie);
            response
        }
        Err(error) => failed(&site, &error.into()),
    }
}

/// `GET /oidc/callback`.
pub(super) async fn callback(
    Of(site): Of<Arc<Site>>,
    connection: Connection,
    Query(query): Query<HashMap<String, String>>,
    headers: HeaderMap,
) -> Response {
    let Some(provider) = &site.provider else {
        return failed(&site, &not_configured());
    };
    let browser = &connection.caller;
    let cookie = String::from(site.cookies.login.read(&headers).unwrap_or_default());
    let route = LoginRoute(Method::GET, Uri::from_static(CALLBACK));
    let user = provider
        .run(&browser.name, move |provider| {
            provider.finish(&cookie, &query)
        })
        .await;
    let opened = match user {
        Ok(user) => login::open(&site, browser, Credential::Oidc(Arc::new(user)), route).await,
        // The gate counts and audits this as a login without a credential.
        Err(error) => {
            match authenticate(site.api.clone(), browser.clone(), None, Some(route)).await {
                Err(limited) if limited.status() == StatusCode::TOO_MANY_REQUESTS => Err(limited),
                _ => Err(error.into()),
            }
        }
    };
    let mut response = match opened {
        Ok(opened) => {
            let mut response = Redirect::to(&format!("/#token={}", opened.ticket)).into_response();
            site.cookies.session.set(&mut response, &opened.cookie);
            response
        }
        Err(error) => failed(&site, &error),
    };
    site.cookies.login.set(&mut response, "");
    response
}

/// Returns to the page, which gets the reason from `GET /session`.
fn failed(site: &Site, error: &ApiError) -> Response {
    let mut failure = error.failure();
    failure.causes.truncate(2);
    let texts = failure.causes.iter_mut().chain(&mut failure.fix);
    for text in texts.chain([&mut failure.message]) {
        // JSON would make these longer.
        *text = text.replace(char::is_control, " ");
        let escapes = text
            .bytes()
            .take(MAX_TEXT_BYTES)
            .filter(|byte| b"\"\\".contains(byte))
            .count();
        text.truncate(text.floor_char_boundary(MAX_TEXT_BYTES - escapes));
    }
    let json = serde_json::to_vec(&failure).unwrap_or_default();
    let mut response = Redirect::to("/").into_response();
    site.cookies
        .error
        .set(&mut response, &BASE64URL_NOPAD.encode(&json));
    response
}

fn not_configured() -> ApiError {
    let text = "this node has no OpenID Connect provider";
    let error = CodedError::new(ErrorCode::NotFound, text);
    error.with_fix("log in with a token").into()
}
