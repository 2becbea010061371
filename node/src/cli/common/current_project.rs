//! The project in which a command works, for the few commands that compare or derive names themselves.

use godwit_proto::api::WhoAmI;
use godwit_proto::cluster::project_name;
use godwit_proto::codes::CodedError;

use super::session::Session;

impl Session {
    pub(crate) fn caller(&self) -> Result<WhoAmI, CodedError> {
        Ok(self.client.who_am_i().wait()?)
    }

    /// The project that was chosen, or else the only one in which the caller has roles.
    pub(crate) fn confined_to(&self) -> Result<Option<String>, CodedError> {
        match &self.project {
            Some(project) => Ok(Some(project.clone())),
            None => Ok(self.caller()?.project),
        }
    }

    /// The project of names that have none.
    pub(crate) fn current_project(&self) -> Result<String, CodedError> {
        let project = self.confined_to()?;
        Ok(project.unwrap_or_else(|| project_name::DEFAULT.into()))
    }

    /// A typed name in the form that the API returns.
    pub(crate) fn stored_name(&self, typed: &str) -> Result<String, CodedError> {
        Ok(project_name::qualify(&self.current_project()?, typed))
    }
}

/// `name` in the project of `original`, unless it has one. Either may be a typed or a stored name.
pub(crate) fn beside(original: &str, name: &str) -> String {
    match original.split_once('/') {
        Some((project, _)) if !name.contains('/') => format!("{project}/{name}"),
        _ => name.into(),
    }
}
