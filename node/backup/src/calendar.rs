//! When a schedule is due, and which backups it keeps. Both follow the wall clock of a time zone.

use std::collections::HashSet;

use jiff::civil::{Date, DateTime};
pub use jiff::tz::TimeZone;
use jiff::{Timestamp, ToSpan};

/// The time zone with this IANA name, if this host has it.
#[must_use]
pub fn time_zone(name: &str) -> Option<TimeZone> {
    match name {
        "UTC" => Some(TimeZone::UTC),
        _ => TimeZone::get(name).ok(),
    }
}

/// The IANA name of this host's time zone.
#[must_use]
pub fn local_zone_name() -> String {
    TimeZone::system().iana_name().unwrap_or("UTC").to_owned()
}

/// The last moment that a user means by a date, a local time, or a time with an offset.
#[must_use]
pub fn end_of(text: &str, zone: &TimeZone) -> Option<Timestamp> {
    let text = text.trim();
    let next = match (text.parse::<Timestamp>(), text.matches(':').count()) {
        (Ok(time), _) if time.subsec_nanosecond() != 0 => return Some(time),
        (Ok(time), _) => time.checked_add(1.second()).ok()?,
        (_, 0) => text
            .parse::<Date>()
            .ok()?
            .tomorrow()
            .ok()?
            .to_zoned_datetime(zone.clone())
            .ok()?
            .timestamp(),
        (_, colons) => {
            let start = text
                .parse::<DateTime>()
                .ok()?
                .to_zoned_datetime(zone.clone())
                .ok()?
                .timestamp();
            start
                .checked_add(if colons == 1 { 1.minute() } else { 1.second() })
                .ok()?
        }
    };
    next.checked_sub(1.millisecond()).ok()
}

/// When a schedule runs.
#[derive(Clone, Debug)]
pub struct Times<'a> {
    /// The minutes after midnight.
    pub minutes: &'a [u16],
    /// One bit for each day of the week, Monday first.
    pub weekdays: u8,
    /// The time zone.
    pub zone: TimeZone,
}

impl Times<'_> {
    /// The first run after `time`.
    #[must_use]
    pub fn next_after(&self, time: Timestamp) -> Option<Timestamp> {
        self.around(time).filter(|due| *due > time).min()
    }

    /// The last run at or before `time`.
    #[must_use]
    pub fn last_until(&self, time: Timestamp) -> Option<Timestamp> {
        self.around(time).filter(|due| *due <= time).max()
    }

    /// The runs from a week before `time` to a week after it. A time that the clock skips counts as later by the length of
    /// the gap, and one that it repeats counts the first time (BAK-16).
    fn around(&self, time: Timestamp) -> impl Iterator<Item = Timestamp> {
        let today = self.zone.to_datetime(time).date();
        let days = (-8..=8).filter_map(move |days: i32| today.checked_add(days.days()).ok());
        let days =
            days.filter(|day| self.weekdays & 1 << day.weekday().to_monday_zero_offset() != 0);
        days.flat_map(move |day| {
            self.minutes.iter().filter_map(move |minute| {
                let time = jiff::civil::Time::new(
                    (minute / 60).try_into().ok()?,
                    (minute % 60) as i8,
                    0,
                    0,
                )
                .ok()?;
                self.zone
                    .to_ambiguous_timestamp(day.to_datetime(time))
                    .compatible()
                    .ok()
            })
        })
    }
}

/// Which of `times` to keep. `counts` are the numbers of latest backups, hours, days, weeks, months and years: the last
/// backup is kept of each such period that has one, as restic does. If all are 0, everything is kept.
#[must_use]
pub fn retained(times: &[Timestamp], counts: [u32; 6], zone: &TimeZone) -> Vec<bool> {
    let mut is_kept = vec![counts == [0; 6]; times.len()];
    let mut newest_first: Vec<usize> = (0..times.len()).collect();
    newest_first.sort_by_key(|index| std::cmp::Reverse(times[*index]));
    for (rule, count) in counts.into_iter().enumerate() {
        let mut periods = HashSet::new();
        for &index in &newest_first {
            let time = zone.to_datetime(times[index]);
            let week = time.date().iso_week_date();
            let period = match rule {
                0 => (0, index),
                1 => (
                    time.year(),
                    time.day_of_year() as usize * 24 + time.hour() as usize,
                ),
                2 => (time.year(), time.day_of_year() as usize),
                3 => (week.year(), week.week() as usize),
                4 => (time.year(), time.month() as usize),
                _ => (time.year(), 0),
            };
            is_kept[index] |= periods.len() < count as usize && periods.insert(period);
        }
    }
    is_kept
}

#[cfg(test)]
mod tests {
    use super::*;

    fn berlin() -> TimeZone {
        TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap()
    }

    fn runs(minutes: &[u16], weekdays: u8, from: &str) -> Vec<String> {
        let times = Times {
            minutes,
            weekdays,
            zone: berlin(),
        };
        let runs = std::iter::successors(from.parse().ok(), |time| times.next_after(*time))
            .skip(1)
            .take(3);
        runs.inspect(|time| assert_eq!(times.last_until(*time + 30.minutes()), Some(*time)))
            .map(|time| time.to_string())
            .collect()
    }

    #[test]
    fn a_schedule_runs_once_on_the_days_when_the_clock_changes() {
        let spring = [
            "2027-03-27T01:30:00Z",
            "2027-03-28T01:30:00Z",
            "2027-03-29T00:30:00Z",
        ];
        assert_eq!(runs(&[150], 0x7f, "2027-03-26T12:00:00Z"), spring);
        let autumn = [
            "2027-10-30T00:30:00Z",
            "2027-10-31T00:30:00Z",
            "2027-11-01T01:30:00Z",
        ];
        assert_eq!(runs(&[150], 0x7f, "2027-10-29T12:00:00Z"), autumn);
        let sundays = [
            "2027-01-03T01:00:00Z",
            "2027-01-03T13:00:00Z",
            "2027-01-10T01:00:00Z",
        ];
        assert_eq!(runs(&[120, 840], 0x40, "2026-12-28T00:00:00Z"), sundays);
    }

    #[test]
    fn retention_keeps_the_last_backup_of_each_period() {
        // Two backups a day, up to Wednesday, February 3.
        let last: Timestamp = "2027-02-03T13:00:00Z".parse().unwrap();
        let times: Vec<_> = (0..120)
            .map(|step: i32| last - (step * 12).hours())
            .collect();
        let kept = |counts| -> Vec<usize> {
            let is_kept = retained(&times, counts, &berlin());
            (0..times.len()).filter(|index| is_kept[*index]).collect()
        };
        assert_eq!(kept([0, 0, 3, 3, 0, 0]), [0, 2, 4, 6, 20]);
        assert_eq!(kept([2, 0, 0, 0, 0, 2]), [0, 1, 68]);
        assert_eq!(kept([0; 6]).len(), 120);
    }

    #[test]
    fn a_date_or_a_minute_includes_all_of_it() {
        let end = |text| end_of(text, &berlin()).map(|time| time.to_string());
        assert_eq!(end("2027-01-05").unwrap(), "2027-01-05T22:59:59.999Z");
        assert_eq!(end("2027-01-05 14:30").unwrap(), "2027-01-05T13:30:59.999Z");
        assert_eq!(
            end("2027-01-05T14:30:10Z").unwrap(),
            "2027-01-05T14:30:10.999Z"
        );
        assert_eq!(end("yesterday"), None);
    }
}
