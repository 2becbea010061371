//! Selects a backup by its time or its ID.

use std::collections::BTreeMap;

use clap::Args;
use godwit_backup::calendar::{TimeZone, end_of};
use godwit_proto::api::{Backup, Time};
use godwit_proto::codes::{CodedError, ErrorCode};
use jiff::Timestamp;

const SHORT_ID_DIGITS: usize = 8;

#[derive(Args, Debug)]
pub(super) struct Which {
    /// Use the last backup up to this local date or time, such as 2027-01-05 or "2027-01-05 14:30"
    #[arg(long, value_name = "DATE", value_parser = parse_time, requires = "vm")]
    at: Option<Timestamp>,
    /// Use the backup with this ID, or with these first 8 digits
    #[arg(long, value_name = "ID", conflicts_with = "at")]
    backup: Option<String>,
}

pub(in super::super) fn parse_time(text: &str) -> Result<Timestamp, String> {
    end_of(text, &TimeZone::system()).ok_or_else(|| {
        "use a date such as 2027-01-05, or a time such as \"2027-01-05 14:30\"".into()
    })
}

impl Which {
    pub(super) const fn is_given(&self) -> bool {
        self.at.is_some() || self.backup.is_some()
    }

    /// The latest backup that matches.
    pub(super) fn find<'a>(
        &self,
        all: &'a [Backup],
        vm: Option<&str>,
    ) -> Result<&'a Backup, CodedError> {
        let own = Vec::from_iter(
            all.iter()
                .filter(|backup| vm.is_none_or(|vm| backup.vm == vm)),
        );
        let id = self
            .backup
            .as_ref()
            .map(|prefix| by_prefix(own.iter().map(|backup| &backup.id), prefix))
            .transpose()?;
        let matches = |backup: &&&Backup| {
            id.is_none_or(|id| backup.id == *id)
                && self.at.is_none_or(|at| timestamp(backup.time) <= at)
        };
        own.iter().rfind(matches).copied().ok_or_else(|| {
            not_found(match own.first() {
                Some(oldest) => format!(
                    "there is no backup that old; the oldest is {}",
                    describe(oldest)
                ),
                None => format!("the target has no backup of VM {}", vm.unwrap_or_default()),
            })
        })
    }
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
        _ => Err(CodedError::new(
            ErrorCode::Usage,
            format!("several backups begin with {prefix}"),
        )
        .with_fix("use the complete ID from `godwit backup list -o json`")),
    }
}

pub(super) fn latest_of_each<'a>(all: &'a [Backup], vm: Option<&str>) -> Vec<&'a Backup> {
    let own = all
        .iter()
        .filter(|backup| vm.is_none_or(|vm| backup.vm == vm));
    let mut latest = BTreeMap::new();
    latest.extend(own.map(|backup| (&backup.vm, backup)));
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
