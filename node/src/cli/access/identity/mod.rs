//! `godwit identity` and `godwit whoami`.

mod create;
mod roles;

use std::process::ExitCode;

use clap::{Args, Subcommand};
use godwit_proto::api::{self, CreateIdentity, CredentialKind, Identity, SetRoles};
use godwit_proto::codes::{CodedError, ErrorCode};

use self::roles::{Roles, describe};
use crate::cli::backup::local_time;
use crate::cli::common::confirm::Confirm;
use crate::cli::common::find::Purpose;
use crate::cli::common::resource::{Listed, list};
use crate::cli::common::session::{Reach, Session};
use crate::cli::common::table::Facts;
use crate::cli::common::text::{age, sign};

/// Show the name, roles and project with which commands run
#[derive(Args, Debug)]
pub(crate) struct WhoAmI {
    #[command(flatten)]
    reach: Reach,
}

/// Manage identities: the API tokens and certificates of people and scripts, and their roles
#[derive(Args, Debug)]
pub(crate) struct IdentityArgs {
    #[command(flatten)]
    reach: Reach,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Create(create::Create),
    /// List identities
    #[command(visible_alias = "ls")]
    List,
    /// Show an identity
    Show(Name),
    /// Replace the roles of an identity; its open consoles and watches are closed
    Set {
        #[command(flatten)]
        target: Name,
        #[command(flatten)]
        roles: Roles,
    },
    /// Revoke an identity permanently; its open consoles and watches are closed
    Revoke {
        #[command(flatten)]
        target: Name,
        /// Revoke all certificates that `godwit cluster client` has issued, or will issue, for this name
        #[arg(long)]
        client_name: bool,
        #[command(flatten)]
        confirm: Confirm,
    },
    /// Delete an identity that is revoked or has expired, so that its name can be used again
    #[command(visible_alias = "rm")]
    Delete {
        #[command(flatten)]
        target: Name,
        #[command(flatten)]
        confirm: Confirm,
    },
}

#[derive(Args, Debug)]
struct Name {
    /// Identity name or ID
    #[arg(value_name = "IDENTITY")]
    name: String,
}

impl WhoAmI {
    pub(crate) fn execute(&self) -> ExitCode {
        self.reach.run(|session| {
            let caller = session.caller()?;
            session.done(&caller, &caller_facts(&caller))
        })
    }
}

impl IdentityArgs {
    pub(crate) fn execute(&self) -> ExitCode {
        self.reach.run(|session| self.command.run(session))
    }
}

impl Name {
    fn find(&self, session: &Session) -> Result<Identity, CodedError> {
        session.lookup::<Identity>(&self.name, Purpose::End)
    }
}

impl Command {
    fn run(&self, session: &Session) -> Result<(), CodedError> {
        let client = &session.client;
        match self {
            Self::Create(create) => create.run(session),
            Self::List => list(session, client.list::<Identity>()),
            Self::Show(target) => {
                let name = session.find::<Identity>(&target.name, Purpose::Use)?;
                session.show(client.show(&name), facts)
            }
            Self::Set { target, roles } => {
                let Identity { id, name, .. } = target.find(session)?;
                let roles = roles.grants(session, &name)?;
                let line = format!("identity {name} now has the roles {}", describe(&roles));
                let call = client.set_identity_roles(&id, &SetRoles { roles });
                session.submit(call, &line)
            }
            Self::Revoke {
                target,
                client_name: true,
                confirm,
            } => revoke_client(session, &target.name, *confirm),
            Self::Revoke {
                target, confirm, ..
            } => {
                let found = target.find(session).map_err(|error| match error.code() {
                    ErrorCode::NotFound => error.with_fix(
                        "see `godwit identity list`; for the certificates of `godwit cluster client`, add --client-name",
                    ),
                    _ => error,
                });
                let Identity { id, name, .. } = found?;
                confirm.ask(&format!("Revoke identity {name}? This cannot be undone."))?;
                session.submit(
                    client.revoke_identity(&id),
                    &format!("revoked identity {name}"),
                )
            }
            Self::Delete { target, confirm } => {
                let Identity { id, name, .. } = target.find(session)?;
                confirm.ask(&format!("Delete identity {name}?"))?;
                let call = client.delete::<Identity>(&id);
                session.submit(call, &format!("deleted identity {name}"))
            }
        }
    }
}

/// Revokes the certificates of `godwit cluster client`, whether or not an identity has adopted them.
fn revoke_client(session: &Session, name: &str, confirm: Confirm) -> Result<(), CodedError> {
    confirm.ask(&format!(
        "Revoke all certificates of client {name}? This cannot be undone."
    ))?;
    let client = session.client.with_project(None);
    // Without roles, so that they have lost their rights even if the second request fails.
    let request = CreateIdentity {
        name: name.into(),
        credential: CredentialKind::ClientName,
        certificate_sha256: None,
        oidc: None,
        roles: Vec::new(),
        valid_seconds: None,
    };
    let id = match client.create(&request).wait() {
        Err(error) if error.is_rejected_with(ErrorCode::AlreadyExists) => {
            let identity = client.show::<Identity>(name).wait()?;
            if identity.credential != CredentialKind::ClientName {
                let text = format!(
                    "identity {name} has another credential, so the certificates are still valid"
                );
                return Err(CodedError::new(ErrorCode::AlreadyExists, text).with_fix(
                    "revoke and delete that identity first, then run this command again",
                ));
            }
            identity.id
        }
        created => created?.id,
    };
    let call = client.revoke_identity(&id);
    session.submit(call, &format!("revoked the certificates of client {name}"))
}

impl Listed for Identity {
    const COLUMNS: &[&str] = &["NAME", "STATE", "CREDENTIAL", "ROLES", "EXPIRES", "AGE"];

    fn row(&self) -> Vec<String> {
        vec![
            self.name.clone(),
            sign(&self.state),
            sign(&self.credential),
            describe(&self.roles),
            local_time(self.expires),
            age(self.created),
        ]
    }
}

fn facts(identity: &Identity) -> String {
    let oidc = identity.oidc.as_ref().and_then(|user| {
        let members = user
            .group
            .as_ref()
            .map(|group| format!("members of {group}"));
        let name = user
            .subject
            .as_ref()
            .or(user.email.as_ref())
            .or(members.as_ref())?;
        Some(format!("{name} at {}", user.issuer))
    });
    let facts = Facts::default()
        .add("name", &identity.name)
        .add("id", &identity.id)
        .add("state", sign(&identity.state))
        .add("credential", sign(&identity.credential))
        .add_some("user", oidc)
        .add("roles", describe(&identity.roles))
        .add("expires", identity.expires.to_string())
        .add("created", identity.created.to_string());
    facts.to_string()
}

fn caller_facts(caller: &api::WhoAmI) -> String {
    let expires = caller.expires.map(|time| time.to_string());
    let facts = Facts::default()
        .add("name", &caller.name)
        .add("roles", describe(&caller.roles))
        .add_some("project", caller.project.as_deref())
        .add_some("expires", expires);
    facts.to_string()
}
