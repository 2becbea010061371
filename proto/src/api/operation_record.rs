//! Operations of all types.

use serde::{Deserialize, Serialize};

use super::{Failure, JobProgress, Named, Resource, Time};
use crate::cluster::SkipReason;
use crate::codes::{CodedError, ErrorCode};

/// A long-running operation of any type.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct OperationRecord {
    /// The ID.
    #[cfg_attr(feature = "schema", schemars(with = "super::schema::Id"))]
    pub id: String,
    /// The name, such as `snapshot-web`. Several operations can have the same name.
    pub name: String,
    /// The revision at which it began or ended. Its progress does not change this.
    pub revision: u64,
    /// When it began.
    pub created: Time,
    /// What it does, such as `migration`, `backup` or `drain`. Later versions may add kinds.
    pub kind: String,
    /// Whether it has ended, and how.
    pub state: OperationStatus,
    /// When it ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended: Option<Time>,
    /// Why it failed or was canceled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<Failure>,
    /// The VMs that a `node-restore` had not brought back when it succeeded, at most 64.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub skipped_vms: Vec<SkippedVm>,
    /// The number of skipped VMs, including those that are not listed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub skipped_total: Option<u64>,
    /// The objects that it concerns, the main one first.
    pub objects: Vec<OperationObject>,
    /// The operation that started it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<Named>,
    /// The user or component that requested it. Empty if it began below feature level 4.
    pub requester: String,
    /// Its current phase, such as `queued` or `copying-memory`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub phase: Option<String>,
    /// The completed part of the phase or step, if that is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub percent: Option<u8>,
    /// The current step of a job or migration, as its node reports it. Lists and stale reads omit it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub progress: Option<JobProgress>,
    /// What it is waiting for, one sentence each.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub waits_for: Vec<String>,
    /// Whether its kind, its phase and the caller's roles allow canceling it.
    pub cancelable: bool,
}

impl OperationRecord {
    /// Whether it has yet to end.
    #[must_use]
    pub fn is_running(&self) -> bool {
        self.state == OperationStatus::Running
    }

    /// Its phase and how much of that is complete, such as `copying-memory, 40%`.
    #[must_use]
    pub fn stage(&self) -> String {
        let phase = self.phase.clone().unwrap_or_default();
        match self.percent {
            Some(percent) => format!("{phase}, {percent}%"),
            None => phase,
        }
    }

    /// What it has left undone although it has succeeded, one sentence each.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::from_iter(self.skipped_vms.iter().map(|one| {
            format!(
                "VM {} has not migrated back: {}",
                one.guest.name,
                one.reason.text()
            )
        }));
        if let Some(total) = self
            .skipped_total
            .filter(|total| *total > warnings.len() as u64)
        {
            warnings.push(format!("{total} VMs in total have not migrated back"));
        }
        warnings
    }

    /// Its outcome, for a caller that has stopped waiting.
    ///
    /// # Errors
    /// Its failure, or a timeout if it is still running.
    pub fn result(&self) -> Result<(), CodedError> {
        if !self.is_running() {
            return self
                .failure
                .clone()
                .map_or(Ok(()), |failure| Err(failure.into()));
        }
        let text = format!(
            "operation {} is still running ({})",
            self.name,
            self.stage()
        );
        let mut error = CodedError::new(ErrorCode::TimedOut, text);
        error.causes.clone_from(&self.waits_for);
        Err(error)
    }
}

/// Whether an operation has ended, and how.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum OperationStatus {
    /// It is queued, paused or in progress.
    Running,
    /// It has completed.
    Succeeded,
    /// It has ended with an error.
    Failed,
    /// It was canceled.
    Canceled,
}

/// A VM that a restore has not brought back to its node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SkippedVm {
    /// The VM.
    pub guest: Named,
    /// The reason at the end of the restore.
    pub reason: SkipReason,
}

/// An object that an operation concerns.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct OperationObject {
    /// The object kind, such as `guest`, `volume` or `node`.
    pub kind: String,
    /// The ID.
    #[cfg_attr(feature = "schema", schemars(with = "super::schema::Id"))]
    pub id: String,
    /// The object's name, or its ID if the object does not exist.
    pub name: String,
}

impl Resource for OperationRecord {
    const COLLECTION: &str = "operation-records";
    const KIND: &str = "operation-record";
    const NOUN: &str = "operation";
}
