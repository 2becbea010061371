//! Whether this node is a member of its cluster, and why not.

use std::path::PathBuf;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use godwit_proto::api::Standing as Shown;
use godwit_proto::codes::{CodedError, ErrorCode};

use crate::membership::record::MembershipRecord;
use crate::threads::locked;

/// How often a reason that persists is logged again.
const TELL_AGAIN: Duration = Duration::from_secs(600);

/// This node's knowledge of its membership.
pub(crate) struct Membership {
    path: PathBuf,
    /// Whether the node joins even if that lowers the CPU features that new guests are promised.
    lowers_baseline: bool,
    known: Mutex<Known>,
}

struct Known {
    /// The record on disk.
    record: MembershipRecord,
    /// Whether the cluster has removed this node.
    was_removed: bool,
    /// Why the node cannot leave yet.
    held_up: Option<String>,
    /// Why the node is no member, and when that was logged last.
    told: Option<(CodedError, Instant)>,
}

impl Membership {
    /// Reads the record at `path`.
    ///
    /// # Errors
    /// The file is damaged or cannot be read.
    pub(crate) fn load(path: PathBuf, lowers_baseline: bool) -> Result<Self, CodedError> {
        let record = MembershipRecord::load(&path)?;
        Ok(Self {
            path,
            lowers_baseline,
            known: Mutex::new(Known {
                record,
                was_removed: false,
                held_up: None,
                told: None,
            }),
        })
    }

    pub(crate) fn lowers_baseline(&self) -> bool {
        self.lowers_baseline
    }

    /// The record on disk.
    pub(crate) fn recorded(&self) -> MembershipRecord {
        locked(&self.known).record
    }

    /// Whether the cluster has removed this node, as far as this node knows.
    pub(crate) fn was_removed(&self) -> bool {
        locked(&self.known).was_removed
    }

    /// Notes that the cluster has removed this node.
    pub(crate) fn note_removal(&self) {
        locked(&self.known).was_removed = true;
    }

    /// Notes that a leader considers this node a member. Returns the record on disk.
    pub(crate) fn confirm(&self) -> MembershipRecord {
        let mut known = locked(&self.known);
        known.was_removed = false;
        if known.told.take().is_some() {
            tracing::info!("this node is a cluster member");
        }
        known.record
    }

    /// Notes why the node cannot leave yet, if something prevents that.
    pub(crate) fn hold_up(&self, why: Option<String>) {
        locked(&self.known).held_up = why;
    }

    /// Why the node cannot leave yet, or is no member.
    pub(crate) fn held_up(&self) -> Option<String> {
        let held_up = locked(&self.known).held_up.clone();
        held_up.or_else(|| Some(self.why_no_member()?.to_string()))
    }

    /// The membership as the API reports it.
    pub(crate) fn shown(&self) -> Shown {
        let known = locked(&self.known);
        match known.record {
            MembershipRecord::Invited | MembershipRecord::Member if known.was_removed => {
                Shown::Removed
            }
            MembershipRecord::Invited => Shown::Invited,
            MembershipRecord::Member => Shown::Member,
            MembershipRecord::Leaving => Shown::Leaving,
            MembershipRecord::Left => Shown::Left,
        }
    }

    /// Why the node is no member, if that is known.
    fn why_no_member(&self) -> Option<CodedError> {
        let known = locked(&self.known);
        known.told.as_ref().map(|(why, _)| why.clone())
    }

    /// Adds to another node's refusal why this node is no member, which only this node knows.
    pub(crate) fn explained(&self, error: CodedError) -> CodedError {
        match (error.code(), self.why_no_member()) {
            (ErrorCode::NotMember, Some(why)) if why.code() == ErrorCode::NotMember => why,
            (ErrorCode::NotMember, Some(why)) => {
                let text = format!("this node is not a cluster member yet: {}", why.message);
                let mut error = CodedError::new(ErrorCode::NotMember, text);
                (error.causes, error.fix) = (why.causes, why.fix);
                error
            }
            _ => error,
        }
    }

    /// Changes the record, on disk first.
    ///
    /// # Errors
    /// The file cannot be written. The record is unchanged.
    pub(crate) fn record(&self, record: MembershipRecord) -> Result<(), CodedError> {
        let mut known = locked(&self.known);
        if known.record != record {
            record.store(&self.path)?;
            known.record = record;
            known.held_up = None;
        }
        Ok(())
    }

    /// Logs why this node is not a member, and repeats the same reason only after [`TELL_AGAIN`].
    pub(crate) fn tell(&self, error: &CodedError) {
        let mut known = locked(&self.known);
        let is_old = known
            .told
            .as_ref()
            .is_some_and(|(told, at)| told == error && at.elapsed() < TELL_AGAIN);
        if !is_old {
            tracing::error!(%error, "this node is not a cluster member");
            known.told = Some((error.clone(), Instant::now()));
        }
    }
}
