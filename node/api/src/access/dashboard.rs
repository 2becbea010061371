//! Logins to a node's dashboard. They pass the same gate as any request, and share its limit on failures.

use std::sync::Arc;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::{HeaderValue, Method, Uri, header};
use godwit_control_plane::state::{OidcClaims, State};
use godwit_peers::identity::ApiToken;
use godwit_proto::api::{MAX_BODY_BYTES, WhoAmI};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_system::shell;
use hyper::service::Service;
use hyper_util::service::TowerToHyperService;

use super::Basis;
use super::login::Login;
use crate::connection::{Caller, Connection};
use crate::error::ApiError;
use crate::service::now;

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
        // Other text may not fit in a header, and the gate must still reject it.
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

/// The login of a user whose roles come from groups.
pub(super) fn log_in_by_groups(state: &State, user: &Arc<OidcClaims>) -> Option<Login> {
    let identities: Vec<_> = state
        .oidc_groups(user, now())
        .into_iter()
        .cloned()
        .collect();
    let mut grants = Vec::new();
    for grant in identities.iter().flat_map(|identity| &identity.grants) {
        if !grants.contains(grant) {
            grants.push(grant.clone());
        }
    }
    (!identities.is_empty()).then(|| Login {
        // Only the subject is unique, and an administrator needs it to lock the user out.
        name: match user.verified_email() {
            Some(email) => format!("user {} ({email})", user.subject),
            None => format!("user {}", user.subject),
        },
        basis: Basis::Groups(user.clone(), identities),
        grants,
    })
}

/// The name of a user without an identity.
pub(super) fn name_of(user: &OidcClaims) -> String {
    match &user.email {
        Some(email) if user.is_email_verified => email.clone(),
        Some(email) => format!("{} (unverified {email})", user.subject),
        None => user.subject.clone(),
    }
}

/// The error for a user without an identity. It does not reveal whether an unverified address has one.
pub(super) fn unknown(user: &OidcClaims) -> CodedError {
    let name = user.verified_email().unwrap_or(&user.subject);
    let mut error = CodedError::new(
        ErrorCode::Unauthenticated,
        format!("no identity exists for {name} in this cluster"),
    );
    error.causes.extend(match &user.email {
        Some(_) if user.is_email_verified => None,
        Some(email) => Some(format!(
            "the provider has not verified the address {email}, so --oidc-email does not match it"
        )),
        None => Some("the provider sent no email address".into()),
    });
    let groups: Vec<_> = user.groups.iter().map(String::as_str).collect();
    error.causes.push(match groups[..] {
        [] if user.has_too_many_groups => {
            "the provider omitted your groups because there are too many".into()
        }
        [] => "the provider sent no groups".into(),
        _ => format!("your groups are {}", groups.join(", ")),
    });
    let (issuer, subject) = (shell::word(&user.issuer), shell::word(&user.subject));
    error.with_fix(format!(
        "ask an administrator to run `godwit identity create NAME --role ROLE --oidc-issuer {issuer} --oidc-subject {subject}`"
    ))
}
