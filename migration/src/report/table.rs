//! The receipt as text.

use std::fmt;
use std::time::Duration;

use super::{Outcome, Phase, Receipt, RoundReport};
use crate::policy::Reason;

/// The most rounds shown: the first and the last ones.
const SHOWN_ROUNDS: usize = 8;

impl fmt::Display for Receipt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "VM         {} ({})", self.name, self.guest)?;
        writeln!(f, "migration  {} ({})", self.migration, self.mode)?;
        for (title, text) in [("requester", &self.asked_by), ("reason   ", &self.why)] {
            if !text.is_empty() {
                writeln!(f, "{title}  {text}")?;
            }
        }
        let outcome = self.outcome.as_ref();
        let name = outcome.map_or("in progress", Outcome::name);
        writeln!(f, "outcome    {name}")?;
        for error in outcome.map_or(&[][..], Outcome::errors) {
            writeln!(f, "           {error}")?;
        }
        for warning in &self.warnings {
            writeln!(f, "warning    {warning}")?;
        }
        writeln!(f, "total      {}", Ms(self.total))?;
        if let Some(blackout) = &self.blackout {
            writeln!(
                f,
                "downtime   {}: pause {}, last pages {}, state {}, network {}, resume {}",
                Ms(blackout.total),
                Ms(blackout.pause),
                Ms(blackout.last_pages),
                Ms(blackout.state),
                Ms(blackout.wire),
                Ms(blackout.resume),
            )?;
            if let Some(outside) = blackout.outside.map(Ms) {
                writeln!(f, "           {outside} until the first network frame")?;
            }
        }
        writeln!(
            f,
            "sent       {} of {} memory{}: zero {}, unchanged {}, delta {}, zstd {}, raw {}",
            Bytes(self.bytes.total()),
            Bytes(self.memory_bytes),
            match self.disk_bytes {
                0 => String::new(),
                bytes => format!(" and {} disks", Bytes(bytes)),
            },
            Bytes(self.bytes.zero),
            Bytes(self.bytes.unchanged),
            Bytes(self.bytes.delta),
            Bytes(self.bytes.zstd),
            Bytes(self.bytes.raw),
        )?;
        if self.bytes.references > 0 {
            let (saved, sent) = (Bytes(self.from_disk_bytes), Bytes(self.bytes.references));
            writeln!(
                f,
                "from disk  {saved} of memory read by the target, for {sent} of references"
            )?;
        }
        for endpoint in &self.endpoints {
            let sent = Bytes(endpoint.sent_bytes);
            writeln!(f, "path       {sent} sent to {}", endpoint.address)?;
        }
        if self.throttle_max_percent > 0 {
            writeln!(f, "throttle   up to {} %", self.throttle_max_percent)?;
        }
        if self.requested_pages > 0 || self.recoveries > 0 {
            writeln!(
                f,
                "post-copy  {} pages requested, {} recoveries",
                self.requested_pages, self.recoveries
            )?;
        }
        for time in &self.phases {
            let began = Ms(time.began);
            writeln!(f, "phase      {began:>12}  {}", phase(time.phase))?;
        }
        self.write_rounds(f)
    }
}

impl Receipt {
    fn write_rounds(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.rounds.is_empty() {
            return Ok(());
        }
        writeln!(
            f,
            "{:>5} {:>12} {:>10} {:>11} {:>10} {:>12} {:>8} {:>12}  decision",
            "round", "time", "pages", "sent", "dirty", "link", "throttle", "predicted"
        )?;
        let left_out = self.rounds.len().saturating_sub(SHOWN_ROUNDS);
        for (index, round) in self.rounds.iter().enumerate() {
            if index == SHOWN_ROUNDS / 2 && left_out > 0 {
                writeln!(f, "{:>5}", "...")?;
            }
            let in_middle = index >= SHOWN_ROUNDS / 2 && index < SHOWN_ROUNDS / 2 + left_out;
            if !in_middle {
                write_round(f, round)?;
            }
        }
        Ok(())
    }
}

const fn phase(phase: Phase) -> &'static str {
    match phase {
        Phase::Preparing => "preparing the target",
        Phase::Copying => "pre-copy",
        Phase::Forecasting => "forecast",
        Phase::OpeningWindow => "announcing the handover",
        Phase::Switching => "VM paused",
        Phase::HandedOver => "handed over",
        Phase::PostCopy => "post-copy",
        Phase::Recovering => "reconnecting",
        Phase::Unwinding => "resuming on the source",
        Phase::Finished => "finished",
    }
}

const fn decision(reason: Reason) -> &'static str {
    match reason {
        Reason::Converging => "converging",
        Reason::WorthAnotherRound => "another round reduces downtime",
        Reason::AtMinimum => "downtime is minimal",
        Reason::Stalled => "not converging",
        Reason::Throttled => "throttling",
        Reason::ThrottledToTheLimit => "maximum throttle reached",
        Reason::CannotConverge => "switching to post-copy",
        Reason::TimeUp => "timed out",
    }
}

fn write_round(f: &mut fmt::Formatter<'_>, round: &RoundReport) -> fmt::Result {
    let then = round.reason.map_or("last round", decision);
    writeln!(
        f,
        "{:>5} {:>12} {:>10} {:>11} {:>10} {:>10}/s {:>6} % {:>12}  {then}",
        round.round,
        Ms(round.duration),
        round.pages,
        Bytes(round.bytes.total()),
        round.dirty_pages,
        Bytes(round.link_rate as u64),
        round.throttle_percent,
        Ms(round.predicted_downtime),
    )
}

/// A time with three significant digits or so.
pub(crate) struct Ms(pub(crate) Duration);

impl fmt::Display for Ms {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ms = self.0.as_secs_f64() * 1e3;
        let text = if ms >= 10_000.0 {
            format!("{:.1} s", ms / 1e3)
        } else if ms >= 100.0 {
            format!("{ms:.0} ms")
        } else {
            format!("{ms:.2} ms")
        };
        f.pad(&text)
    }
}

/// Bytes in a suitable unit.
pub(crate) struct Bytes(pub(crate) u64);

impl fmt::Display for Bytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut value = self.0 as f64;
        let mut unit = "B";
        for next in ["KiB", "MiB", "GiB", "TiB"] {
            if value < 1024.0 {
                break;
            }
            value /= 1024.0;
            unit = next;
        }
        f.pad(&if unit == "B" {
            format!("{} B", self.0)
        } else {
            format!("{value:.1} {unit}")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_and_sizes_have_the_unit_that_suits() {
        assert_eq!(Ms(Duration::from_micros(1_234)).to_string(), "1.23 ms");
        assert_eq!(Ms(Duration::from_secs(61)).to_string(), "61.0 s");
        assert_eq!(Bytes(1023).to_string(), "1023 B");
        assert_eq!(Bytes(3 << 29).to_string(), "1.5 GiB");
    }
}
