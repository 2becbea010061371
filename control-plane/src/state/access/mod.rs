//! Identities, roles, projects and quotas (`docs/spec/access.md`).

mod authorize;
mod copies;
mod effects;
mod identities;
mod oidc;
mod projects;
mod quota;

use godwit_proto::cluster::{AccessCommand, Command, Grant, ObjectRef};

pub use self::authorize::denied;
pub use self::oidc::OidcClaims;
use super::{Context, Refusal, State};

impl State {
    /// The checks that every command passes before it changes anything. The log orders them, so they hold for concurrent
    /// requests, and for one that was in progress when its identity was revoked.
    pub(super) fn check_access(
        &self,
        context: &Context<'_>,
        command: &Command,
    ) -> Result<(), Refusal> {
        if let Some(identity) = context.identity {
            let grants = &self.active_identity(identity, context.now)?.grants;
            match self.has_level_4() {
                true => self.authorize(grants, command)?,
                // An old entry must keep its result, so only the API checks the effects.
                false => self.check_roles(grants, command)?,
            }
            if Grant::role_in(grants, None).is_none() {
                self.check_share(command)?;
            }
        }
        self.check_projects(command)?;
        self.check_quota_of(command)
    }

    pub(super) fn apply_access(
        &mut self,
        context: &Context<'_>,
        command: &AccessCommand,
    ) -> Result<ObjectRef, Refusal> {
        match command {
            AccessCommand::CreateIdentity {
                id,
                name,
                credential,
                grants,
                valid_s,
            } => self.create_identity(context, (*id, name), credential, grants, *valid_s),
            AccessCommand::SetGrants(id, grants) => self.set_grants(context, *id, grants),
            AccessCommand::Revoke(id) => self.revoke_identity(context, *id),
            AccessCommand::DeleteIdentity(id) => self.delete_identity(context, *id),
            AccessCommand::CreateProject { id, name, quota } => {
                self.create_project(context, *id, name, *quota)
            }
            AccessCommand::SetQuota(id, quota) => {
                self.change_limits(context, *id, |project| project.quota = *quota)
            }
            AccessCommand::DeleteProject(id) => self.delete_project(context, *id),
        }
    }
}
