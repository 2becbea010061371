//! Reports the backups that are gone from a target (BAK-39).

use std::collections::{BTreeMap, BTreeSet};

use godwit_backup::{Expected, Id, Missing, Repository, Snapshot, summarize};
use godwit_proto::cluster::{LostBackup, limits};
use godwit_proto::id::Timestamp;

use super::Daemon;
use crate::jobs::protocol::{JobError, Question};

/// The backups whose loss this job has committed to the log.
pub(super) struct Lost<'a> {
    daemon: &'a Daemon,
    labels: BTreeMap<Id, String>,
    /// Further backups that the cluster expects, and that have only the catalog's copy of their snapshot file.
    pub(super) absent: Vec<Snapshot>,
}

impl<'a> Lost<'a> {
    /// Records the backups that the cluster does not know yet, and reports those that are gone.
    pub(super) fn find(daemon: &'a Daemon, repository: &Repository) -> Result<Self, JobError> {
        Self::compare(daemon, repository, true)
    }

    /// As [`Self::find`], but this usually reads no snapshot file.
    pub(super) fn find_before_backup(
        daemon: &'a Daemon,
        repository: &Repository,
    ) -> Result<Self, JobError> {
        Self::compare(daemon, repository, false)
    }

    fn compare(
        daemon: &'a Daemon,
        repository: &Repository,
        lists_always: bool,
    ) -> Result<Self, JobError> {
        let ask = || daemon.ask::<Option<Vec<Expected>>>(Question::ExpectedBackups);
        let mut expected = ask()?;
        if expected.as_ref().is_some_and(|all| {
            lists_always || all.is_empty() || all.iter().any(|one| one.is_missing)
        }) {
            let backups = super::repository::list(repository)?.items;
            daemon.ask::<()>(Question::Listed {
                backups,
                are_expired: false,
            })?;
            expected = ask()?;
        }
        let Missing { mut lost, absent } = repository.missing(expected.unwrap_or_default())?;
        let new = Vec::from_iter(lost.iter().filter(|one| !one.is_missing).map(|one| {
            let time = Timestamp::from_millis(one.time.as_millisecond().cast_unsigned());
            LostBackup {
                id: one.id.to_string(),
                label: shortened(one.label()),
                expected: Some((one.vm_id.clone(), time)),
            }
        }));
        if !new.is_empty() {
            report(daemon, &new)?;
            // A user or a schedule may have deleted one while the job was looking.
            let current = BTreeSet::from_iter(ask()?.into_iter().flatten().map(|one| one.id));
            lost.retain(|one| current.contains(&one.id));
        }
        let labels = lost.iter().map(|one| (one.id, one.label())).collect();
        Ok(Self {
            daemon,
            labels,
            absent,
        })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.labels.is_empty()
    }

    /// Reports backups of which only the catalog's copy remains.
    pub(super) fn add(&mut self, erased: &[Snapshot]) -> Result<(), JobError> {
        self.labels
            .extend(erased.iter().map(|one| (one.id, one.label())));
        let lost = erased.iter().map(|one| LostBackup {
            id: one.id.to_string(),
            label: shortened(one.label()),
            expected: None,
        });
        report(self.daemon, &Vec::from_iter(lost))
    }

    /// As [`Self::add`], and then deletes the copies, so that no later job reports them again.
    pub(super) fn take(
        &mut self,
        repository: &Repository,
        erased: &[Snapshot],
    ) -> Result<(), JobError> {
        self.add(erased)?;
        Ok(repository.remove_copies(&Vec::from_iter(erased.iter().map(|one| one.id)))?)
    }

    pub(super) fn warning(&self) -> Option<String> {
        let count = Some(self.labels.len()).filter(|count| *count > 0)?;
        let names = shortened(summarize(&Vec::from_iter(self.labels.values().cloned())));
        Some(format!(
            "missing backups ({count}): {names}; \
             unless another program or cluster deleted them, check the target and make new backups"
        ))
    }
}

fn report(daemon: &Daemon, backups: &[LostBackup]) -> Result<(), JobError> {
    let mut parts = backups.chunks(LostBackup::MAX);
    parts.try_for_each(|part| daemon.ask(Question::Lost(part.to_vec())))
}

pub(super) fn shortened(mut text: String) -> String {
    text.truncate(text.floor_char_boundary(limits::MAX_TEXT_BYTES / 2));
    text
}
