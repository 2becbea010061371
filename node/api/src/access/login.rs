//! Finds the identity of a request, and limits failed attempts.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::http::{HeaderMap, StatusCode, header};
use godwit_control_plane::state::Refusal;
use godwit_peers::identity::ApiToken;
use godwit_proto::cluster::{Credential, Grant};
use godwit_proto::codes::{CodedError, ErrorCode};
use tokio::time::Instant;

use super::{Basis, dashboard, gate, lock};
use crate::cluster::Cluster;
use crate::connection::{Caller, Proof};
use crate::error::ApiError;
use crate::service::{look, now};

/// The most failures of one address in a [`WINDOW`] that get a reason and an audit record.
const MAX_FAILURES: u32 = 10;
const WINDOW: Duration = Duration::from_secs(60);
/// The most addresses that are remembered. Failures of further ones are over the limit.
const MAX_ADDRESSES: usize = 1024;

const UNKNOWN: &str = "is unknown to this cluster";

/// An authenticated caller.
pub(super) struct Login {
    pub(super) name: String,
    pub(super) basis: Basis,
    pub(super) grants: Vec<Grant>,
}

/// Why a caller is not admitted.
pub(super) struct Rejected {
    /// The identity whose credential it has shown.
    pub(super) name: Option<String>,
    pub(super) error: ApiError,
    /// Whether it has failed too often to be audited again.
    pub(super) is_limited: bool,
}

/// Recent failures by caller. A valid credential is never limited: none can be guessed, and others may share the address.
#[derive(Default)]
pub(super) struct Failures(Mutex<HashMap<String, (Instant, u32)>>);

impl Failures {
    /// Counts a failure, and returns whether it is within the limit.
    fn count(&self, caller: &str) -> bool {
        let mut failures = lock(&self.0);
        failures.retain(|_, (since, _)| since.elapsed() < WINDOW);
        if failures.len() >= MAX_ADDRESSES && !failures.contains_key(caller) {
            return false;
        }
        let (_, count) = failures.entry(caller.into()).or_insert((Instant::now(), 0));
        *count = count.saturating_add(1);
        *count <= MAX_FAILURES
    }
}

pub(super) async fn log_in(
    cluster: &Arc<dyn Cluster>,
    failures: &Failures,
    caller: &Caller,
    headers: &HeaderMap,
) -> Result<Login, Rejected> {
    let rejected = |name, error: CodedError| Rejected {
        name,
        error: error.into(),
        is_limited: false,
    };
    let unrestricted = |basis| Login {
        name: caller.name.clone(),
        basis,
        grants: vec![Grant::CLUSTER_ADMIN],
    };
    let mut user = None;
    let credential = match (token(headers), &caller.proof) {
        (Some(token), _) => token
            .parse()
            .map(|token: ApiToken| Credential::Token(token.digest()))
            .map_err(|_| "is not a valid API token"),
        (None, Proof::Trusted) => return Ok(unrestricted(Basis::Socket)),
        (None, Proof::Client(certificate)) => {
            Ok(Credential::ClientName(certificate.client.clone()))
        }
        (None, Proof::Certificate(digest)) => Ok(Credential::Certificate(*digest)),
        (None, Proof::Oidc(claims)) => {
            user = Some(claims);
            Err(UNKNOWN)
        }
        (None, Proof::Nothing) => Err("is missing: send an API token or a client certificate"),
    };
    let find = || {
        look(cluster, |state| {
            if let Some(login) = user.and_then(|user| dashboard::log_in_by_groups(state, user)) {
                return Ok(login);
            }
            let identity = match &credential {
                Ok(credential) => state.identity_with(credential),
                Err(_) => user.and_then(|user| state.oidc_identity(user)),
            };
            let Some(identity) = identity else {
                return match &credential {
                    Ok(Credential::ClientName(client)) => {
                        Ok(unrestricted(Basis::Client(client.clone())))
                    }
                    Ok(_) => Err((None, Refusal::Unauthenticated(UNKNOWN))),
                    Err(why) => Err((None, Refusal::Unauthenticated(why))),
                };
            };
            let name = format!("identity {}", identity.meta.name);
            if let Err(refusal) = state.active_identity(identity.id, now()) {
                return Err((Some(name), refusal));
            }
            let basis = Basis::Identity {
                id: identity.id,
                revision: identity.meta.revision,
                expires: identity.expires,
                user: user.cloned(),
            };
            Ok(Login {
                name,
                basis,
                grants: identity.grants.clone(),
            })
        })
    };
    let must_refresh = match find() {
        // A node that is cut off may have missed a revocation.
        Ok(login)
            if matches!(login.basis, Basis::Identity { .. } | Basis::Groups(..))
                && !cluster.has_quorum() =>
        {
            true
        }
        Ok(login) => return Ok(login),
        Err(_) if !failures.count(&caller.name) => {
            let error =
                CodedError::new(ErrorCode::Busy, "too many failed logins from this address")
                    .with_fix("check the credential; a valid one is still accepted");
            let error = ApiError::with_status(StatusCode::TOO_MANY_REQUESTS, error);
            return Err(Rejected {
                name: None,
                error,
                is_limited: true,
            });
        }
        // The identity may have been created a moment ago, through another node.
        Err((name, _)) => name.is_none() && (credential.is_ok() || user.is_some()),
    };
    if must_refresh {
        cluster
            .linearize()
            .await
            .map_err(|error| rejected(None, error))?;
    }
    find().map_err(|(name, refusal)| match user {
        Some(user) if name.is_none() => {
            let name = gate::shorten(&format!("user {}", dashboard::name_of(user)));
            rejected(Some(name), dashboard::unknown(user))
        }
        _ => rejected(name, refusal.to_coded_error()),
    })
}

/// The token that the caller has tried to send; empty if the header is malformed, so that a mistake never leaves it with
/// the rights of its connection. Only `Basic` is ignored: a proxy that asks for a password passes that on.
fn token(headers: &HeaderMap) -> Option<&str> {
    let values = headers.get_all(header::AUTHORIZATION).into_iter();
    let mut attempts = values
        .map(|value| {
            value
                .to_str()
                .ok()
                .and_then(|text| text.split_once(' '))
                .unwrap_or_default()
        })
        .filter(|(scheme, text)| {
            !scheme.eq_ignore_ascii_case("basic") || text.contains(ApiToken::PREFIX)
        });
    let (scheme, token) = attempts.next()?;
    let is_well_formed = scheme.eq_ignore_ascii_case("bearer") && attempts.next().is_none();
    Some(if is_well_formed { token } else { "" })
}
