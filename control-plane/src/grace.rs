//! The grace period: how long a VM may take to shut down before it is forced off.
//!
//! A VM's grace period is a label. The grace period of a single stop request, and the fact that a VM was forced off, are
//! notes after the actor of the log entry: `root, grace period 300 s`. Nodes of all versions store and show these, while
//! older ones could not read a new field in a command.

use std::time::Duration;

use godwit_proto::cluster::{EventKind, ObjectRef, RunIntent};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::GuestId;

use crate::state::State;

/// The label with a VM's grace period in seconds.
pub const LABEL: &str = "stop-grace";
/// The grace period of a VM without the label.
pub const DEFAULT: Duration = Duration::from_secs(30);
/// The longest grace period.
pub const MAX_SECONDS: u64 = 86_400;

const REQUESTED: &str = ", grace period ";
const FORCED: &str = ", forced off ";

/// Parses a grace period in seconds.
///
/// # Errors
/// It is not a number up to [`MAX_SECONDS`].
pub fn parse(seconds: &str) -> Result<Duration, CodedError> {
    let parsed = seconds.parse().ok().filter(|found| *found <= MAX_SECONDS);
    parsed.map(Duration::from_secs).ok_or_else(|| {
        let text = format!("the grace period ({LABEL}) must be 0 to {MAX_SECONDS} seconds");
        CodedError::new(ErrorCode::RequestInvalid, text)
    })
}

/// The grace period of a VM whose [`LABEL`] has this value.
#[must_use]
pub fn of_label(value: Option<&str>) -> Duration {
    value.and_then(|value| parse(value).ok()).unwrap_or(DEFAULT)
}

/// The grace period of a VM that is being stopped: that of the request, or else the VM's.
#[must_use]
pub fn of_stop(state: &State, id: GuestId) -> Duration {
    let Some(guest) = state.guest(id) else {
        return DEFAULT;
    };
    let own = of_label(guest.labels().value(LABEL));
    if guest.intent != RunIntent::Stopped {
        return match guest.controls.is_rebooting {
            true => own,
            // This replica has not applied the request yet, which may allow more time.
            false => own.max(DEFAULT),
        };
    }
    let events = state.events().rev();
    events
        .filter(|event| event.object == ObjectRef::Guest(id))
        .take_while(|event| event.kind == EventKind::Updated)
        .find_map(|event| requested_in(&event.actor))
        .unwrap_or(own)
}

/// The actor of a stop request that has its own grace period.
#[must_use]
pub fn note_requested(actor: &str, grace: Duration) -> String {
    format!("{actor}{REQUESTED}{} s", grace.as_secs())
}

/// Reads what [`note_requested`] wrote.
#[must_use]
pub fn requested_in(actor: &str) -> Option<Duration> {
    let (_, grace) = actor.rsplit_once(REQUESTED)?;
    parse(grace.strip_suffix(" s")?).ok()
}

/// Why a VM was forced off.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Forced {
    /// A user asked for it.
    OnRequest,
    /// It did not shut down within this grace period.
    After(Duration),
}

impl Forced {
    /// The actor of the report that the VM has stopped.
    #[must_use]
    pub fn note(self, actor: &str) -> String {
        match self {
            Self::OnRequest => format!("{actor}{FORCED}on request"),
            Self::After(grace) => format!("{actor}{FORCED}after {} s", grace.as_secs()),
        }
    }

    /// Reads what [`Forced::note`] wrote.
    #[must_use]
    pub fn noted_in(actor: &str) -> Option<Self> {
        match actor.rsplit_once(FORCED)?.1 {
            "on request" => Some(Self::OnRequest),
            after => {
                let seconds = after.strip_prefix("after ")?.strip_suffix(" s")?;
                parse(seconds).ok().map(Self::After)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notes_are_read_as_they_were_written() {
        let grace = Duration::from_secs(300);
        assert_eq!(requested_in(&note_requested("root", grace)), Some(grace));
        for forced in [Forced::OnRequest, Forced::After(grace)] {
            assert_eq!(Forced::noted_in(&forced.note("node a")), Some(forced));
        }
        assert_eq!(requested_in("root"), None);
        assert_eq!(Forced::noted_in("node a"), None);
    }

    #[test]
    fn an_invalid_label_means_the_default() {
        assert_eq!(of_label(Some("0")), Duration::ZERO);
        for value in [None, Some(""), Some("5m"), Some("-1"), Some("86401")] {
            assert_eq!(of_label(value), DEFAULT, "{value:?}");
        }
    }
}
