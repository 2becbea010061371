//! The plan for one fault: `SIDE:STEP[@N]=FAULT`.

use std::fmt;
use std::num::NonZeroU32;
use std::str::FromStr;
use std::time::Duration;

use super::step::{OnError, Side, Step};

/// The longest delay or cut that can be asked for.
const LONGEST: Duration = Duration::from_secs(24 * 60 * 60);

/// The kind of a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The step fails.
    Error,
    /// The step fails as if a disk were full.
    DiskFull,
    /// The step fails as if memory were exhausted.
    OutOfMemory,
    /// The user cancels the migration.
    Cancel,
    /// This side stands still for this time, then takes the step.
    Delay(Duration),
    /// The source waits before the step until the migration is resumed or canceled.
    Hold,
    /// The link drops all packets in both directions without closing, for this time or for good.
    Cut(Option<Duration>),
    /// The process kills itself.
    Kill,
}

impl Fault {
    /// The forms that [`Fault`] is parsed from.
    pub const FORMS: &[&str] = &[
        "error",
        "disk-full",
        "out-of-memory",
        "cancel",
        "delay:TIME",
        "hold",
        "cut[:TIME]",
        "kill",
    ];

    /// Whether this fault makes the step itself fail.
    #[must_use]
    pub const fn fails_the_step(self) -> bool {
        matches!(self, Self::Error | Self::DiskFull | Self::OutOfMemory)
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Error => f.write_str("error"),
            Self::DiskFull => f.write_str("disk-full"),
            Self::OutOfMemory => f.write_str("out-of-memory"),
            Self::Cancel => f.write_str("cancel"),
            Self::Delay(time) => write!(f, "delay:{}ms", time.as_millis()),
            Self::Hold => f.write_str("hold"),
            Self::Cut(None) => f.write_str("cut"),
            Self::Cut(Some(time)) => write!(f, "cut:{}ms", time.as_millis()),
            Self::Kill => f.write_str("kill"),
        }
    }
}

impl FromStr for Fault {
    type Err = PlanError;

    fn from_str(text: &str) -> Result<Self, PlanError> {
        let (name, argument) = match text.split_once(':') {
            Some((name, argument)) => (name, Some(argument)),
            None => (text, None),
        };
        match (name, argument) {
            ("error", None) => Ok(Self::Error),
            ("disk-full", None) => Ok(Self::DiskFull),
            ("out-of-memory", None) => Ok(Self::OutOfMemory),
            ("cancel", None) => Ok(Self::Cancel),
            ("delay", Some(time)) => Ok(Self::Delay(duration(time)?)),
            ("hold", None) => Ok(Self::Hold),
            ("cut", time) => Ok(Self::Cut(time.map(duration).transpose()?)),
            ("kill", None) => Ok(Self::Kill),
            _ => Err(PlanError::NoSuchFault {
                fault: text.to_owned(),
            }),
        }
    }
}

/// Parses a number followed by `ms` or `s`.
fn duration(text: &str) -> Result<Duration, PlanError> {
    let parsed = match text.strip_suffix("ms") {
        Some(number) => number.parse().ok().map(Duration::from_millis),
        None => text
            .strip_suffix('s')
            .and_then(|number| number.parse().ok())
            .map(Duration::from_secs),
    };
    parsed
        .filter(|&time| time <= LONGEST)
        .ok_or_else(|| PlanError::NoSuchTime {
            time: text.to_owned(),
        })
}

/// A fault that strikes once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Injection {
    /// The step before which it strikes.
    pub step: Step,
    /// The fault strikes when this step is taken for the n-th time, from 1.
    pub occurrence: NonZeroU32,
    /// The fault.
    pub fault: Fault,
}

impl fmt::Display for Injection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}={}", self.step, self.occurrence, self.fault)
    }
}

impl FromStr for Injection {
    type Err = PlanError;

    fn from_str(text: &str) -> Result<Self, PlanError> {
        let malformed = || PlanError::Form { text: text.into() };
        let (step, fault) = text.split_once('=').ok_or_else(malformed)?;
        let (step, occurrence) = match step.split_once('@') {
            Some((step, number)) => (step, number.parse().ok()),
            None => (step, Some(NonZeroU32::MIN)),
        };
        let step: Step = step.parse()?;
        let occurrence = occurrence.ok_or_else(malformed)?;
        let fault: Fault = fault.parse()?;
        if fault.fails_the_step() && step.on_error() == OnError::Never {
            return Err(PlanError::CannotFail { step });
        }
        if fault == Fault::Cancel && matches!(step, Step::ApplyBatch | Step::InstallPages) {
            return Err(PlanError::NotThere { step });
        }
        if fault == Fault::Hold && step.side() == Side::Target {
            return Err(PlanError::HoldOnTarget);
        }
        Ok(Self {
            step,
            occurrence,
            fault,
        })
    }
}

/// Why a fault cannot be injected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    /// The text does not have the form of a plan.
    #[error("invalid fault {text:?}: expected SIDE:STEP[@N]=FAULT")]
    Form {
        /// The text.
        text: String,
    },
    /// No machine takes this step.
    #[error("unknown step {step:?}")]
    NoSuchStep {
        /// The text.
        step: String,
    },
    /// There is no such fault.
    #[error("unknown fault {fault:?}; valid faults: {}", Fault::FORMS.join(", "))]
    NoSuchFault {
        /// The text.
        fault: String,
    },
    /// Neither milliseconds nor seconds, or more than a day.
    #[error("invalid duration {time:?}: expected a value such as 500ms or 2s, up to one day")]
    NoSuchTime {
        /// The text.
        time: String,
    },
    /// The step is taken outside the machine, where a cancel cannot arrive.
    #[error("cannot cancel at {step}; use an earlier or later step")]
    NotThere {
        /// The step.
        step: Step,
    },
    /// Nothing could resume a target.
    #[error("only the source can hold a migration; use delay:TIME on the target")]
    HoldOnTarget,
    /// The step has no way to fail.
    #[error(
        "cannot inject a failure at {step}; delay the step, drop the connection or kill the process instead"
    )]
    CannotFail {
        /// The step.
        step: Step,
    },
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_step_has_one_name_by_which_it_is_found() {
        for step in Step::ALL {
            assert_eq!(step.to_string().parse(), Ok(*step));
        }
    }

    #[test]
    fn what_is_written_out_is_read_again() {
        for text in [
            "source:pause-guest@1=error",
            "source:send-round@3=delay:500ms",
            "target:restore-state@1=cut",
            "target:apply-batch@2=cut:1500ms",
            "target:prepare@1=out-of-memory",
            "source:save-state@1=disk-full",
            "source:save-state@1=cancel",
            "target:finish@1=kill",
            "source:open-window@1=hold",
        ] {
            let injection: Injection = text.parse().unwrap();
            assert_eq!(injection.to_string(), text);
        }
        let short: Injection = "source:finish=delay:2s".parse().unwrap();
        assert_eq!(short.to_string(), "source:finish@1=delay:2000ms");
    }

    #[test]
    fn what_makes_no_sense_is_refused_for_its_reason() {
        let refused = |text: &str, expected: PlanError| {
            assert_eq!(text.parse::<Injection>(), Err(expected), "{text}");
        };
        for text in ["", "kill", "source:finish@0=kill", "source:finish@x=kill"] {
            refused(text, PlanError::Form { text: text.into() });
        }
        for step in ["", "finish", "host:finish", "source:"].map(String::from) {
            refused(&format!("{step}=kill"), PlanError::NoSuchStep { step });
        }
        for fault in ["", "kill:1s", "delay", "explode"].map(String::from) {
            let text = format!("source:finish={fault}");
            refused(&text, PlanError::NoSuchFault { fault });
        }
        for time in ["", "5", "-1s", "ms", "99999999999999999999s", "86401s"] {
            let text = format!("source:finish=delay:{time}");
            refused(&text, PlanError::NoSuchTime { time: time.into() });
        }
        let step = Step::ApplyBatch;
        refused("target:apply-batch=cancel", PlanError::NotThere { step });
        refused("target:prepare=hold", PlanError::HoldOnTarget);
        let step = Step::Discard;
        refused("target:discard=error", PlanError::CannotFail { step });
    }

    #[test]
    fn a_step_that_no_machine_takes_can_be_named_and_cannot_fail() {
        for name in [
            "source:close-window",
            "source:free-memory",
            "source:cancel-too-late",
            "target:commit",
            "target:cancel-too-late",
        ] {
            let text = format!("{name}@1=kill");
            let injection: Injection = text.parse().unwrap();
            assert_eq!(injection.to_string(), text);
            let error = format!("{name}=error").parse::<Injection>().unwrap_err();
            assert!(matches!(error, PlanError::CannotFail { .. }), "{name}");
        }
    }
}
