//! Removes from documents the texts that nodes and the scheduler have written. They can name host paths, placement rules and
//! the VMs of other projects, which members of a project must not learn.

use godwit_proto::api::{
    Event, EventName, Failover, Failure, Guest, GuestUsage, Job, Migration, OperationRecord,
    PendingChange, PendingStatus, Replication, Volume,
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

/// The error by its code alone, unless it is [safe](policy::may_explain). Nodes use those codes too, and may add a path.
pub(super) fn error(mut error: CodedError) -> CodedError {
    if policy::may_explain(error.code()) {
        hide_paths(&mut error.message);
        error
            .causes
            .iter_mut()
            .chain(&mut error.fix)
            .for_each(hide_paths);
        return error;
    }
    let (first, rest) = error.code().meaning().split_at(1);
    CodedError::new(error.code(), first.to_lowercase() + rest).with_fix(HIDDEN)
}

fn hide(text: &mut Option<String>) {
    *text = text.as_ref().map(|_| HIDDEN.into());
}

/// Replaces the absolute paths in a text, except those of the API. A path ends at its closing quote, or else with its word.
fn hide_paths(text: &mut String) {
    let (mut shown, mut rest) = (String::new(), text.as_str());
    while let Some(start) = rest.find('/') {
        let (before, path) = rest.split_at(start);
        shown += before;
        let length = match shown.chars().next_back() {
            _ if path.starts_with("/v1/") => None,
            Some(quote @ ('"' | '\'' | '`')) => Some(path.find(quote).unwrap_or(path.len())),
            None | Some(' ' | '\n' | '(' | '[' | '=') => {
                let word = path.split(char::is_whitespace).next().unwrap_or(path);
                Some(word.trim_end_matches([':', ',', ';', '.', ')', ']']).len())
            }
            // As in `red/web`.
            Some(_) => None,
        };
        let length = length.filter(|length| *length > 1);
        shown += if length.is_some() { "(path)" } else { "/" };
        rest = &path[length.unwrap_or(1)..];
    }
    shown += rest;
    *text = shown;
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

impl Redact for PendingChange {
    fn redact(&mut self) {
        match self.status {
            PendingStatus::Failed => self.reason = HIDDEN.into(),
            _ => hide_paths(&mut self.reason),
        }
    }
}

impl Redact for Guest {
    fn redact(&mut self) {
        self.failure.redact();
        self.pending.redact();
        // They name other VMs and the hosts' services.
        if !self.network_warnings.is_empty() {
            self.network_warnings = vec!["a published port, the LAN address or the limit of connections has a problem; ask an operator of the cluster".into()];
        }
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
            if let (Some(summary), Some(reason)) = (&mut protection.summary, &protection.reason) {
                summary.detail.clone_from(reason);
            }
        }
        if let Some(standby) = &mut self.standby {
            hide(&mut standby.reason);
        }
        if let Some(backup) = &mut self.backup {
            hide(&mut backup.last_error);
            backup
                .targets
                .iter_mut()
                .for_each(|one| hide(&mut one.last_error));
        }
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

impl Redact for OperationRecord {
    fn redact(&mut self) {
        self.failure.redact();
        self.skipped_vms.clear();
        self.waits_for.truncate(1);
        self.waits_for.fill(HIDDEN.into());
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
    let body = text.strip_prefix("warning: ").unwrap_or(text);
    let cause_bytes = body.find(": ").map_or(0, |start| body.len() - start);
    text.truncate(text.len() - cause_bytes);
    hide_paths(text);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_hidden_and_names_in_projects_are_not() {
        let kept = "red/web exceeds 5 MB/s, 1 / 2; see https://example.com/a and GET /v1/jobs";
        for (text, expected) in [
            ("/pools/é is full", "(path) is full"),
            (
                "cannot open /a/b: gone (/c), file=/d.",
                "cannot open (path): gone ((path)), file=(path).",
            ),
            ("lock \"/my pool/x\" or '/y", "lock \"(path)\" or '(path)"),
            (kept, kept),
        ] {
            let mut text = text.to_owned();
            hide_paths(&mut text);
            assert_eq!(text, expected);
        }
    }
}
