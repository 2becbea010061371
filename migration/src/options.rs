//! The settings of a migration and their defaults.

use std::time::Duration;

use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::migrate::{
    self, MAX_DOWNTIME_LIMIT_MS, MAX_STREAMS, MAX_TIMEOUT_MS, MIN_BANDWIDTH_CAP, MIN_TIMEOUT_MS,
    Mode, Terms, TimeoutAction,
};

use crate::page::Compression;
use crate::source::MAX_REQUEST_PAGES;

/// Settings of one migration. Any value can be assigned to a field; [`Options::check`] finds the
/// invalid ones.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Options {
    /// The mode; default hybrid.
    pub mode: Mode,
    /// The longest predicted blackout at which the guest may switch; default 300 ms.
    pub downtime_limit: Duration,
    /// The longest time from the offer to the switch; default 3600 s.
    pub timeout: Duration,
    /// What to do when `timeout` expires; default cancel.
    pub timeout_action: TimeoutAction,
    /// The most bytes a second on the wire; default no cap.
    pub bandwidth_cap: Option<u64>,
    /// How vCPUs are slowed in [`Mode::PreCopy`].
    pub throttle: Throttle,
    /// The number of bulk streams; default 4.
    pub streams: u16,
    /// Compression of pages; a zstd level must be -7 to 19.
    pub compression: Compression,
    /// The number of pages that the target can only install together, as its host has larger pages;
    /// default 1.
    pub unit_pages: u64,
    /// Whether source and target compare all memory at the switch; default no.
    pub compare_memory: bool,
    /// How long the target may take to build the guest; default 60 s.
    pub prepare_timeout: Duration,
    /// How long a paused guest may wait for the target before the source resumes it; default 10 s.
    pub switch_timeout: Duration,
    /// How long the source redials a cut link after the relinquish; default 300 s.
    pub recovery_window: Duration,
    /// Whether to end after the first round with [`ErrorCode::OnlyForecast`], for a target that retains the memory; default no.
    pub copies_only: bool,
}

/// How vCPUs are throttled, in percent of their time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Throttle {
    /// The first step; default 20, or `max` if that is less.
    pub start: u8,
    /// Each further step; default 10.
    pub step: u8,
    /// The highest throttle; default 99. With 0 the guest is never throttled.
    pub max: u8,
}

/// A setting with an invalid value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{setting} is {found}, expected {wanted}")]
pub struct OptionsError {
    /// The setting.
    pub setting: &'static str,
    /// Its value.
    pub found: String,
    /// The valid values.
    pub wanted: &'static str,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            mode: Mode::Hybrid,
            downtime_limit: Duration::from_millis(300),
            timeout: Duration::from_secs(3600),
            timeout_action: TimeoutAction::Cancel,
            bandwidth_cap: None,
            throttle: Throttle {
                start: 20,
                step: 10,
                max: 99,
            },
            streams: 4,
            compression: Compression::Auto,
            unit_pages: 1,
            compare_memory: false,
            prepare_timeout: Duration::from_secs(60),
            switch_timeout: Duration::from_secs(10),
            recovery_window: Duration::from_secs(300),
            copies_only: false,
        }
    }
}

impl From<&Terms> for Options {
    /// What a user has asked for, and defaults for the rest.
    fn from(terms: &Terms) -> Self {
        let default = Self::default();
        let time = |asked: Option<u64>, default| asked.map_or(default, Duration::from_millis);
        let max = terms.throttle_max.unwrap_or(default.throttle.max);
        Self {
            mode: terms.mode.unwrap_or(default.mode),
            downtime_limit: time(terms.downtime_limit_ms, default.downtime_limit),
            timeout: time(terms.timeout_ms, default.timeout),
            timeout_action: terms.timeout_action.unwrap_or(default.timeout_action),
            bandwidth_cap: terms.bandwidth_cap,
            throttle: Throttle {
                start: (terms.throttle_start).unwrap_or(default.throttle.start.min(max)),
                step: terms.throttle_step.unwrap_or(default.throttle.step),
                max,
            },
            streams: terms.streams.unwrap_or(default.streams),
            compression: match terms.compression {
                None => default.compression,
                Some(migrate::Compression::Auto) => Compression::Auto,
                Some(migrate::Compression::Off) => Compression::Off,
                Some(migrate::Compression::Level(level)) => Compression::Level(level),
            },
            compare_memory: terms.verify,
            recovery_window: time(terms.recovery_window_ms, default.recovery_window),
            ..default
        }
    }
}

impl Options {
    /// As [`Options::check`], with an error for the user.
    ///
    /// # Errors
    /// [`ErrorCode::Usage`] with every invalid setting.
    pub fn check_for_user(&self) -> Result<(), CodedError> {
        self.check().map_err(|wrong| {
            let all: Vec<_> = wrong.iter().map(ToString::to_string).collect();
            CodedError::new(ErrorCode::Usage, all.join("; "))
                .with_fix("specify a value in that range, or omit the option")
        })
    }

    /// Checks all settings.
    ///
    /// # Errors
    /// One error for each invalid setting.
    pub fn check(&self) -> Result<(), Vec<OptionsError>> {
        let mut wrong = Vec::new();
        let mut want = |right: bool, setting, found: String, wanted| {
            if !right {
                wrong.push(OptionsError {
                    setting,
                    found,
                    wanted,
                });
            }
        };
        let Throttle { start, step, max } = self.throttle;
        let ms = |time: Duration| format!("{} ms", time.as_millis());
        want(
            (1..=MAX_DOWNTIME_LIMIT_MS.into()).contains(&self.downtime_limit.as_millis()),
            "downtime limit",
            ms(self.downtime_limit),
            "1 ms to 60 s",
        );
        for (setting, time) in [
            ("timeout", self.timeout),
            ("prepare timeout", self.prepare_timeout),
            ("switch timeout", self.switch_timeout),
            ("recovery window", self.recovery_window),
        ] {
            want(
                (MIN_TIMEOUT_MS.into()..=MAX_TIMEOUT_MS.into()).contains(&time.as_millis()),
                setting,
                ms(time),
                "1 s to 7 days",
            );
        }
        want(
            self.bandwidth_cap
                .is_none_or(|cap| cap >= MIN_BANDWIDTH_CAP),
            "bandwidth limit",
            format!("{} B/s", self.bandwidth_cap.unwrap_or_default()),
            "64 KiB/s or more",
        );
        want(max <= 99, "throttle max", max.to_string(), "0 to 99 %");
        want(
            max == 0 || (1..=max).contains(&start),
            "throttle start",
            start.to_string(),
            "1 % to the maximum",
        );
        want(
            max == 0 || step >= 1,
            "throttle step",
            step.to_string(),
            "1 % or more",
        );
        want(
            (1..=MAX_STREAMS).contains(&self.streams.into()),
            "streams",
            self.streams.to_string(),
            "1 to 64",
        );
        want(
            self.unit_pages.is_power_of_two() && self.unit_pages <= MAX_REQUEST_PAGES,
            "transfer unit in pages",
            self.unit_pages.to_string(),
            "a power of two up to 512",
        );
        if let Compression::Level(level) = self.compression {
            want(
                (-7..=19).contains(&level),
                "compression level",
                level.to_string(),
                "-7 to 19",
            );
        }
        if wrong.is_empty() { Ok(()) } else { Err(wrong) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_defaults_are_those_that_users_know_and_valid() {
        let options = Options::default();
        assert_eq!(options.check(), Ok(()));
        assert_eq!(options.downtime_limit, Duration::from_millis(300));
        assert_eq!(options.throttle.start, 20);
        assert_eq!(options.throttle.step, 10);
        assert_eq!(options.throttle.max, 99);
    }

    #[test]
    fn everything_that_is_wrong_is_said_at_once() {
        let options = Options {
            downtime_limit: Duration::ZERO,
            timeout: Duration::ZERO,
            bandwidth_cap: Some(1),
            throttle: Throttle {
                start: 0,
                step: 0,
                max: 100,
            },
            streams: 65,
            compression: Compression::Level(20),
            ..Options::default()
        };
        let wrong = options.check().unwrap_err();
        let settings: Vec<_> = wrong.iter().map(|error| error.setting).collect();
        assert_eq!(
            settings,
            [
                "downtime limit",
                "timeout",
                "bandwidth limit",
                "throttle max",
                "throttle start",
                "throttle step",
                "streams",
                "compression level"
            ]
        );
        assert_eq!(wrong[6].to_string(), "streams is 65, expected 1 to 64");
    }

    #[test]
    fn a_low_highest_throttle_needs_no_first_one() {
        let mut terms = Terms {
            throttle_max: Some(10),
            ..Terms::default()
        };
        let options = Options::from(&terms);
        assert_eq!((options.throttle.start, options.check()), (10, Ok(())));
        terms.throttle_start = Some(20);
        let told = Options::from(&terms).check_for_user().unwrap_err();
        assert!(told.message.contains("throttle start is 20"), "{told}");
    }

    #[test]
    fn without_throttling_its_steps_do_not_matter() {
        let throttle = Throttle {
            start: 0,
            step: 0,
            max: 0,
        };
        let options = Options {
            throttle,
            ..Options::default()
        };
        assert_eq!(options.check(), Ok(()));
    }
}
