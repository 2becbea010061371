//! Logins to a node's dashboard. They pass the same gate as any request, and share its limit on failures.

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::{HeaderValue, Method, Uri, header};
use godwit_control_plane::state::State;
use godwit_peers::identity::ApiToken;
use godwit_proto::api::{MAX_BODY_BYTES, WhoAmI};
use godwit_proto::cluster::{Credential, Identity, OidcUser};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_system::shell;
use hyper::service::Service;
use hyper_util::service::TowerToHyperService;

use crate::connection::{Caller, Connection};
use crate::error::ApiError;

/// The request of a browser under which a login appears in the audit log.
#[derive(Clone, Debug)]
pub struct LoginRoute(pub Method, pub Uri);

/// Asks `api` who `caller` is, with `token` if it has one. With a `route`, a success is audited too.
///
/// # Errors
/// The API does not admit the caller.
pub async fn authenticate(
    api: Router,
    caller: Caller,
    token: Option<&str>,
    route: Option<LoginRoute>,
) -> Result<WhoAmI, ApiError> {
    let mut request = Request::new(Body::empty());
    *request.uri_mut() = Uri::from_static("/v1/whoami");
    request
        .extensions_mut()
        .insert(Connection::internal(caller));
    if let Some(route) = route {
        request.extensions_mut().insert(route);
    }
    if let Some(token) = token {
        // The gate would take any other text for a missing token instead of an invalid one.
        let is_token = token.starts_with(ApiToken::PREFIX)
            && token.bytes().all(|byte| byte.is_ascii_graphic());
        let token = if is_token { token } else { ApiToken::PREFIX };
        let value = HeaderValue::from_str(&format!("Bearer {token}")).expect("it is ASCII");
        request.headers_mut().insert(header::AUTHORIZATION, value);
    }
    let called = TowerToHyperService::new(api).call(request);
    let Ok(response) = called.await;
    let (mut parts, body) = response.into_parts();
    if let Some(error) = parts.extensions.remove::<CodedError>() {
        return Err(ApiError::with_status(parts.status, error));
    }
    let body = to_bytes(body, MAX_BODY_BYTES).await;
    let body = body.map_err(|error| CodedError::from_error(ErrorCode::Other, &error))?;
    serde_json::from_slice(&body)
        .map_err(|error| CodedError::from_error(ErrorCode::Other, &error).into())
}

/// The identity of a user. That of its subject comes first, even if it is revoked.
pub(super) fn identity_of<'a>(state: &'a State, user: &OidcUser) -> Option<&'a Identity> {
    let by_subject = OidcUser {
        email: None,
        ..user.normalized()
    };
    let by_email = OidcUser {
        subject: None,
        ..user.normalized()
    };
    [by_subject, by_email]
        .into_iter()
        .find_map(|user| state.identity_with(&Credential::Oidc(Box::new(user))))
}

pub(super) fn name_of(user: &OidcUser) -> &str {
    user.email
        .as_deref()
        .or(user.subject.as_deref())
        .unwrap_or_default()
}

/// The error for a user without an identity.
pub(super) fn unknown(user: &OidcUser) -> CodedError {
    let text = format!("no identity exists for {} in this cluster", name_of(user));
    let issuer = shell::word(&user.issuer);
    let subject = shell::word(user.subject.as_deref().unwrap_or_default());
    CodedError::new(ErrorCode::Unauthenticated, text).with_fix(format!(
        "ask an administrator to run `godwit identity create NAME --role ROLE --oidc-issuer {issuer} --oidc-subject {subject}`"
    ))
}
