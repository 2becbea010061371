//! The types of settings: their valid values, and how people type and read them.

use serde::Serialize;
use serde_json::{Value, json};

use crate::api::Failover;
use crate::cluster::limits::MAX_TEXT_BYTES;
use crate::size::Size;

/// The suffixes of durations, with their seconds.
const PERIODS: [(char, u64); 4] = [('d', 86_400), ('h', 3600), ('m', 60), ('s', 1)];

/// The type of a setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(
    feature = "schema",
    derive(schemars::JsonSchema),
    schemars(rename = "SettingKind")
)]
#[serde(tag = "type", rename_all = "kebab-case")]
pub enum Kind {
    /// A Boolean.
    Switch,
    /// An integer.
    Number {
        /// What it counts.
        unit: Unit,
        /// The least value.
        min: u64,
        /// The greatest value.
        max: u64,
        /// What 0 means, if it is valid although it is below `min`. Otherwise empty.
        zero: &'static str,
    },
    /// One of some words.
    Choice {
        /// The words.
        choices: &'static [Choice],
    },
    /// A line of text.
    Text,
    /// A map of labels. A request changes only the keys that it has, and `null` removes one.
    Labels,
    /// A failover policy.
    Failover,
    /// Disk IDs, separated by commas. Those that are not named keep their order, and come last.
    Order,
}

/// What a number counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(
    feature = "schema",
    derive(schemars::JsonSchema),
    schemars(rename = "SettingUnit")
)]
#[serde(rename_all = "kebab-case")]
pub enum Unit {
    /// Things.
    Count,
    /// Bytes.
    Bytes,
    /// Bytes per second.
    BytesPerSecond,
    /// Thousandths of what people type.
    Thousandths,
    /// Seconds.
    Seconds,
}

/// A valid word of a setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(
    feature = "schema",
    derive(schemars::JsonSchema),
    schemars(rename = "SettingChoice")
)]
pub struct Choice {
    /// The word.
    pub word: &'static str,
    /// What it means.
    pub help: &'static str,
}

pub(super) const fn choice(word: &'static str, help: &'static str) -> Choice {
    Choice { word, help }
}

pub(super) const fn one_of(choices: &'static [Choice]) -> Kind {
    Kind::Choice { choices }
}

pub(super) const fn number(unit: Unit, min: u64, max: u64, zero: &'static str) -> Kind {
    Kind::Number {
        unit,
        min,
        max,
        zero,
    }
}

impl Kind {
    /// Whether `value` is valid by itself. The cluster also checks how settings fit together.
    #[must_use]
    pub fn allows(self, value: &Value) -> bool {
        match self {
            Self::Switch => value.is_boolean(),
            Self::Number { min, max, zero, .. } => value.as_u64().is_some_and(|number| {
                (min..=max).contains(&number) || number == 0 && !zero.is_empty()
            }),
            Self::Choice { choices } => choices.iter().any(|choice| value == choice.word),
            Self::Text | Self::Order => value.as_str().is_some_and(|text| {
                text.len() <= MAX_TEXT_BYTES && !text.contains(char::is_control)
            }),
            Self::Labels => value
                .as_object()
                .is_some_and(|map| map.values().all(|one| one.is_string() || one.is_null())),
            Self::Failover => {
                !value["restart"].is_array()
                    && serde_json::from_value::<Failover>(value.clone()).is_ok()
            }
        }
    }

    /// The valid values, in words.
    #[must_use]
    pub fn expected(self) -> String {
        match self {
            Self::Switch => "true or false".into(),
            Self::Number {
                unit,
                min,
                max,
                zero,
            } => {
                let range = format!("{} to {}", unit.show(min), unit.show(max));
                match zero {
                    "" => range,
                    meaning => format!("{range}, or 0 for {meaning}"),
                }
            }
            Self::Choice { choices } => {
                Vec::from_iter(choices.iter().map(|choice| choice.word)).join(" or ")
            }
            Self::Text => format!("one line of at most {MAX_TEXT_BYTES} bytes"),
            Self::Labels => "a map of labels".into(),
            Self::Failover => r#""never" or {"restart": {"priority": 0 to 255}}"#.into(),
            Self::Order => "disk IDs, separated by commas".into(),
        }
    }

    /// The same, with the numbers of JSON documents where those differ from the ones that people type.
    pub(super) const fn in_api_units(mut self) -> Self {
        if let Self::Number {
            unit: unit @ Unit::Thousandths,
            ..
        } = &mut self
        {
            *unit = Unit::Count;
        }
        self
    }

    /// Reads a value as it is typed, without checking its range. For labels, that is one `KEY=VALUE`.
    ///
    /// # Errors
    /// What to type instead.
    pub fn parse(self, text: &str) -> Result<Value, String> {
        Ok(match (self, text.split_once('=')) {
            (Self::Switch, _) if matches!(text, "on" | "off") => (text == "on").into(),
            (Self::Switch, _) => return Err(format!("invalid value {text:?}; use on or off")),
            (Self::Number { zero: "auto", .. }, _) if text == "auto" => 0.into(),
            (Self::Number { unit, .. }, _) => unit.parse(text)?.into(),
            (Self::Choice { .. } | Self::Text | Self::Order, _) => text.into(),
            (Self::Labels, Some((key, value))) if !key.is_empty() && !value.is_empty() => {
                json!({key: value})
            }
            (Self::Labels, _) => return Err("use NAME=VALUE".into()),
            (Self::Failover, None) if text == "never" => text.into(),
            (Self::Failover, None) if text == "restart" => json!({"restart": {"priority": 0}}),
            (Self::Failover, Some(("restart", priority))) => match priority.parse::<u8>() {
                Ok(priority) => json!({"restart": {"priority": priority}}),
                Err(_) => return Err(format!("priority {priority:?} must be between 0 and 255")),
            },
            (Self::Failover, _) => {
                return Err("use never, restart[=PRIORITY] or standby[=PRIORITY]".into());
            }
        })
    }

    /// A value for people. Numbers are not rounded, so that different ones never look the same.
    #[must_use]
    pub fn show(self, value: &Value) -> String {
        match (self, value) {
            (_, Value::Null) => "none".into(),
            (_, Value::Bool(is_on)) => if *is_on { "on" } else { "off" }.into(),
            (_, Value::String(text)) if text.is_empty() => "none".into(),
            (_, Value::String(text)) => text.clone(),
            (Self::Number { zero, .. }, _) if *value == 0 && !zero.is_empty() => zero.into(),
            (Self::Number { unit, .. }, _) if let Some(number) = value.as_u64() => {
                unit.show(number)
            }
            (Self::Labels, Value::Object(map)) if map.is_empty() => "none".into(),
            (Self::Labels, Value::Object(map)) => {
                let pairs = map.iter().map(|(key, one)| {
                    let text = one.as_str().unwrap_or_default();
                    format!("{key}={text}")
                });
                Vec::from_iter(pairs).join(",")
            }
            (Self::Failover, _) => format!("restart={}", value["restart"]["priority"]),
            _ => value.to_string(),
        }
    }

    /// What a document means by omitting a setting.
    pub(super) fn omitted(self) -> Value {
        match self {
            Self::Switch => false.into(),
            Self::Number { zero, .. } if !zero.is_empty() => 0.into(),
            Self::Choice { choices } => choices.first().map(|choice| choice.word).into(),
            _ => Value::Null,
        }
    }
}

impl Unit {
    /// Reads a number as it is typed.
    ///
    /// # Errors
    /// What to type instead.
    pub fn parse(self, text: &str) -> Result<u64, String> {
        let (number, usage) = match self {
            Self::Bytes | Self::BytesPerSecond => return text.parse().map(|Size(bytes)| bytes),
            Self::Count => (text.parse().ok(), "use a whole number"),
            Self::Thousandths => {
                let number = text.parse::<f64>().ok();
                let number = number.filter(|number| (0.0..=1e6).contains(number));
                // A tiny limit must not turn into none.
                let round = |number: f64| (number * 1000.0).round().max(number.ceil().min(1.0));
                let usage = "use a number such as 4 or 1.5";
                (number.map(|number| round(number) as u64), usage)
            }
            Self::Seconds => {
                let split = |(suffix, unit)| Some((text.strip_suffix(suffix)?, unit));
                let (number, unit) = PERIODS.into_iter().find_map(split).unwrap_or((text, 1));
                let seconds = number.parse().ok().and_then(|one| unit.checked_mul(one));
                let usage = "use a duration of up to 365d, such as 90, 10m, 12h or 7d";
                (seconds.filter(|all| *all <= u32::MAX.into()), usage)
            }
        };
        number.ok_or_else(|| usage.into())
    }

    fn show(self, number: u64) -> String {
        match self {
            Self::Count => number.to_string(),
            Self::Bytes => {
                let power = (number.trailing_zeros() / 10).min(4) * u32::from(number > 0);
                let unit = ["bytes", "KiB", "MiB", "GiB", "TiB"][power as usize];
                format!("{} {unit}", number >> (10 * power))
            }
            Self::BytesPerSecond => Self::Bytes.show(number) + "/s",
            Self::Thousandths => (number as f64 / 1e3).to_string(),
            Self::Seconds => {
                let is_exact = |(_, unit): &(char, u64)| number > 0 && number.is_multiple_of(*unit);
                let (suffix, unit) = PERIODS.into_iter().find(is_exact).unwrap_or(('s', 1));
                format!("{}{suffix}", number / unit)
            }
        }
    }
}
