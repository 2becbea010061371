//! Runs a command for several VMs, given by name or by label.

use clap::Args;
use godwit_proto::api::Guest;
use godwit_proto::cluster::project_name;
use godwit_proto::codes::{CodedError, ErrorCode};

use crate::cli::common::args::Assignment;
use crate::cli::common::find::Purpose;
use crate::cli::common::format::Format;
use crate::cli::common::session::{Session, print};

// No doc comment, which would replace the description of a deferred command.
#[derive(Args, Clone, Debug)]
pub(super) struct Selection {
    /// VM names or IDs
    #[arg(value_name = "VM", required_unless_present = "selector")]
    names: Vec<String>,
    /// Select the VMs with this label instead; repeatable, and all labels must match. Selects only in the current project
    #[arg(
        short = 'l',
        long,
        value_name = "KEY=VALUE",
        value_delimiter = ',',
        conflicts_with = "names"
    )]
    selector: Vec<Assignment>,
}

impl Selection {
    /// Calls `act` with the name or ID of each VM in turn, also after it has failed for one. The exit code is that of the
    /// first failure. If one of several names is not found, `act` is never called.
    pub(super) fn each(
        &self,
        session: &mut Session,
        purpose: Purpose,
        act: impl FnMut(&mut Session, &str) -> Result<(), CodedError>,
    ) -> Result<(), CodedError> {
        if self.names.len() < 2 {
            return self.each_even_if_missing(session, purpose, act);
        }
        let selected = self.resolve(session)?;
        Self::run(session, purpose, &selected, act)
    }

    /// As [`Self::each`], for a command that changes nothing and accepts a VM that does not exist.
    pub(super) fn each_even_if_missing(
        &self,
        session: &mut Session,
        purpose: Purpose,
        act: impl FnMut(&mut Session, &str) -> Result<(), CodedError>,
    ) -> Result<(), CodedError> {
        let selected = self.select(session)?;
        Self::run(session, purpose, &selected, act)
    }

    fn run(
        session: &mut Session,
        purpose: Purpose,
        selected: &[(String, String)],
        mut act: impl FnMut(&mut Session, &str) -> Result<(), CodedError>,
    ) -> Result<(), CodedError> {
        let mut run = |session: &mut Session, typed: &str| {
            let guest = session.find::<Guest>(typed, purpose)?;
            act(session, &guest)
        };
        if let [(_, only)] = selected {
            return run(session, only);
        }
        let (mut failed, mut code) = (Vec::new(), None);
        session.remaining_vms = Vec::from_iter(selected.iter().map(|(name, _)| name.clone()));
        for (name, typed) in selected {
            session.remaining_vms.remove(0);
            if session.output.format == Format::Yaml {
                print("---")?;
            }
            if let Err(mut error) = run(session, typed) {
                error.message = format!("{name}: {}", error.message);
                session.output.error(&error);
                code.get_or_insert(error.exit_code());
                failed.push(name.as_str());
            }
        }
        let Some(code) = code else {
            return Ok(());
        };
        let (count, all, names) = (failed.len(), selected.len(), failed.join(", "));
        let text = format!("the command failed for {count} of {all} VMs: {names}");
        Err(CodedError::new(ErrorCode::Other, text).with_number(code))
    }

    /// The name and ID of each named VM. A word that was not meant as a VM, like the node in `vm migrate web n2`, must
    /// fail the whole command, so it is not tried as a prefix either.
    fn resolve(&self, session: &Session) -> Result<Vec<(String, String)>, CodedError> {
        let mut selected = Vec::new();
        for name in &self.names {
            let guest = session
                .get::<Guest>(name)
                .map_err(|error| match error.code() {
                    ErrorCode::NotFound => error.with_fix(
                        "nothing was changed; with several VMs, give the full name or ID of each",
                    ),
                    _ => error,
                })?;
            let pair = (guest.name, guest.id);
            if !selected.contains(&pair) {
                selected.push(pair);
            }
        }
        Ok(selected)
    }

    /// For each VM, its name in messages and what addresses it. A VM with the labels is addressed by its ID, because its
    /// name may belong to another VM by its turn.
    fn select(&self, session: &Session) -> Result<Vec<(String, String)>, CodedError> {
        let mut selected = Vec::new();
        if self.selector.is_empty() {
            for name in &self.names {
                let pair = (name.clone(), name.clone());
                if !selected.contains(&pair) {
                    selected.push(pair);
                }
            }
            return Ok(selected);
        }
        let labels = self.selector.iter();
        let labels = labels.map(|label| format!("{}={}", label.id, label.value));
        let labels = Vec::from_iter(labels).join(",");
        let list = session.client.list::<Guest>().with_labels(Some(&labels));
        for guest in session.fetch(list)?.items {
            // The API uses only one value of a key that is given twice.
            let has = |label: &Assignment| guest.labels.get(&label.id) == Some(&label.value);
            if self.selector.iter().all(has) {
                selected.push((guest.name, guest.id));
            }
        }
        // Each team chooses its own labels, so an administrator's must not select the VMs of other projects.
        if selected.iter().any(|(name, _)| name.contains('/')) {
            let project = session.current_project()?;
            selected.retain(|(name, _)| project_name::project(name) == project);
            if selected.is_empty() {
                let text = format!("no VM in project {project} has the labels {labels}");
                return Err(CodedError::new(ErrorCode::NotFound, text)
                    .with_fix("choose another project with --project"));
            }
        }
        if selected.is_empty() {
            let text = format!("no VM has the labels {labels}");
            return Err(CodedError::new(ErrorCode::NotFound, text)
                .with_fix("`godwit vm show` lists the labels of a VM"));
        }
        selected.sort();
        Ok(selected)
    }
}
