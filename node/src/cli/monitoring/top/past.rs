//! The average load at an earlier time, from the stored history.

use std::cmp::Reverse;
use std::time::Duration;

use clap::Args;
use godwit_proto::api::{AverageLoad, LoadSummary, Time};
use godwit_proto::id::Timestamp;
use godwit_system::size::bytes;
use jiff::ZonedDateTime;

use super::rows::SortBy;
use crate::cli::access::audit::parse_time;
use crate::cli::common::table::Table;

/// The time around `--at`.
const AROUND: Duration = Duration::from_mins(10);

#[derive(Args, Debug)]
pub(super) struct Past {
    /// Show the averages of the 10 minutes around this time: the last 03:00, "2027-01-05 03:00", or 8h for a time ago
    #[arg(long, value_name = "TIME", value_parser = parse, conflicts_with = "since")]
    at: Option<Time>,
    /// Show the averages since this time, in the same forms
    #[arg(long, value_name = "TIME", value_parser = parse)]
    since: Option<Time>,
    /// End the averages at this time [default: now]
    #[arg(long, value_name = "TIME", value_parser = parse, requires = "since")]
    until: Option<Time>,
}

impl Past {
    /// `None` for the present.
    pub(super) fn range(&self) -> Option<(Time, Time)> {
        let half = AROUND.as_millis() as u64 / 2;
        let time = |millis| Time(Timestamp::from_millis(millis));
        match (self.at.map(|at| at.0.as_millis()), self.since) {
            (Some(at), _) => Some((time(at.saturating_sub(half)), time(at + half))),
            (None, since) => Some((
                since?,
                self.until.unwrap_or_else(|| time_of(&ZonedDateTime::now())),
            )),
        }
    }
}

fn time_of(time: &ZonedDateTime) -> Time {
    Time(Timestamp::from_millis(
        time.timestamp().as_millisecond().try_into().unwrap_or(0),
    ))
}

fn parse(text: &str) -> Result<Time, String> {
    last_time_of_day(text, &ZonedDateTime::now()).map_or_else(|| parse_time(text), Ok)
}

/// The last time at which the clock showed `HH:MM`.
fn last_time_of_day(text: &str, now: &ZonedDateTime) -> Option<Time> {
    let (hour, minute) = text.trim().split_once(':')?;
    let time = jiff::civil::Time::new(hour.parse().ok()?, minute.parse().ok()?, 0, 0).ok()?;
    let today = now.with().time(time).build().ok()?;
    Some(time_of(&if today > *now {
        today.yesterday().ok()?
    } else {
        today
    }))
}

pub(super) fn sort(all: &mut [AverageLoad], by: SortBy) {
    all.sort_by_cached_key(
        |AverageLoad {
             object, average, ..
         }| {
            let measure = match by {
                SortBy::Processor => average.cpu_permille,
                SortBy::Memory => average.memory_bytes,
                SortBy::Disk => average
                    .read_bytes_per_second
                    .saturating_add(average.written_bytes_per_second),
                SortBy::Network => average
                    .received_bytes_per_second
                    .saturating_add(average.sent_bytes_per_second),
                SortBy::Name => 0,
            };
            (Reverse(measure), object.name.clone())
        },
    );
}

pub(super) fn tables(summary: &LoadSummary) -> String {
    let [from, to] = [summary.from, summary.to].map(crate::cli::backup::local_time);
    if summary.nodes.is_empty() && summary.guests.is_empty() {
        return format!("no samples from {from} to {to}");
    }
    let tables = [("NODE", &summary.nodes), ("VM", &summary.guests)].into_iter();
    let tables = tables
        .filter(|(_, all)| !all.is_empty())
        .map(|(kind, all)| {
            let mut table = Table::new(&[
                kind, "CPU", "CPU WAIT", "MEMORY", "READ", "WRITTEN", "RECEIVED", "SENT",
            ]);
            for AverageLoad {
                object, average, ..
            } in all
            {
                let [cpu, wait, memory, rates @ ..] = average.values();
                let mut row = vec![object.name.clone()];
                row.extend([cpu, wait].map(|permille| format!("{:.2}", permille as f64 / 1e3)));
                row.push(bytes(memory));
                row.extend(rates.map(|rate| format!("{}/s", bytes(rate))));
                table.row(row);
            }
            table.to_string()
        });
    format!(
        "averages from {from} to {to}\n\n{}",
        Vec::from_iter(tables).join("\n")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_of_day_is_the_last_one_that_has_passed() {
        let now: ZonedDateTime = "2027-01-05T09:00+02:00[+02:00]".parse().unwrap();
        let found = |text| last_time_of_day(text, &now).map(Time::readable);
        assert_eq!(found("3:00").unwrap(), "2027-01-05 01:00:00 UTC");
        assert_eq!(found("22:30").unwrap(), "2027-01-04 20:30:00 UTC");
        assert_eq!([found("25:00"), found("2027-01-05 03:00")], [None, None]);
    }
}
