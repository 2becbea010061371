//! Runs a command for several VMs, given by name, by label, or as all of a project.

use clap::Args;
use godwit_proto::api::{Guest, Named};
use godwit_proto::cluster::project_name;
use godwit_proto::codes::{CodedError, ErrorCode};

use crate::cli::common::args::Assignment;
use crate::cli::common::by_name;
use crate::cli::common::confirm::Confirm;
use crate::cli::common::find::Purpose;
use crate::cli::common::format::Format;
use crate::cli::common::session::{Session, print};
use crate::cli::common::text::first_names;

// No doc comment, which would replace the description of a deferred command.
#[derive(Args, Clone, Debug)]
pub(in crate::cli) struct Selection {
    /// VM names or IDs
    #[arg(value_name = "VM", required_unless_present_any = ["selector", "all"])]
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
    /// Select all VMs of the current project instead
    #[arg(long, conflicts_with_all = ["names", "selector"])]
    all: bool,
}

/// The VMs of a [`Selection`] at one moment, so that a command acts on exactly those that the user has confirmed.
pub(super) struct Selected {
    /// `id` is what addresses the VM: the typed name, or else its ID, because its name may belong to another VM by its turn.
    vms: Vec<Named>,
    is_group: bool,
    is_by_name: bool,
}

impl Selection {
    /// For a command that declares the arguments itself. Only one of the three may be given.
    pub(in crate::cli) const fn new(
        names: Vec<String>,
        selector: Vec<Assignment>,
        all: bool,
    ) -> Self {
        Self {
            names,
            selector,
            all,
        }
    }

    /// Whether the command addresses several VMs. A selector or `--all` does, however many VMs it matches.
    pub(in crate::cli) const fn is_group(&self) -> bool {
        self.names.len() != 1
    }

    /// Calls `act` with the name or ID of each VM in turn, also after it has failed for one. The exit code is that of the
    /// first failure. If one of several names is not found, `act` is never called.
    pub(in crate::cli) fn each(
        &self,
        session: &mut Session,
        purpose: Purpose,
        act: impl FnMut(&mut Session, &str) -> Result<(), CodedError>,
    ) -> Result<(), CodedError> {
        self.select(session)?.run(session, purpose, act)
    }

    /// As [`Self::each`], for a command that changes nothing and accepts a VM that does not exist.
    pub(super) fn each_even_if_missing(
        &self,
        session: &mut Session,
        purpose: Purpose,
        act: impl FnMut(&mut Session, &str) -> Result<(), CodedError>,
    ) -> Result<(), CodedError> {
        self.select_unchecked(session)?.run(session, purpose, act)
    }

    /// As [`Self::each`], for a command that prints several lines for each VM. In a group, they get a heading.
    pub(super) fn show_each(
        &self,
        session: &mut Session,
        mut show: impl FnMut(&mut Session, &str) -> Result<(), CodedError>,
    ) -> Result<(), CodedError> {
        let selected = self.select(session)?;
        let mut gap = "";
        selected.run_named(session, Purpose::Use, &mut |session, name, guest| {
            if selected.is_group && session.output.is_for_people() {
                print(&format!("{gap}VM {name}:"))?;
                gap = "\n";
            }
            show(session, guest)
        })
    }

    /// A word that was not meant as a VM, like the node in `vm migrate web n2`, must fail the whole command, so one of
    /// several names is not tried as a prefix either.
    pub(super) fn select(&self, session: &Session) -> Result<Selected, CodedError> {
        let mut selected = self.select_unchecked(session)?;
        if self.names.len() < 2 {
            return Ok(selected);
        }
        for typed in std::mem::take(&mut selected.vms) {
            let Guest { id, name, .. } =
                session.get(&typed.id).map_err(|error| match error.code() {
                    ErrorCode::NotFound => error.with_fix(
                        "nothing was changed; with several VMs, give the full name or ID of each",
                    ),
                    _ => error,
                })?;
            selected.add(Named { id, name });
        }
        Ok(selected)
    }

    fn select_unchecked(&self, session: &Session) -> Result<Selected, CodedError> {
        let mut selected = Selected {
            vms: Vec::new(),
            is_group: self.is_group(),
            is_by_name: !self.names.is_empty(),
        };
        for name in &self.names {
            selected.add(Named {
                id: name.clone(),
                name: name.clone(),
            });
        }
        if self.names.is_empty() {
            selected.vms = matching(session, &self.selector)?;
        }
        if selected.vms.is_empty() {
            let project = session.current_project()?;
            if !self.all {
                let labels = joined(&self.selector);
                let text = format!("no VM in project {project} has the labels {labels}");
                return Err(CodedError::new(ErrorCode::NotFound, text).with_fix(
                    "`godwit vm show` lists the labels of a VM; --project chooses another project",
                ));
            }
            session.say(&format!("project {project} has no VMs"));
        }
        Ok(selected)
    }
}

impl Selected {
    /// How many VMs there are and the first names, as in "3 VMs (db, web-1, web-2)".
    pub(super) fn summary(&self) -> String {
        match &self.vms[..] {
            [only] => format!("VM {}", only.name),
            vms => format!("{} VMs ({})", vms.len(), first_names(vms)),
        }
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.vms.is_empty()
    }

    /// Asks once at a terminal, unless the user has typed the names.
    pub(super) fn confirm(self, confirm: Confirm, verb: &str) -> Result<Self, CodedError> {
        if !self.is_by_name && !self.is_empty() {
            confirm.ask(&format!("{verb} {}?", self.summary()))?;
        }
        Ok(self)
    }

    /// See [`Selection::each`].
    pub(super) fn run(
        &self,
        session: &mut Session,
        purpose: Purpose,
        mut act: impl FnMut(&mut Session, &str) -> Result<(), CodedError>,
    ) -> Result<(), CodedError> {
        self.run_named(session, purpose, &mut |session, _, guest| {
            act(session, guest)
        })
    }

    /// As [`Self::run`], but a VM of a group succeeds without `act` if `already` describes it, as in "is already stopped".
    pub(super) fn run_unless(
        &self,
        session: &mut Session,
        purpose: Purpose,
        already: impl Fn(&Session, &Guest) -> Option<String>,
        mut act: impl FnMut(&mut Session, &str) -> Result<(), CodedError>,
    ) -> Result<(), CodedError> {
        let report = |session: &Session, guest: &str| {
            let call = session.client.show::<Guest>(guest).document();
            let guest = self.is_group.then(|| call.wait().ok())??;
            let line = format!("VM {} {}", guest.name, already(session, &guest)?);
            Some(session.done(&guest, &line))
        };
        self.run(session, purpose, |session, guest| {
            report(session, guest).unwrap_or_else(|| match act(session, guest) {
                // The VM may have reached the state since the check.
                Err(error) if error.code() == ErrorCode::WrongState => {
                    report(session, guest).unwrap_or(Err(error))
                }
                result => result,
            })
        })
    }

    fn add(&mut self, vm: Named) {
        if !self.vms.contains(&vm) {
            self.vms.push(vm);
        }
    }

    fn run_named(
        &self,
        session: &mut Session,
        purpose: Purpose,
        act: &mut impl FnMut(&mut Session, &str, &str) -> Result<(), CodedError>,
    ) -> Result<(), CodedError> {
        let mut run = |session: &mut Session, vm: &Named| {
            let guest = session.find::<Guest>(&vm.id, purpose)?;
            act(session, &vm.name, &guest)
        };
        if let [only] = &self.vms[..] {
            return run(session, only);
        }
        let (mut failed, mut code) = (Vec::new(), None);
        session.remaining_vms = Vec::from_iter(self.vms.iter().map(|vm| vm.name.clone()));
        for vm in &self.vms {
            session.remaining_vms.remove(0);
            if session.output.format == Format::Yaml {
                print("---")?;
            }
            if let Err(mut error) = run(session, vm) {
                error.message = format!("{}: {}", vm.name, error.message);
                session.output.error(&error);
                code.get_or_insert(error.exit_code());
                failed.push(vm.name.as_str());
            }
        }
        let Some(code) = code else {
            return Ok(());
        };
        let (count, all, names) = (failed.len(), self.vms.len(), failed.join(", "));
        let text = format!("the command failed for {count} of {all} VMs: {names}");
        Err(CodedError::new(ErrorCode::Other, text).with_number(code))
    }
}

/// The VMs of the current project that have all labels of `selector`, sorted by name.
pub(super) fn matching(
    session: &Session,
    selector: &[Assignment],
) -> Result<Vec<Named>, CodedError> {
    let labels = (!selector.is_empty()).then(|| joined(selector));
    let list = session
        .client
        .list::<Guest>()
        .with_labels(labels.as_deref());
    let mut vms = Vec::new();
    for Guest {
        id, name, labels, ..
    } in session.fetch(list)?.items
    {
        // The API uses only one value of a key that is given twice.
        if selector
            .iter()
            .all(|label| labels.get(&label.id) == Some(&label.value))
        {
            vms.push(Named { id, name });
        }
    }
    // Each team chooses its own labels, so an administrator's must not select the VMs of other projects.
    if vms.iter().any(|vm| vm.name.contains('/')) {
        let project = session.current_project()?;
        vms.retain(|vm| project_name::project(&vm.name) == project);
    }
    vms.sort_by(|one, other| by_name::compare(&one.name, &other.name));
    Ok(vms)
}

fn joined(selector: &[Assignment]) -> String {
    let labels = selector
        .iter()
        .map(|label| format!("{}={}", label.id, label.value));
    Vec::from_iter(labels).join(",")
}
