//! The record of a run: operations, faults, checks and violations, on one clock.

use std::io::Write;
use std::sync::Mutex;
use std::time::Instant;

use serde::Serialize;

use crate::lock;

/// A property that must hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Check {
    /// No VM runs in two processes.
    SingleInstance,
    /// No flushed write is lost or goes back in time.
    DurableWrites,
    /// The files of a volume's in-sync replicas are identical.
    Replicas,
    /// Every snapshot and backup shows one moment of its VM's writes.
    Copies,
    /// No process runs a VM with a disk that the cluster says is detached.
    Detached,
    /// No page differs from what the guest wrote.
    Memory,
    /// After healing, every VM that should run does.
    Recovery,
    /// After healing, every VM with a NIC is reachable.
    Network,
    /// No file, process or tap is left behind.
    Orphans,
    /// The API's responses are linearizable.
    Linearizable,
    /// No daemon panics.
    Panics,
    /// The user's probe succeeds.
    Probe,
    /// After healing, every operation ends.
    Operations,
    /// Every good backup restores exactly, or a verification reports the injected damage.
    Backups,
    /// No takeover or restart contradicts a reply that a client has seen.
    Replies,
    /// Every image is intact on two nodes, and no partial file remains.
    Images,
    /// A VM that does not reply or write for 45 s is named by a problem, which a receiver has.
    Alerts,
    /// A VM that is shown as protected is reachable again after its host is killed.
    Protection,
    /// No VM boots unless its host has failed or a step has asked for it.
    Boots,
    /// During an HA pause, a switch outage pauses no VM that needs no other node.
    HaPause,
    /// The user's hook succeeds.
    Hook,
}

impl Check {
    /// The property, as a sentence.
    #[must_use]
    pub fn claim(self) -> &'static str {
        match self {
            Self::SingleInstance => "no VM runs twice",
            Self::DurableWrites => "no flushed write is lost",
            Self::Replicas => "in-sync replicas are identical",
            Self::Copies => "each copy shows one moment",
            Self::Detached => "detached volumes are closed",
            Self::Memory => "no memory page is corrupted",
            Self::Recovery => "VMs run after healing",
            Self::Network => "VMs echo after healing",
            Self::Orphans => "no orphaned resources",
            Self::Linearizable => "the API is linearizable",
            Self::Panics => "no daemon panics",
            Self::Operations => "every operation ends",
            Self::Backups => "every good backup restores",
            Self::Replies => "no reply is contradicted",
            Self::Images => "every image is intact",
            Self::Alerts => "every outage is alerted",
            Self::Protection => "protected VMs fail over",
            Self::Boots => "no VM boots without cause",
            Self::HaPause => "VMs run during an HA pause",
            Self::Hook => "the hook succeeds",
            Self::Probe => "the probe succeeds",
        }
    }
}

/// A breach of a [`Check`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Violation {
    /// The property that was violated.
    pub check: Check,
    /// The evidence.
    pub message: String,
}

/// A row of the timeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    /// A request to the cluster.
    Operation,
    /// An injected fault.
    Fault,
    /// A wait for recovery, or a verification.
    Check,
    /// Something else that is worth knowing.
    Note,
    /// A violation.
    Violation,
}

impl Kind {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Operation => "operation",
            Self::Fault => "fault",
            Self::Check => "check",
            Self::Note => "note",
            Self::Violation => "violation",
        }
    }
}

/// Something that happened.
#[derive(Clone, Debug, Serialize)]
pub struct Event {
    /// What sort of event it is.
    pub kind: Kind,
    /// When it began, since the start of the run.
    pub start_seconds: f64,
    /// When it ended.
    pub end_seconds: f64,
    /// The step or the property.
    pub text: String,
    /// The outcome.
    pub detail: String,
    /// Whether it succeeded.
    pub ok: bool,
}

/// The events and violations of a run. All of its threads write here.
#[derive(Debug)]
pub struct Journal {
    started: Instant,
    live: bool,
    events: Mutex<Vec<Event>>,
    violations: Mutex<Vec<Violation>>,
}

impl Journal {
    /// An empty journal. A `live` one prints each event to stderr.
    #[must_use]
    pub fn new(live: bool) -> Self {
        Self {
            started: Instant::now(),
            live,
            events: Mutex::default(),
            violations: Mutex::default(),
        }
    }

    /// The violations so far.
    #[must_use]
    pub fn violations(&self) -> Vec<Violation> {
        lock(&self.violations).clone()
    }

    pub(crate) fn has_violations(&self) -> bool {
        !lock(&self.violations).is_empty()
    }

    pub(crate) fn events(&self) -> Vec<Event> {
        lock(&self.events).clone()
    }

    pub(crate) fn seconds(&self) -> f64 {
        self.started.elapsed().as_secs_f64()
    }

    /// Records an event that began at `start_seconds`. Returns its index.
    pub(crate) fn record(
        &self,
        kind: Kind,
        start_seconds: f64,
        text: &str,
        outcome: Result<&str, &str>,
    ) -> usize {
        let (Ok(detail) | Err(detail)) = outcome;
        let end_seconds = self.seconds();
        if self.live {
            let mark = match (kind, outcome) {
                (Kind::Violation, _) | (_, Ok(_)) => "",
                _ => "failed: ",
            };
            let colon = if detail.is_empty() { "" } else { ": " };
            let kind = kind.name();
            // A closed pipe must not abort the run before it has cleaned up.
            let _ = writeln!(
                std::io::stderr(),
                "{end_seconds:7.1} s  {kind:<9}  {text}{colon}{mark}{detail}"
            );
        }
        let mut events = lock(&self.events);
        events.push(Event {
            kind,
            start_seconds,
            end_seconds,
            text: text.into(),
            detail: detail.into(),
            ok: outcome.is_ok(),
        });
        events.len() - 1
    }

    /// Extends an event until now.
    pub(crate) fn extend(&self, index: usize) {
        lock(&self.events)[index].end_seconds = self.seconds();
    }

    pub(crate) fn note(&self, text: &str) {
        self.record(Kind::Note, self.seconds(), text, Ok(""));
    }

    /// Records a check that has passed.
    pub(crate) fn checked(&self, start_seconds: f64, text: &str, detail: &str) {
        self.record(Kind::Check, start_seconds, text, Ok(detail));
    }

    pub(crate) fn violation(&self, check: Check, message: String) {
        let violation = Violation { check, message };
        let mut violations = lock(&self.violations);
        if !violations.contains(&violation) {
            let outcome = Err(violation.message.as_str());
            self.record(Kind::Violation, self.seconds(), check.claim(), outcome);
            violations.push(violation);
        }
    }
}
