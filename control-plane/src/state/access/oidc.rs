//! Maps a user of an OpenID Connect provider to identities.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use godwit_proto::cluster::{Credential, Grant, Identity, OidcUser};
use godwit_proto::id::Timestamp;

use crate::state::State;

/// What a provider has stated about a user at a login.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OidcClaims {
    /// The issuer URL.
    pub issuer: String,
    /// The provider's ID for the user.
    pub subject: String,
    /// The email address.
    pub email: Option<String>,
    /// Whether the provider has verified that address.
    pub is_email_verified: bool,
    /// The user's groups.
    pub groups: BTreeSet<String>,
    /// The provider has omitted the groups because the user has too many.
    pub has_too_many_groups: bool,
}

impl OidcClaims {
    /// The email address, if it proves who the user is.
    #[must_use]
    pub fn verified_email(&self) -> Option<&str> {
        self.email.as_deref().filter(|_| self.is_email_verified)
    }
}

impl State {
    /// The user's own identity. That of the subject comes first, even if it is revoked.
    #[must_use]
    pub fn oidc_identity(&self, user: &OidcClaims) -> Option<&Identity> {
        self.bound_to(user, Some(&user.subject), None, None)
            .or_else(|| self.bound_to(user, None, user.verified_email(), None))
    }

    /// The active identities of the user's groups, with the highest cluster role first. A user who has a personal identity
    /// gets none, so that revoking it locks the user out, even if the address is no longer verified.
    #[must_use]
    pub fn oidc_groups(&self, user: &OidcClaims, now: Timestamp) -> Vec<&Identity> {
        let by_email = self.bound_to(user, None, user.email.as_deref(), None);
        if by_email.is_some() || self.oidc_identity(user).is_some() {
            return Vec::new();
        }
        let mut groups: Vec<_> = user
            .groups
            .iter()
            .filter_map(|group| self.bound_to(user, None, None, Some(group)))
            .filter(|identity| identity.is_active(now))
            .collect();
        groups.sort_by_key(|identity| Reverse(Grant::role_in(&identity.grants, None)));
        groups
    }

    fn bound_to(
        &self,
        user: &OidcClaims,
        subject: Option<&str>,
        email: Option<&str>,
        group: Option<&str>,
    ) -> Option<&Identity> {
        let key = OidcUser {
            issuer: user.issuer.clone(),
            subject: subject.map(Into::into),
            email: email.map(Into::into),
            group: group.map(Into::into),
        };
        self.identity_with(&Credential::Oidc(Box::new(key.normalized())))
    }
}
