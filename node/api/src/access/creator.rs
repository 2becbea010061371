//! Binds a join token to its creator. A host that joins may get the CA key, so the token must not outlast the creator's
//! rights. The issuing node stores the creator with the token's hash, where the holder cannot change it.

use std::collections::BTreeSet;

use godwit_control_plane::state::{OidcClaims, State};
use godwit_proto::cluster::{Credential, Grant, Identity};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::IdentityId;
use serde::{Deserialize, Serialize};

use super::{Access, Basis};
use crate::service::now;

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Creator {
    /// The name in a client certificate, which had no identity.
    Client(String),
    Identity(IdentityId),
    /// The claims are needed because an identity that is created later can take precedence over `identities`.
    User {
        #[serde(with = "StoredClaims")]
        claims: OidcClaims,
        identities: Vec<IdentityId>,
    },
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "OidcClaims")]
struct StoredClaims {
    issuer: String,
    subject: String,
    email: Option<String>,
    is_email_verified: bool,
    groups: BTreeSet<String>,
    has_too_many_groups: bool,
}

impl Creator {
    fn is_cluster_admin(&self, state: &State) -> bool {
        let is_admin = |identity: &Identity| {
            identity.is_active(now()) && identity.grants.contains(&Grant::CLUSTER_ADMIN)
        };
        match self {
            Self::Client(name) => state
                .identity_with(&Credential::ClientName(name.clone()))
                .is_none_or(is_admin),
            Self::Identity(id) => state.object::<Identity>(*id).is_some_and(is_admin),
            Self::User { claims, identities } => state
                .oidc_groups(claims, now())
                .into_iter()
                .chain(state.oidc_identity(claims))
                .any(|identity| identities.contains(&identity.id) && is_admin(identity)),
        }
    }
}

impl Access {
    /// Describes the caller for [`check_token_creator`], unless it has used the socket, which cannot be revoked.
    pub(crate) fn token_creator(&self) -> Option<String> {
        let creator = match &self.basis {
            Basis::Socket => return None,
            Basis::Client(name) => Creator::Client(name.clone()),
            Basis::Identity { id, user: None, .. } => Creator::Identity(*id),
            Basis::Identity {
                id,
                user: Some(user),
                ..
            } => Creator::User {
                claims: OidcClaims::clone(user),
                identities: vec![*id],
            },
            Basis::Groups(user, groups) => Creator::User {
                claims: OidcClaims::clone(user),
                identities: groups.iter().map(|group| group.id).collect(),
            },
        };
        Some(serde_json::to_string(&creator).expect("names and IDs can be serialized"))
    }
}

/// Checks the `creator` that was passed to [`crate::Cluster::issue_join_token`]. The state must be up to date.
///
/// # Errors
/// The creator is no longer a cluster administrator, or the text is corrupt.
pub fn check_token_creator(state: &State, creator: &str) -> Result<(), CodedError> {
    let text = match serde_json::from_str::<Creator>(creator) {
        Ok(creator) if creator.is_cluster_admin(state) => return Ok(()),
        Ok(_) => {
            "the creator of the join token was revoked, has expired, or is no longer a cluster administrator"
        }
        Err(_) => "the node's record of the join token is corrupt",
    };
    Err(CodedError::new(ErrorCode::TokenInvalid, text).with_fix(
        "ask a cluster administrator for a new token, or run `godwit cluster token` on a voter",
    ))
}
