//! `godwit backup schedule`.

use clap::{Args, Subcommand};
use godwit_backup::calendar::local_zone_name;
use godwit_proto::api::{BackupSchedule, CreateBackupSchedule, Retention};
use godwit_proto::codes::CodedError;

use super::select::local_time;
use super::target::Choice;
use crate::cli::common::args::{Assignment, map};
use crate::cli::common::confirm::Confirm;
use crate::cli::common::error::usage;
use crate::cli::common::find::Purpose;
use crate::cli::common::resource::{Listed, list};
use crate::cli::common::session::Session;
use crate::cli::common::text::labels;

/// Back up VMs at fixed times; a schedule with the same name is replaced
#[derive(Args, Debug)]
#[command(subcommand_negates_reqs = true)]
pub(super) struct Schedule {
    #[command(subcommand)]
    command: Option<Command>,
    /// Schedule name: a-z, 0-9 and dashes
    #[arg(required = true)]
    name: Option<String>,
    /// Back up the VMs that have these labels when a run begins [default: all VMs]
    #[arg(long, value_name = "KEY=VALUE[,KEY=VALUE...]", value_delimiter = ',')]
    vms: Vec<Assignment>,
    #[command(flatten)]
    target: Choice,
    /// Times of day
    #[arg(
        long,
        value_name = "HH:MM[,HH:MM...]",
        value_delimiter = ',',
        required = true
    )]
    at: Vec<String>,
    /// Days of the week, such as sat,sun [default: every day]
    #[arg(long, value_name = "DAY[,DAY...]", value_delimiter = ',')]
    days: Vec<String>,
    /// Time zone, such as Europe/Berlin [default: this machine's]
    #[arg(long, value_name = "ZONE")]
    time_zone: Option<String>,
    /// Backups to keep of each VM, such as daily=7,weekly=4; the rules are last, hourly, daily, weekly, monthly and yearly
    /// [default: all backups]
    #[arg(long, value_name = "RULE=N[,RULE=N...]", value_parser = parse_retention)]
    keep: Option<Retention>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List schedules
    #[command(visible_alias = "ls")]
    List,
    /// Delete a schedule; its backups are kept
    #[command(visible_alias = "rm")]
    Delete {
        /// Schedule name or ID
        schedule: String,
        #[command(flatten)]
        confirm: Confirm,
    },
}

fn parse_retention(text: &str) -> Result<Retention, String> {
    let mut counts = [0; 6];
    for part in text.split(',') {
        let rule = part.split_once('=').and_then(|(name, count)| {
            let rule = Retention::RULES
                .iter()
                .position(|rule| rule.eq_ignore_ascii_case(name.trim()))?;
            Some((rule, count.trim().parse().ok().filter(|count| *count > 0)?))
        });
        match rule {
            Some((rule, count)) if counts[rule] == 0 => counts[rule] = count,
            _ => {
                return Err(format!(
                    "invalid rule {part:?}; use each of {} at most once, with a count of 1 or more",
                    Retention::RULES.join(", ")
                ));
            }
        }
    }
    Ok(counts.into())
}

impl Schedule {
    pub(super) fn run(&self, session: &Session) -> Result<(), CodedError> {
        match &self.command {
            None => self.create(session),
            Some(Command::List) => list(session, session.client.list::<BackupSchedule>()),
            Some(Command::Delete { schedule, confirm }) => {
                let name = session.find::<BackupSchedule>(schedule, Purpose::End)?;
                confirm.ask(&format!("Delete backup schedule {name}?"))?;
                let call = session.client.delete::<BackupSchedule>(&name);
                let line = format!("deleted backup schedule {name}; its backups are kept");
                session.submit(call, &line)
            }
        }
    }

    fn create(&self, session: &Session) -> Result<(), CodedError> {
        if map(&self.vms).len() < self.vms.len() {
            return Err(usage(
                "--vms has a label twice, but a VM must have all of its labels",
                "create one schedule for each value",
            ));
        }
        let zone = self.time_zone.clone().unwrap_or_else(local_zone_name);
        let request = CreateBackupSchedule {
            name: self.name.clone().unwrap_or_default(),
            target: self.target.find(session)?,
            guests: map(&self.vms),
            at: self.at.clone(),
            days: self.days.clone(),
            time_zone: Some(zone.clone()),
            keep: self.keep.unwrap_or_default(),
        };
        let created = session.change(session.client.create(&request))?;
        let selected = created["object"]["selected"]
            .as_u64()
            .map_or_else(String::new, |count| format!("; VMs selected now: {count}"));
        session.done(
            &created,
            &format!(
                "schedule {} runs at {} ({zone}){selected}",
                request.name,
                self.at.join(", ")
            ),
        )
    }
}

impl Listed for BackupSchedule {
    const COLUMNS: &[&str] = &["NAME", "TARGET", "VMS", "AT", "DAYS", "KEEP", "NEXT RUN"];

    fn row(&self) -> Vec<String> {
        let or_all = |text: String| if text.is_empty() { "all".into() } else { text };
        let rules = Retention::RULES
            .iter()
            .zip(self.keep.counts())
            .filter(|(_, count)| *count > 0);
        vec![
            self.name.clone(),
            self.target.name.clone(),
            format!("{} ({})", or_all(labels(&self.guests)), self.selected),
            format!("{} {}", self.at.join(","), self.time_zone),
            or_all(self.days.join(",")),
            or_all(Vec::from_iter(rules.map(|(rule, count)| format!("{rule}={count}"))).join(",")),
            self.next_run.map_or_else(String::new, local_time),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retention_is_parsed_as_people_type_it_and_never_guessed() {
        assert_eq!(
            parse_retention("Daily=7, weekly = 4"),
            Ok([0, 0, 7, 4, 0, 0].into())
        );
        for text in ["", "7", "daily=0", "daily=-1", "dayly=7", "daily=7,daily=1"] {
            assert!(parse_retention(text).is_err(), "{text}");
        }
    }
}
