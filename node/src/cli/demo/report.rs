//! The demo's report: text for people, or one document for programs.

use std::time::Instant;

use godwit_chaos::canary::Progress;
use godwit_chaos::journal::{Check, Violation};
use godwit_chaos::ledger::Replies;
use godwit_proto::codes::CodedError;
use serde_json::{Value, json};

use crate::cli::common::format::Format;

/// The report so far.
pub(super) struct Report {
    format: Format,
    begun: Instant,
    steps: Vec<Value>,
    /// The title of each entry of `steps`, for the summary table.
    titles: Vec<&'static str>,
    migration: Value,
    takeover: Value,
    disk_hang: Value,
    invariants: Value,
    ok: bool,
}

/// A step in progress.
pub(super) struct Step {
    name: &'static str,
    title: &'static str,
    begun: Instant,
}

impl Report {
    pub(super) fn new(format: Format) -> Self {
        Self {
            format,
            begun: Instant::now(),
            steps: Vec::new(),
            titles: Vec::new(),
            migration: Value::Null,
            takeover: Value::Null,
            disk_hang: Value::Null,
            invariants: Value::Null,
            ok: true,
        }
    }

    /// Begins a step. `name` identifies it in JSON and must not change; `title` is shown in the summary table.
    pub(super) fn begin(&self, name: &'static str, title: &'static str, what: &str) -> Step {
        if self.format.is_for_people() {
            println!("\n{:5.1} s  {what}", self.begun.elapsed().as_secs_f64());
        }
        let begun = Instant::now();
        Step { name, title, begun }
    }

    /// Prints `text`, unless the report is for programs.
    pub(super) fn say(&self, text: &str) {
        if self.format.is_for_people() {
            for line in text.lines() {
                println!("         {line}");
            }
        }
    }

    /// Ends a step with its result.
    pub(super) fn done(&mut self, step: &Step, detail: &str) {
        let seconds = step.begun.elapsed().as_secs_f64();
        self.say(&format!("=> {detail} ({seconds:.2} s)"));
        self.titles.push(step.title);
        self.steps.push(json!({
            "name": step.name,
            "ok": true,
            "seconds": seconds,
            "detail": detail,
        }));
    }

    /// Adds the migration of the guest under load.
    pub(super) fn migration(&mut self, blackout_ms: Option<f64>, receipt: &Value) {
        self.migration = json!({ "blackout_ms": blackout_ms, "receipt": receipt });
    }

    /// Adds what the client of the VM with a standby has seen.
    pub(super) fn takeover(&mut self, replies: &Replies) {
        self.takeover = client_view(replies);
    }

    /// Adds what the client of the VM on the hanging disk has seen, and between which nodes the VM has migrated.
    pub(super) fn disk_hang(&mut self, replies: &Replies, source: &str, target: &str) {
        self.disk_hang = client_view(replies);
        self.disk_hang["source"] = source.into();
        self.disk_hang["target"] = target.into();
    }

    /// Adds the results of the checks. `samples` is how often a VM process was asked whether it runs.
    pub(super) fn invariants(
        &mut self,
        violations: &[Violation],
        total: &Progress,
        samples: u64,
        missing: &[String],
    ) {
        self.ok &= violations.is_empty() && missing.is_empty();
        self.ok &= total.memory_checks > 0 && total.flushed_writes > 0;
        for violation in violations {
            self.say(&format!("VIOLATION: {}", violation.message));
        }
        let twice = violations
            .iter()
            .filter(|found| found.check == Check::SingleInstance);
        self.invariants = json!({
            "dual_run": twice.count(),
            "lost": missing.len(),
            "wrong_pages": total.wrong_pages,
            "lost_writes": total.lost_writes,
            "looks": samples,
            "memory_checks": total.memory_checks,
            "flushed_writes": total.flushed_writes,
        });
    }

    /// Records the error that ended the demo early.
    pub(super) fn failed(&mut self, error: &CodedError) {
        self.ok = false;
        self.say(&format!("=> FAILED: {error}"));
        self.titles.push("Failed");
        self.steps.push(json!({
            "name": "failed",
            "ok": false,
            "detail": error.to_string(),
        }));
    }

    /// Prints the report. Returns whether everything was as it must be.
    pub(super) fn end(&self) -> bool {
        let seconds = self.begun.elapsed().as_secs_f64();
        if !self.format.is_for_people() {
            let document = json!({
                "ok": self.ok,
                "seconds": seconds,
                "steps": self.steps,
                "migration": self.migration,
                "takeover": self.takeover,
                "disk_hang": self.disk_hang,
                "invariants": self.invariants,
            });
            println!("{}", self.format.document(&document));
            return self.ok;
        }
        println!("\nStep                                       Seconds  Result");
        for (title, step) in self.titles.iter().zip(&self.steps) {
            println!(
                "  {title:<40} {:>7.2}  {}",
                step["seconds"].as_f64().unwrap_or_default(),
                step["detail"].as_str().unwrap_or_default()
            );
        }
        let number = |key: &str| self.invariants[key].as_u64().unwrap_or_default();
        println!("\nSafety checks");
        println!(
            "  VMs running on two nodes at once         {:>7}  in {} samples of VM processes",
            number("dual_run"),
            number("looks")
        );
        println!(
            "  Lost VMs                                 {:>7}",
            number("lost")
        );
        println!(
            "  Corrupted memory pages                   {:>7}  in {} checks of all memory written by the VMs",
            number("wrong_pages"),
            number("memory_checks")
        );
        println!(
            "  Lost disk writes                         {:>7}  of {} flushed writes",
            number("lost_writes"),
            number("flushed_writes")
        );
        let verdict = if self.ok {
            "All checks passed"
        } else {
            "The demo FAILED"
        };
        println!("\n{verdict} after {seconds:.1} s.");
        self.ok
    }
}

fn client_view(replies: &Replies) -> Value {
    json!({
        "gap_ms": replies.gap.as_secs_f64() * 1e3,
        "replies": replies.count,
        "lost_replies": replies.lost,
        "rebooted": replies.has_booted,
    })
}
