//! Selects a backup by its time or its ID.

use std::collections::BTreeMap;

use clap::Args;
use godwit_backup::calendar::{TimeZone, end_of};
use godwit_proto::api::{Backup, BackupSource, Time};
use godwit_proto::codes::{CodedError, ErrorCode};
use jiff::Timestamp;

use crate::cli::common::error::usage;

const SHORT_ID_DIGITS: usize = 8;

#[derive(Args, Debug)]
pub(super) struct Which {
    /// Use the last backup up to this local date or time, such as 2027-01-05 or "2027-01-05 14:30"
    #[arg(long, value_name = "DATE", value_parser = parse_time, requires = "vm")]
    at: Option<Timestamp>,
    /// Use the backup with this ID, or with these first 8 digits
    #[arg(long, value_name = "ID", conflicts_with = "at")]
    backup: Option<String>,
    /// Use only the backups of the VM with this ID, if several VMs had the name
    #[arg(long, value_name = "ID", conflicts_with = "backup", requires = "vm")]
    vm_id: Option<String>,
}

pub(in super::super) fn parse_time(text: &str) -> Result<Timestamp, String> {
    end_of(text, &TimeZone::system()).ok_or_else(|| {
        "use a date such as 2027-01-05, or a time such as \"2027-01-05 14:30\"".into()
    })
}

impl Which {
    pub(super) const fn is_given(&self) -> bool {
        self.at.is_some() || self.backup.is_some() || self.vm_id.is_some()
    }

    /// The latest backup that matches.
    pub(super) fn find<'a>(
        &self,
        all: &'a [Backup],
        vm: Option<&str>,
        warn: impl FnOnce(String),
    ) -> Result<&'a Backup, CodedError> {
        let (vm_id, prefix) = (self.vm_id.as_ref(), self.backup.as_ref());
        let own: Vec<_> = all
            .iter()
            .filter(|backup| vm.is_none_or(|vm| backup.vm == vm))
            .filter(|backup| vm_id.is_none_or(|id| backup.source.vm_id == *id))
            .collect();
        let ids = own.iter().map(|backup| &backup.id);
        let id = prefix.map(|prefix| by_prefix(ids, prefix)).transpose()?;
        let matches = |backup: &&&Backup| {
            id.is_none_or(|id| backup.id == *id)
                && self.at.is_none_or(|at| timestamp(backup.time) <= at)
        };
        let found = Vec::from_iter(own.iter().filter(matches).copied());
        check_one_vm(&found, warn)?;
        found.last().copied().ok_or_else(|| {
            not_found(match own.first() {
                Some(oldest) => format!(
                    "there is no backup that old; the oldest is {}",
                    describe(oldest)
                ),
                None if self.vm_id.is_some() => {
                    "the target has no backup with this VM name and ID".into()
                }
                None => format!("found no backup of VM {}", vm.unwrap_or_default()),
            })
        })
    }
}

/// Warns unless the last of `backups` continues all the others, and fails if it may be another cluster's VM (BAK-30).
fn check_one_vm(backups: &[&Backup], warn: impl FnOnce(String)) -> Result<(), CodedError> {
    let Some(last) = backups.last() else {
        return Ok(());
    };
    let uuid = |source: &BackupSource| source.uuid.as_ref().unwrap_or(&source.vm_id).clone();
    // A restored VM continues its original. In another cluster it may be only a test, while the original still runs.
    let is_continued = |earlier: &BackupSource| {
        earlier.vm_id == last.source.vm_id
            || uuid(earlier) == uuid(&last.source)
                && (!last.source.foreign || earlier.cluster == last.source.cluster)
    };
    if backups.iter().all(|backup| is_continued(&backup.source)) {
        return Ok(());
    }
    let mut latest = BTreeMap::new();
    latest.extend(backups.iter().map(|backup| (&backup.source.vm_id, backup)));
    let text = format!(
        "{} VMs in this target had the name {}",
        latest.len(),
        last.vm.escape_debug()
    );
    let candidates = Vec::from_iter(latest.into_iter().map(|(id, backup)| {
        let whose = if backup.source.foreign {
            "another"
        } else {
            "this"
        };
        let cluster = match &backup.source.cluster {
            None => "an unknown cluster".into(),
            Some(cluster) => {
                let (name, id) = (cluster.name.escape_debug(), cluster.id.escape_debug());
                format!("{whose} cluster ({name}, {id})")
            }
        };
        format!(
            "VM {} of {cluster}, last backup {} from {}",
            id.escape_debug(),
            short(&backup.id),
            local_time(backup.time)
        )
    }));
    // In one cluster, the VMs had the name in turn. Backups of earlier versions name no cluster.
    let is_replaced = |earlier: &BackupSource| {
        earlier.cluster == last.source.cluster || earlier.cluster.is_none() && !last.source.foreign
    };
    if backups
        .iter()
        .all(|backup| is_continued(&backup.source) || is_replaced(&backup.source))
    {
        warn(format!(
            "{text}; using the last one, unless you give --vm-id: {}",
            candidates.join("; ")
        ));
        return Ok(());
    }
    let mut error = CodedError::new(ErrorCode::Usage, text);
    error.causes.push(candidates.join("; "));
    Err(error.with_fix("choose one with --vm-id or --backup"))
}

fn not_found(text: String) -> CodedError {
    CodedError::new(ErrorCode::NotFound, text).with_fix("see `godwit backup list`")
}

pub(super) fn by_prefix<'a>(
    ids: impl Iterator<Item = &'a String>,
    prefix: &str,
) -> Result<&'a String, CodedError> {
    let mut found =
        ids.filter(|id| prefix.len() >= SHORT_ID_DIGITS && id.starts_with(&prefix.to_lowercase()));
    match (found.next(), found.next()) {
        (Some(id), None) => Ok(id),
        (None, _) => Err(not_found(format!("backup {prefix:?} not found"))),
        _ => Err(usage(
            format!("several backups begin with {prefix}"),
            "use the complete ID from `godwit backup list -o json`",
        )),
    }
}

pub(super) fn latest_of_each<'a>(all: &'a [Backup], vm: Option<&str>) -> Vec<&'a Backup> {
    let own = all
        .iter()
        .filter(|backup| vm.is_none_or(|vm| backup.vm == vm));
    let mut latest = BTreeMap::new();
    latest.extend(own.map(|backup| ((&backup.vm, backup.source.foreign), backup)));
    latest.into_values().collect()
}

pub(super) fn short(id: &str) -> String {
    id.chars().take(SHORT_ID_DIGITS).collect()
}

pub(super) fn describe(backup: &Backup) -> String {
    format!(
        "backup {} of VM {} from {}",
        short(&backup.id),
        backup.vm.escape_debug(),
        local_time(backup.time)
    )
}

fn timestamp(time: Time) -> Timestamp {
    Timestamp::from_millisecond(time.0.as_millis().cast_signed()).unwrap_or(Timestamp::MAX)
}

/// In the form that `--at` accepts.
pub(in super::super) fn local_time(time: Time) -> String {
    TimeZone::system()
        .to_datetime(timestamp(time))
        .strftime("%Y-%m-%d %H:%M:%S")
        .to_string()
}

#[cfg(test)]
mod tests {
    use godwit_proto::api::Named;

    use super::*;

    #[test]
    fn a_name_selects_a_backup_only_if_it_means_one_vm() {
        // Each backup has a VM ID, a UUID and a cluster, of which `a` is this one.
        for (history, vm_id, expected) in [
            ("11a 11a", None, Some(1)),
            ("11b 11b", None, Some(1)),
            ("1 11a", None, Some(1)),
            ("11a 19a", None, Some(1)),
            ("11a 21a", None, Some(1)),
            ("11b 21a", None, Some(1)),
            ("1 21a", None, Some(1)),
            ("11a 21b", None, None),
            ("11a 22b", None, None),
            ("11a 22a", None, Some(1)),
            ("1 2", None, Some(1)),
            ("1 2 32a", None, Some(2)),
            ("1 22b", None, None),
            ("11a 2", None, None),
            ("11a 22b", Some("1"), Some(0)),
        ] {
            let all = Vec::from_iter(history.split(' ').zip(0..).map(|(code, number)| Backup {
                id: format!("{number}"),
                vm: "web".into(),
                time: godwit_proto::id::Timestamp::from_millis(number).into(),
                consistency: None,
                size_bytes: 0,
                data_bytes: 0,
                schedule: None,
                source: BackupSource {
                    vm_id: code[..1].into(),
                    uuid: code.get(1..2).map(Into::into),
                    project_id: None,
                    cluster: code.get(2..3).map(|id| Named {
                        id: id.into(),
                        name: "prod".into(),
                    }),
                    foreign: code.ends_with('b'),
                },
            }));
            let which = Which {
                at: None,
                backup: None,
                vm_id: vm_id.map(Into::into),
            };
            let mut has_warned = false;
            let found = which
                .find(&all, Some("web"), |_| has_warned = true)
                .map_err(|error| error.causes[0].split("; ").count());
            assert_eq!(has_warned, ["11a 22a", "1 2", "1 2 32a"].contains(&history));
            assert_eq!(
                found,
                expected.map(|index: usize| &all[index]).ok_or(2),
                "{history}"
            );
        }
    }
}
