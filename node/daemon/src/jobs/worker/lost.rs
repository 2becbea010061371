//! Reports the backups that are gone from a target (BAK-39).

use std::collections::BTreeMap;

use godwit_backup::{Expected, Id, Repository, Snapshot, summarize};
use godwit_proto::cluster::{LostBackup, limits};
use godwit_proto::id::Timestamp;

use super::Daemon;
use crate::jobs::protocol::{JobError, Question};

/// The backups whose loss this job has committed to the log.
pub(super) struct Lost<'a> {
    daemon: &'a Daemon,
    labels: BTreeMap<Id, String>,
}

impl<'a> Lost<'a> {
    /// Reports the last backups that are gone. This comes first, because a new backup would hide the loss.
    pub(super) fn find(daemon: &'a Daemon, repository: &Repository) -> Result<Self, JobError> {
        let lookup = repository.look_up(daemon.ask(Question::LastBackups)?)?;
        for one in lookup.found {
            daemon.ask::<()>(Question::Found(one.id.to_string()))?;
        }
        let mut expected = lookup.lost;
        if expected.iter().any(|one| !one.is_missing) {
            let lost = expected.iter().map(|one| {
                let time = Timestamp::from_millis(one.time.as_millisecond().cast_unsigned());
                LostBackup {
                    id: one.id.to_string(),
                    label: shortened(one.label.clone()),
                    expected: Some((one.vm_id.clone(), time)),
                }
            });
            report(daemon, &Vec::from_iter(lost))?;
            // A user may have deleted one while the job was looking.
            let current: Vec<Expected> = daemon.ask(Question::LastBackups)?;
            expected.retain(|one| current.iter().any(|other| other.id == one.id));
        }
        let labels = expected
            .iter()
            .map(|one| (one.id, one.label.clone()))
            .collect();
        Ok(Self { daemon, labels })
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
