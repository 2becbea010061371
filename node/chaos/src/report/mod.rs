//! The result of a run, as a table, JSON, JUnit XML or HTML.

mod html;
mod junit;

use std::collections::BTreeMap;
use std::fmt;

use godwit_proto::codes::CodedError;
use serde::{Serialize, Serializer};

use crate::journal::{Check, Event, Kind, Violation};
use crate::workload::Workload;

/// The result of a run. Serializes to the JSON report.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// Whether the run finished without a violation.
    pub ok: bool,
    /// The seed, if the steps were drawn from one.
    pub seed: Option<String>,
    /// The length of the run.
    pub seconds: f64,
    /// The number of operations.
    pub operations: usize,
    /// How many of them failed, which faults may cause.
    pub failed_operations: usize,
    /// The operations of a throwaway cluster, by kind.
    pub operation_kinds: BTreeMap<String, OperationCounts>,
    /// What became of the backups.
    pub backups: BackupCounts,
    /// The number of faults by kind.
    pub faults: BTreeMap<String, usize>,
    /// The power cuts, without those of a node that was already off.
    pub power_cuts: u64,
    /// The faults that this machine or user cannot inject, with the reason.
    pub left_out: Vec<String>,
    /// The downtime of completed migrations.
    pub downtime_ms: Option<Percentiles>,
    /// The time from healing until all VMs made progress.
    pub recovery_ms: Option<Percentiles>,
    /// The time from a fault until the VM ran on another node, for each `wait-failover` step.
    pub failover_ms: Option<Percentiles>,
    /// The same, until the VM had verified its disk and reported a flush.
    pub failover_flush_ms: Option<Percentiles>,
    /// The gap between a client's replies, for each `wait-takeover` step.
    pub takeover_ms: Option<Percentiles>,
    /// The properties that were checked.
    pub checks: Vec<Checked>,
    /// The violations, in order.
    pub violations: Vec<Violation>,
    /// Why the run ended early, other than by a violation.
    #[serde(serialize_with = "as_text")]
    pub error: Option<CodedError>,
    /// The directory with the logs of a failed run.
    pub logs: Option<String>,
    /// The scenario file that reproduces a violation.
    pub scenario: Option<String>,
    /// The timeline.
    pub events: Vec<Event>,
}

/// How often one kind of operation ran.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct OperationCounts {
    /// The steps that attempted it, including those that the cluster rejected.
    pub attempted: u64,
    /// The cluster's records of it, including those that a check or another operation caused.
    pub started: u64,
    /// How many of those succeeded.
    pub succeeded: u64,
}

/// What became of the backups, and of the damage to their target.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct BackupCounts {
    /// The backups whose job has succeeded.
    pub good: u64,
    /// How many of those were restored and compared, and not lost later.
    pub restored: u64,
    /// How many of them injected damage has destroyed, as a verification has reported.
    pub reported_lost: u64,
    /// How many of them the schedule's retention has deleted.
    pub expired: u64,
    /// All compared restores, including the repeated ones after prunes, repairs and damage.
    pub restores: u64,
    /// The files of the target that were damaged.
    pub damaged_files: u64,
    /// How many of those failed a check's verification. The others were repaired before it, or not needed.
    pub reported_files: u64,
}

/// A property, and how much evidence it was checked against.
#[derive(Clone, Debug, Serialize)]
pub struct Checked {
    /// The property.
    pub check: Check,
    /// The number of violations.
    pub violations: usize,
    /// The amount of evidence.
    pub samples: u64,
    /// What `samples` counts.
    pub unit: &'static str,
}

/// A distribution, by nearest rank.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Percentiles {
    /// The number of values.
    pub count: usize,
    /// The median.
    pub p50: f64,
    /// The 90th percentile.
    pub p90: f64,
    /// The 99th percentile.
    pub p99: f64,
    /// The maximum.
    pub max: f64,
}

impl Percentiles {
    fn of(mut values: Vec<f64>) -> Option<Self> {
        values.sort_by(f64::total_cmp);
        let (count, max) = (values.len(), *values.last()?);
        let [p50, p90, p99] = [50, 90, 99].map(|p| values[(count * p).div_ceil(100) - 1]);
        Some(Self {
            count,
            p50,
            p90,
            p99,
            max,
        })
    }
}

impl Report {
    pub(crate) fn new(
        workload: &Workload,
        checks: &[(Check, u64, &'static str)],
        error: Option<CodedError>,
    ) -> Self {
        let (events, violations) = (workload.journal.events(), workload.journal.violations());
        let of = |kind| events.iter().filter(move |event| event.kind == kind);
        let mut faults = BTreeMap::new();
        for event in of(Kind::Fault).filter(|event| event.ok) {
            let kind = event.text.split(' ').next().unwrap_or_default();
            *faults.entry(kind.to_owned()).or_default() += 1;
        }
        let checked = |&(check, samples, unit): &(Check, u64, &'static str)| Checked {
            check,
            violations: violations.iter().filter(|v| v.check == check).count(),
            samples,
            unit,
        };
        let failovers = |index: usize| {
            let times = workload.failovers_ms.iter().map(|times| times[index]);
            Percentiles::of(times.collect())
        };
        Self {
            ok: violations.is_empty() && error.is_none(),
            seed: None,
            seconds: workload.journal.seconds(),
            operations: of(Kind::Operation).count(),
            failed_operations: of(Kind::Operation).filter(|event| !event.ok).count(),
            operation_kinds: workload.operations.counts.clone(),
            backups: workload.backups.counts(),
            faults,
            power_cuts: 0,
            left_out: Vec::new(),
            downtime_ms: Percentiles::of(workload.downtimes_ms.values().copied().collect()),
            recovery_ms: Percentiles::of(workload.recoveries_ms.clone()),
            failover_ms: failovers(0),
            failover_flush_ms: failovers(1),
            takeover_ms: Percentiles::of(workload.takeovers_ms.clone()),
            checks: checks.iter().map(checked).collect(),
            violations,
            error,
            logs: None,
            scenario: None,
            events,
        }
    }
}

/// The summary table.
impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{:<31}{:>10}  EVIDENCE", "CHECK", "VIOLATIONS")?;
        for one in &self.checks {
            let (claim, unit) = (one.check.claim(), one.unit);
            match (one.violations, one.samples) {
                (0, 0) => writeln!(f, "{claim:<31}{:>10}  not tested", "-")?,
                (found, samples) => writeln!(f, "{claim:<31}{found:>10}  {samples} {unit}")?,
            }
        }
        writeln!(
            f,
            "\n{:<20}   COUNT       P50       P90       P99       MAX",
            ""
        )?;
        let rows = [
            ("downtime (ms)", self.downtime_ms),
            ("recovery (ms)", self.recovery_ms),
        ];
        let failovers = [
            ("failover (ms)", self.failover_ms),
            ("first flush (ms)", self.failover_flush_ms),
            ("takeover (ms)", self.takeover_ms),
        ];
        let failovers = failovers.into_iter().filter(|(_, row)| row.is_some());
        for (name, row) in rows.into_iter().chain(failovers) {
            write!(f, "{name:<20}{:>8}", row.map_or(0, |row| row.count))?;
            for value in row
                .iter()
                .flat_map(|row| [row.p50, row.p90, row.p99, row.max])
            {
                write!(f, "{value:>10.1}")?;
            }
            writeln!(f)?;
        }
        if !self.operation_kinds.is_empty() {
            writeln!(f, "\nOPERATION          ATTEMPTED   STARTED SUCCEEDED")?;
        }
        for (kind, counts) in &self.operation_kinds {
            writeln!(
                f,
                "{kind:<18}{:>10}{:>10}{:>10}",
                counts.attempted, counts.started, counts.succeeded
            )?;
        }
        let (all, failed) = (self.operations, self.failed_operations);
        writeln!(
            f,
            "\nOperations: {all} total, {failed} failed (faults can cause failures)"
        )?;
        let backups = &self.backups;
        if backups.good > 0 {
            writeln!(
                f,
                "Backups: {} good, {} restored, {} reported as damaged; {} expired",
                backups.good, backups.restored, backups.reported_lost, backups.expired
            )?;
        }
        if backups.damaged_files > 0 {
            writeln!(
                f,
                "Damaged files: {} total, {} failed a check's verification",
                backups.damaged_files, backups.reported_files
            )?;
        }
        if self.power_cuts > 0 {
            writeln!(f, "Power cuts of running nodes: {}", self.power_cuts)?;
        }
        let faults = self
            .faults
            .iter()
            .map(|(kind, count)| format!("{count} {kind}"));
        let faults = faults.collect::<Vec<_>>().join(", ");
        let lines = (!faults.is_empty())
            .then_some(("Faults", &faults))
            .into_iter();
        let lines = lines
            .chain(self.left_out.iter().map(|what| ("Not tested", what)))
            .chain(self.seed.iter().map(|seed| ("Seed", seed)))
            .chain(self.violations.iter().map(|v| ("VIOLATION", &v.message)))
            .chain(self.logs.iter().map(|dir| ("Logs", dir)));
        for (label, value) in lines {
            writeln!(f, "{label}: {value}")?;
        }
        if let Some(file) = &self.scenario {
            writeln!(f, "Reproduce: godwit chaos replay {file}")?;
        }
        let verdict = match (self.ok, self.violations.is_empty()) {
            (true, _) => "PASSED",
            (false, true) => "INCOMPLETE",
            (false, false) => "FAILED",
        };
        write!(f, "\n{verdict} after {:.1} s", self.seconds)
    }
}

fn as_text<S: Serializer>(error: &Option<CodedError>, serializer: S) -> Result<S::Ok, S::Error> {
    error
        .as_ref()
        .map(ToString::to_string)
        .serialize(serializer)
}

/// Escapes text for XML and HTML, in content and in attributes. Messages quote guests and users.
fn escape(text: &str) -> String {
    let mut escaped = String::new();
    for c in text.chars() {
        match c {
            '&' | '<' | '>' | '"' | '\'' | '\n' => escaped += &format!("&#{};", u32::from(c)),
            // XML 1.0 cannot represent these at all.
            '\0'..='\u{1f}' | '\u{fffe}' | '\u{ffff}' => escaped.push('\u{fffd}'),
            c => escaped.push(c),
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::journal::Journal;

    #[test]
    fn percentiles_are_by_nearest_rank() {
        let found = Percentiles::of((1..=200).rev().map(f64::from).collect()).unwrap();
        let found = [found.p50, found.p90, found.p99, found.max];
        assert_eq!(found, [100.0, 180.0, 198.0, 200.0]);
        assert_eq!(Percentiles::of(Vec::new()), None);
    }

    #[test]
    fn a_violation_is_in_every_format_and_cannot_inject_markup() {
        let journal = Arc::new(Journal::new(false));
        journal.violation(Check::Memory, "<script>\"\u{1b}wrong".into());
        let checks = [(Check::Memory, 1, "pages")];
        let report = Report::new(&Workload::new(&journal), &checks, None);
        assert!(!report.ok && report.to_string().contains("FAILED"));
        assert!(report.junit().contains("failures=\"1\""));
        for markup in [report.html(), report.junit()] {
            assert!(
                markup.contains("&#60;script&#62;&#34;\u{fffd}wrong"),
                "{markup}"
            );
            assert!(!markup.contains("<script"));
        }
    }
}
