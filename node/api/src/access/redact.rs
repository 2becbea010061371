//! Removes from documents the texts that nodes and the scheduler have written. They can name host paths, placement rules and
//! the VMs of other projects, which members of a project must not learn.

use godwit_proto::api::{
    Event, EventName, Failover, Failure, Guest, GuestUsage, Job, Migration, Replication, Volume,
};
use godwit_proto::codes::CodedError;

use super::{Access, policy};

const HIDDEN: &str = "the details are shown only to operators of the cluster";

/// A document with such texts.
pub(crate) trait Redact {
    fn redact(&mut self);
}

impl Access {
    /// The document as the caller may see it.
    pub(crate) fn redacted<T: Redact>(&self, mut document: T) -> T {
        if self.is_member() {
            document.redact();
        }
        document
    }
}

/// The error by its code alone, unless it is [safe](policy::may_explain).
pub(super) fn error(error: CodedError) -> CodedError {
    if policy::may_explain(error.code()) {
        return error;
    }
    let (first, rest) = error.code().meaning().split_at(1);
    CodedError::new(error.code(), first.to_lowercase() + rest).with_fix(HIDDEN)
}

fn hide(text: &mut Option<String>) {
    *text = text.as_ref().map(|_| HIDDEN.into());
}

impl<T: Redact> Redact for Option<T> {
    fn redact(&mut self) {
        self.iter_mut().for_each(Redact::redact);
    }
}

impl Redact for Failure {
    fn redact(&mut self) {
        *self = (&error(self.clone().into())).into();
    }
}

impl Redact for Guest {
    fn redact(&mut self) {
        self.failure.redact();
        self.disks
            .iter_mut()
            .for_each(|disk| disk.replication.redact());
        // Without failover, that is the reason.
        if let Some(protection) = self
            .protection
            .as_mut()
            .filter(|_| self.failover != Failover::Never)
        {
            hide(&mut protection.reason);
        }
        self.backup
            .iter_mut()
            .for_each(|backup| hide(&mut backup.last_error));
    }
}

impl Redact for GuestUsage {
    fn redact(&mut self) {
        self.port_conflicts.clear();
        hide(&mut self.limits_error);
    }
}

impl Redact for Volume {
    fn redact(&mut self) {
        self.replication.redact();
        self.in_doubt
            .iter_mut()
            .for_each(|doubt| doubt.message = HIDDEN.into());
    }
}

impl Redact for Replication {
    fn redact(&mut self) {
        self.replicas
            .iter_mut()
            .for_each(|replica| hide(&mut replica.message));
    }
}

impl Redact for Job {
    fn redact(&mut self) {
        self.failure.redact();
        // A note that quotes an error does so after a colon.
        for note in self.result.iter_mut().flat_map(|result| &mut result.notes) {
            cut_cause(note);
        }
    }
}

impl Redact for Migration {
    fn redact(&mut self) {
        self.failure.redact();
    }
}

impl Redact for Event {
    fn redact(&mut self) {
        if !matches!(self.event, EventName::Created | EventName::Deleted) {
            cut_cause(&mut self.message);
        }
    }
}

fn cut_cause(text: &mut String) {
    text.truncate(text.find(": ").unwrap_or(text.len()));
}
