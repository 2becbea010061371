//! Creates, changes and revokes identities.

use godwit_proto::cluster::{Credential, Grant, Identity, Object, ObjectRef, OidcUser, limits};
use godwit_proto::id::{IdentityId, Timestamp};

use crate::state::resource::new_meta;
use crate::state::{Context, Refusal, State, check};

const MAX_VALID_S: u32 = 3650 * 86_400;

impl State {
    /// The identity that has this credential, even if it is revoked or has expired.
    #[must_use]
    pub fn identity_with(&self, credential: &Credential) -> Option<&Identity> {
        self.object(*self.index.identities.get(credential)?)
    }

    /// An identity that can be used at `now`.
    ///
    /// # Errors
    /// It is unknown, revoked or expired.
    pub fn active_identity(&self, id: IdentityId, now: Timestamp) -> Result<&Identity, Refusal> {
        match self.object::<Identity>(id) {
            Some(identity) if identity.is_active(now) => Ok(identity),
            Some(identity) if identity.revoked.is_none() => {
                Err(Refusal::Unauthenticated("has expired"))
            }
            _ => Err(Refusal::Unauthenticated("was revoked")),
        }
    }

    pub(super) fn create_identity(
        &mut self,
        context: &Context<'_>,
        (id, name): (IdentityId, &str),
        credential: &Credential,
        grants: &[Grant],
        valid_s: u32,
    ) -> Result<ObjectRef, Refusal> {
        let (owner, local) = name
            .split_once('/')
            .map_or((None, name), |(owner, local)| (Some(owner), local));
        check::name("identity name", local)?;
        if let Some(owner) = owner {
            self.want_project(owner)?;
            let count = self.table::<Identity>().in_project(owner).count();
            let what = "identities of this project, including revoked ones";
            check::below(count, limits::MAX_PROJECT_IDENTITIES, what)?;
        }
        self.check_grants(owner, grants)?;
        if !(1..=MAX_VALID_S).contains(&valid_s) {
            return Err(Refusal::invalid(
                "the validity",
                "must be 1 second to 3650 days",
            ));
        }
        if matches!(credential, Credential::ClientName(client) if client != name || owner.is_some())
        {
            return Err(Refusal::invalid(
                "identity name",
                "must be the name in the certificates, without a project",
            ));
        }
        if let Credential::Oidc(user) = credential {
            check_oidc_user(user, owner)?;
        }
        self.table::<Identity>().check_new(id, name)?;
        if self.index.identities.contains_key(credential) {
            return Err(Refusal::invalid(
                "the credential",
                "belongs to another identity",
            ));
        }
        // The administrator of a project cannot outlast its own identity.
        let author = context
            .identity
            .and_then(|author| self.object::<Identity>(author));
        let latest = author
            .filter(|author| !author.grants.contains(&Grant::CLUSTER_ADMIN))
            .map(|author| author.expires);
        let expires = Timestamp::from_millis(
            context
                .now
                .as_millis()
                .saturating_add(u64::from(valid_s) * 1000),
        );
        let identity = Identity {
            id,
            meta: new_meta(context, name),
            credential: credential.clone(),
            grants: grants.to_vec(),
            expires: latest.map_or(expires, |latest| expires.min(latest)),
            revoked: None,
        };
        let object = self.create_object(context, identity)?;
        self.index.identities.insert(credential.clone(), id);
        Ok(object)
    }

    fn check_grants(&self, owner: Option<&str>, grants: &[Grant]) -> Result<(), Refusal> {
        if grants.len() > limits::MAX_GRANTS {
            return Err(Refusal::invalid(
                "roles",
                format!("must be at most {}", limits::MAX_GRANTS),
            ));
        }
        for grant in grants {
            let project = grant.project.as_deref();
            if let Some(owner) = owner.filter(|owner| project != Some(*owner)) {
                return Err(Refusal::invalid(
                    "roles",
                    format!("must all be in project {owner}, to which the identity belongs"),
                ));
            }
            project.map_or(Ok(()), |project| self.want_project(project))?;
        }
        Ok(())
    }

    pub(super) fn set_grants(
        &mut self,
        context: &Context<'_>,
        id: IdentityId,
        grants: &[Grant],
    ) -> Result<ObjectRef, Refusal> {
        let mut identity = self.want_unrevoked(id)?;
        self.check_grants(identity.project(), grants)?;
        if !grants.contains(&Grant::CLUSTER_ADMIN) {
            self.check_not_last_admin(context, &identity)?;
        }
        identity.grants = grants.to_vec();
        Ok(self.put_identity(context, identity, "changed the roles of"))
    }

    pub(super) fn revoke_identity(
        &mut self,
        context: &Context<'_>,
        id: IdentityId,
    ) -> Result<ObjectRef, Refusal> {
        let mut identity = self.want_unrevoked(id)?;
        self.check_not_last_admin(context, &identity)?;
        identity.revoked = Some(context.now);
        Ok(self.put_identity(context, identity, "revoked"))
    }

    pub(super) fn delete_identity(
        &mut self,
        context: &Context<'_>,
        id: IdentityId,
    ) -> Result<ObjectRef, Refusal> {
        let identity = self.table::<Identity>().want(id)?;
        let (name, credential) = (&identity.meta.name, identity.credential.clone());
        if matches!(credential, Credential::ClientName(_)) {
            return Err(Refusal::Access {
                message: format!(
                    "without identity {name}, the certificates with that name would have all rights again"
                ),
                fix: "revoke it instead",
            });
        }
        if identity.is_active(context.now) {
            return Err(Refusal::Access {
                message: format!("identity {name} is active"),
                fix: "revoke it first",
            });
        }
        self.index.identities.remove(&credential);
        self.delete_object::<Identity>(context, id)
    }

    fn want_unrevoked(&self, id: IdentityId) -> Result<Identity, Refusal> {
        let identity = self.table::<Identity>().want(id)?;
        match identity.revoked {
            None => Ok(identity.clone()),
            Some(_) => Err(Refusal::Access {
                message: format!("identity {} is already revoked", identity.meta.name),
                fix: "create another identity",
            }),
        }
    }

    /// Administrators cannot lock themselves out. A caller without an identity keeps its rights anyway, and must be able to
    /// revoke a credential that has leaked.
    fn check_not_last_admin(
        &self,
        context: &Context<'_>,
        identity: &Identity,
    ) -> Result<(), Refusal> {
        let is_admin = |one: &Identity| {
            one.is_active(context.now) && one.grants.contains(&Grant::CLUSTER_ADMIN)
        };
        let mut others = self
            .objects::<Identity>()
            .filter(|other| other.id != identity.id);
        match context.identity.is_some() && is_admin(identity) && !others.any(is_admin) {
            false => Ok(()),
            true => Err(Refusal::Access {
                message: format!(
                    "identity {} is the last administrator of the cluster",
                    identity.meta.name
                ),
                fix: "create another administrator first, or run the command on a node",
            }),
        }
    }

    fn put_identity(
        &mut self,
        context: &Context<'_>,
        mut identity: Identity,
        verb: &str,
    ) -> ObjectRef {
        let message = format!("{verb} identity {}", identity.meta.name);
        identity.meta.revision = context.revision;
        identity.meta.generation = identity.meta.generation.next();
        self.update_object(context, identity, message)
    }
}

fn check_oidc_user(user: &OidcUser, owner: Option<&str>) -> Result<(), Refusal> {
    if owner.is_some() {
        return Err(Refusal::invalid(
            "identity name",
            "must have no project for an OpenID Connect user",
        ));
    }
    check::filled("the issuer", &user.issuer)?;
    if !user.issuer.starts_with("https://") && !user.issuer.starts_with("http://") {
        return Err(Refusal::invalid(
            "the issuer",
            "must be the URL that the nodes have as --oidc-issuer",
        ));
    }
    match (&user.subject, &user.email, &user.group) {
        (None, None, Some(group)) => check::filled("the group", group),
        (Some(subject), None, None) => check::filled("the subject", subject),
        (None, Some(email), None) if email.contains('@') => {
            check::filled("the email address", email)
        }
        _ => Err(Refusal::invalid(
            "an OpenID Connect user",
            "must have either a subject or an email address",
        )),
    }
}
