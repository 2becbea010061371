//! Roles as they are written on the command line.

use clap::Args;
use godwit_proto::cluster::{AccessRole, Grant, Identity};
use godwit_proto::codes::CodedError;

use crate::cli::common::session::Session;

#[derive(Args, Debug)]
pub(super) struct Roles {
    /// Role: viewer, operator or admin; repeatable. Without PROJECT, it applies to the project in the identity's name or
    /// the current project, and if there is neither, to the whole cluster
    #[arg(long = "role", value_name = "ROLE[:PROJECT]", required = true, value_parser = parse)]
    roles: Vec<Grant>,
}

impl Roles {
    /// The roles for the identity with this name.
    pub(super) fn grants(&self, session: &Session, name: &str) -> Result<Vec<Grant>, CodedError> {
        let own = match Identity::owner_of(name) {
            Some(owner) => Some(owner.to_owned()),
            None => session.confined_to()?,
        };
        let grants = self.roles.iter().map(|grant| Grant {
            role: grant.role,
            project: grant.project.clone().or_else(|| own.clone()),
        });
        Ok(grants.collect())
    }
}

/// Roles for people. One for the cluster says so, because it is the most powerful.
pub(super) fn describe(grants: &[Grant]) -> String {
    if grants.is_empty() {
        return "none".into();
    }
    let texts = grants.iter().map(|grant| match &grant.project {
        Some(project) => format!("{}:{project}", grant.role.name()),
        None => format!("{} (cluster)", grant.role.name()),
    });
    Vec::from_iter(texts).join(", ")
}

fn parse(text: &str) -> Result<Grant, String> {
    let (role, project) = match text.split_once(':') {
        // An unset shell variable must not turn into a role for the cluster.
        Some((_, "")) => return Err("the project after the colon is missing".into()),
        Some((role, project)) => (role, Some(project.to_owned())),
        None => (text, None),
    };
    let known = [AccessRole::Viewer, AccessRole::Operator, AccessRole::Admin];
    match known.into_iter().find(|known| known.name() == role) {
        Some(role) => Ok(Grant { role, project }),
        None => Err(format!(
            "unknown role {role:?}; use viewer, operator or admin"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_role_has_a_project_or_no_colon() {
        let grants = ["admin", "viewer:red"].map(|text| parse(text).unwrap());
        assert_eq!(describe(&grants), "admin (cluster), viewer:red");
        for text in ["", "admin:", ":red", "root"] {
            assert!(parse(text).is_err(), "{text:?}");
        }
    }
}
