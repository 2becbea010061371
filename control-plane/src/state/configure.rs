//! Makes several edits of a VM atomically (`docs/spec/settings.md`).
//!
//! Each edit is checked and applied as a command of its own, on a copy of the state. So quotas, roles and conflicts also hold
//! for a combination whose parts would each be allowed.

use godwit_proto::cluster::{Command, Entry, EntryHeader, GuestEdit, ObjectRef};
use godwit_proto::codes::CodedError;
use godwit_proto::id::{GuestId, Revision};
use godwit_proto::settings::GuestConfig;

use super::{Context, Refusal, State};

/// One for each kind of edit.
const MAX_EDITS: usize = 6;

impl State {
    pub(super) fn configure_guest(
        &mut self,
        context: &Context<'_>,
        id: GuestId,
        edits: &[GuestEdit],
        expected: Option<Revision>,
    ) -> Result<ObjectRef, Refusal> {
        self.guests.want_at(id, expected)?;
        if !(1..=MAX_EDITS).contains(&edits.len()) {
            return Err(Refusal::invalid(
                "edits",
                format!("must be 1 to {MAX_EDITS}"),
            ));
        }
        let mut copy = self.clone();
        for edit in edits {
            let step = Command::Guest(edit.clone().command(id, None));
            copy.check_access(context, &step)?;
            copy.apply_command(context, &step)?;
        }
        *self = copy;
        Ok(ObjectRef::Guest(id))
    }

    /// Applies `steps` to a copy, each after `check` has accepted it.
    ///
    /// # Errors
    /// The first step that is rejected.
    pub fn rehearse(
        &self,
        steps: Vec<Command>,
        check: &dyn Fn(&Self, &Command) -> Result<(), CodedError>,
    ) -> Result<(), CodedError> {
        let mut copy = self.clone();
        for command in steps {
            check(&copy, &command)?;
            let header = EntryHeader {
                now: self.now,
                actor: String::new(),
                request: None,
                identity: None,
            };
            copy.apply(&Entry { header, command }).into_result()?;
        }
        Ok(())
    }
}

/// Checks the settings whose only rule is their declaration.
pub(super) fn check_declared(config: GuestConfig) -> Result<(), Refusal> {
    let values = config.added_values();
    let invalid = values.of_vm().find(|(one, value)| !one.kind.allows(value));
    invalid.map_or(Ok(()), |(setting, _)| {
        let problem = format!("must be {}", setting.kind.expected());
        Err(Refusal::invalid(setting.name, problem))
    })
}
