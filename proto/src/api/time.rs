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
        // Any offset and precision of RFC 3339 is read. A `jiff::Timestamp` cannot hold the last day of 9999.
        let since_epoch = match text
            .strip_suffix('Z')
            .filter(|civil| civil.contains(':') && !civil.contains('+'))
        {
            Some(civil) => civil
                .parse()
                .map(|time: DateTime| time.duration_since(EPOCH)),
            None => text.parse().map(jiff::Timestamp::as_duration),
        };
        let millis = since_epoch.map_err(|_| ParseTimeError)?.as_millis();
        let millis = u64::try_from(millis).map_err(|_| ParseTimeError)?;
        Ok(Self(Timestamp::from_millis(millis)))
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
