//! Times as text: RFC 3339, UTC, with milliseconds.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use jiff::civil::{DateTime, datetime};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::id::Timestamp;

/// Civil time, because the range of `jiff::Timestamp` ends a day before the year 9999 does.
const EPOCH: DateTime = datetime(1970, 1, 1, 0, 0, 0, 0);

/// A time of day, written as in `2026-11-20T14:30:00.250Z`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Time(pub Timestamp);

/// Why a text is not a time.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid timestamp: expected a value such as 2026-11-20T14:30:00.250Z")]
pub struct ParseTimeError;

impl Time {
    /// The time for use in a sentence, such as `2026-11-20 14:30:00 UTC`.
    #[must_use]
    pub fn readable(self) -> String {
        let time = EPOCH.saturating_add(Duration::from_millis(self.0.as_millis()));
        time.strftime("%F %T UTC").to_string()
    }
}

impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Times after the year 9999 are written as its last millisecond.
        let time = EPOCH.saturating_add(Duration::from_millis(self.0.as_millis()));
        write!(f, "{time:.3}Z")
    }
}

impl FromStr for Time {
    type Err = ParseTimeError;

    fn from_str(text: &str) -> Result<Self, ParseTimeError> {
        // The format is fixed, so a text is valid exactly if the parsed time is written in the same
        // way.
        let civil = text.strip_suffix('Z').ok_or(ParseTimeError)?;
        let civil: DateTime = civil.parse().map_err(|_| ParseTimeError)?;
        let millis = civil.duration_since(EPOCH).as_millis();
        let millis = u64::try_from(millis).map_err(|_| ParseTimeError)?;
        let time = Self(Timestamp::from_millis(millis));
        match time.to_string() == text {
            true => Ok(time),
            false => Err(ParseTimeError),
        }
    }
}

impl From<Timestamp> for Time {
    fn from(time: Timestamp) -> Self {
        Self(time)
    }
}

impl Serialize for Time {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Time {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        text.parse().map_err(serde::de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAX_MILLIS: u64 = 253_402_300_799_999;
    const DAY_MILLIS: u64 = 86_400_000;

    fn time(millis: u64) -> Time {
        Time(Timestamp::from_millis(millis))
    }

    #[test]
    fn known_times_are_written_and_read() {
        for (millis, text) in [
            (0, "1970-01-01T00:00:00.000Z"),
            (951_782_400_000, "2000-02-29T00:00:00.000Z"),
            (951_868_799_999, "2000-02-29T23:59:59.999Z"),
            (1_763_648_520_123, "2025-11-20T14:22:00.123Z"),
            (4_107_542_400_000, "2100-03-01T00:00:00.000Z"),
            (MAX_MILLIS, "9999-12-31T23:59:59.999Z"),
        ] {
            assert_eq!(time(millis).to_string(), text);
            assert_eq!(text.parse(), Ok(time(millis)));
        }
        assert_eq!(time(u64::MAX).to_string(), "9999-12-31T23:59:59.999Z");
    }

    #[test]
    fn every_day_of_800_years_is_read_as_it_is_written() {
        for day in 0..292_194 {
            let time = time(day * DAY_MILLIS + day);
            assert_eq!(time.to_string().parse(), Ok(time));
        }
    }

    #[test]
    fn what_is_no_time_is_refused() {
        for text in [
            "",
            "2026-11-20",
            "2026-11-20T14:30:00Z",
            "2026-02-29T00:00:00.000Z",
            "2026-13-01T00:00:00.000Z",
            "2026-00-01T00:00:00.000Z",
            "2026-01-00T00:00:00.000Z",
            "2026-01-01T24:00:00.000Z",
            "2026-01-01T00:60:00.000Z",
            "2016-12-31T23:59:60.000Z",
            "2026-11-20 14:30:00.250Z",
            "1969-12-31T23:59:59.999Z",
            "2026-11-20T14:30:00.250Zz",
            "2026-11-20T14:30:00.250+",
            "é026-11-20T14:30:00.250Z",
        ] {
            assert_eq!(text.parse::<Time>(), Err(ParseTimeError), "{text:?}");
        }
    }
}
