//! Benchmarks: Godwit beside its peer, run by run in turn, on this machine.
//!
//! A subject is a list of [`Row`]s. Where there is a peer both are measured in the
//! same minutes, alternating, because other load on the machine comes and goes;
//! numbers of different runs are never compared. A row that cannot be measured
//! says so and makes the whole run fail; a missed aim does not.
//!
//! See `docs/benchmarks.md` for what each row means.

mod backup;
mod cloud_hypervisor;
pub mod control;
mod disks;
pub mod document;
pub mod godwit;
pub mod guests;
mod hosts;
mod hot_plug;
mod image;
mod images;
mod mesh;
mod migrate;
mod nat;
mod nodes;
mod operate;
pub mod overhead;
pub mod peer;
pub mod program;
pub mod qmp;
pub mod row;
mod run;
pub mod samples;
mod standby;
mod wakeups;

use std::fmt::Display;
use std::io;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use godwit_chaos_tests::chain;
use godwit_chaos_tests::nested::external::ExternalError;

use cloud_hypervisor::CloudHypervisor;

pub use document::Document;
pub use peer::Peer;
pub use program::Program;
pub use row::{Aim, Row};
pub use samples::Samples;

/// Why something could not be measured.
#[derive(Debug, thiserror::Error)]
pub enum BenchError {
    /// A call of the system failed.
    #[error("could not {doing}")]
    System {
        /// What was tried.
        doing: String,
        /// What the system said.
        #[source]
        source: io::Error,
    },
    /// A program did not show what was waited for.
    #[error("{program}: expected {expected:?}; stderr ends with {said:?}")]
    NotSeen {
        /// The program.
        program: String,
        /// What was waited for.
        expected: String,
        /// The end of its standard error.
        said: String,
    },
    /// A report line lacks a value.
    #[error("no {key} in {line:?}")]
    Report {
        /// The line.
        line: String,
        /// What was looked for.
        key: String,
    },
    /// A throwaway cluster could not be set up.
    #[error(transparent)]
    Lab(#[from] godwit_proto::codes::CodedError),
    /// An API request failed.
    #[error(transparent)]
    Api(#[from] godwit_client::Error),
    /// A helper program failed.
    #[error(transparent)]
    External(#[from] ExternalError),
    /// QEMU did not do what it was asked.
    #[error("QEMU: {0}")]
    Peer(String),
    /// The program to measure could not be built.
    #[error("cargo did not produce a godwit binary")]
    NoProgram,
}

impl BenchError {
    /// The error for a `report` that lacks something.
    fn missing(report: impl Display, key: &str) -> Self {
        Self::Report {
            line: report.to_string(),
            key: key.into(),
        }
    }

    fn not_seen(program: &str, expected: &str, said: &str) -> Self {
        Self::NotSeen {
            program: program.into(),
            expected: expected.into(),
            said: said.into(),
        }
    }
}

/// A measurement of a subject, and its name for `--only`.
type Part = (&'static str, fn(&Bench) -> Result<Vec<Row>, BenchError>);

/// What can be measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Subject {
    /// One guest: start, memory, devices.
    Run,
    /// A guest that moves: blackout, bytes, time, what it costs.
    Migrate,
    /// Commits, many agents, failover.
    Control,
    /// The default network.
    Images,
    /// Drains and rebalancing.
    Operate,
    /// Replicated volumes: throughput, migration, snapshots, idle cost.
    Disks,
    /// Snapshots and backups, beside restic.
    Backup,
    /// Added devices beside QEMU.
    HotPlug,
    /// A standby beside a restart and COLO: the gap of a takeover, and what checkpoints cost.
    Standby,
}

impl Subject {
    /// All, by name.
    pub const ALL: [(&'static str, Self); 9] = [
        ("run", Self::Run),
        ("migrate", Self::Migrate),
        ("control", Self::Control),
        ("images", Self::Images),
        ("operate", Self::Operate),
        ("disks", Self::Disks),
        ("backup", Self::Backup),
        ("hot-plug", Self::HotPlug),
        ("standby", Self::Standby),
    ];

    /// The one called `name`.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        let found = Self::ALL.iter().find(|(known, _)| *known == name);
        found.map(|(_, subject)| *subject)
    }

    /// What its parts are called, for `--only`.
    #[must_use]
    pub fn parts(self) -> Vec<&'static str> {
        self.table().iter().map(|(name, _)| *name).collect()
    }

    fn table(self) -> &'static [Part] {
        match self {
            Self::Run => run::PARTS,
            Self::Migrate => migrate::PARTS,
            Self::Control => control::PARTS,
            Self::Images => images::PARTS,
            Self::Operate => operate::PARTS,
            Self::Disks => disks::PARTS,
            Self::Backup => backup::PARTS,
            Self::HotPlug => hot_plug::PARTS,
            Self::Standby => standby::PARTS,
        }
    }
}

/// What every measurement has at hand.
#[derive(Debug)]
pub struct Bench {
    /// Whether it shall end in minutes.
    pub quick: bool,
    /// Overrides the number of runs of a comparison.
    pub turns: Option<std::num::NonZeroUsize>,
    /// Measure only the parts whose name contains this; all when empty.
    pub only: String,
    /// The program under measurement; this one where there are no guests.
    pub godwit: PathBuf,
    /// An earlier version's `godwit`, for the parts that compare with one.
    pub baseline: Option<PathBuf>,
    /// QEMU, if it can be had.
    pub peer: Option<Peer>,
    cloud_hypervisor: Option<CloudHypervisor>,
    /// An empty folder on the disk that snapshots are written to.
    pub folder: tempfile::TempDir,
}

impl Bench {
    /// Builds Godwit and looks for the peer, where `subject` is about guests.
    ///
    /// # Errors
    /// When Godwit cannot be built, or the given Cloud Hypervisor does not run.
    pub fn prepare(subject: Subject, quick: bool, only: &str) -> Result<Self, BenchError> {
        let has_guests = !matches!(
            subject,
            Subject::Control | Subject::Images | Subject::Operate | Subject::Backup
        );
        let this = std::env::current_exe().map_err(failed("locate this binary"))?;
        let godwit = if has_guests { godwit::program()? } else { this };
        let beside = godwit.parent().unwrap_or(&godwit);
        let folder = tempfile::Builder::new()
            .prefix("bench-")
            .tempdir_in(beside)
            .map_err(failed(&format!(
                "create a directory in {}",
                beside.display()
            )))?;
        Ok(Self {
            quick,
            only: only.to_owned(),
            godwit,
            turns: None,
            baseline: None,
            peer: match subject {
                Subject::HotPlug | Subject::Standby => Peer::installed(),
                _ if has_guests => Peer::find(),
                _ => None,
            },
            cloud_hypervisor: match subject {
                Subject::Run | Subject::Migrate => CloudHypervisor::find()?,
                _ => None,
            },
            folder,
        })
    }

    /// Measures `subject`.
    #[must_use]
    pub fn measure(&self, subject: Subject) -> Document {
        let mut document = Document::new(self);
        for (name, part) in subject.table() {
            document.add(self, name, part);
        }
        document
    }

    /// `quick` repeats, or `full` ones.
    fn repeats(&self, quick: usize, full: usize) -> usize {
        if self.quick { quick } else { full }
    }

    /// The runs of each contender in `disks`.
    fn turns(&self, full: usize) -> usize {
        self.turns.map_or_else(|| self.repeats(1, full), Into::into)
    }

    /// The runs of each contender in a comparison that no overall time limit may shorten. Each run has its own timeouts.
    fn runs(&self) -> usize {
        self.turns.map_or_else(|| self.repeats(2, 9), Into::into)
    }

    fn file(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }
}

/// Repeats `round` until it was done `repeats` times or `limit` is over, at least once.
fn rounds(
    repeats: usize,
    limit: Duration,
    mut round: impl FnMut() -> Result<(), BenchError>,
) -> Result<(), BenchError> {
    let deadline = Instant::now() + limit;
    for done in 0..repeats {
        if done > 0 && Instant::now() >= deadline {
            eprintln!("bench: time limit reached after {done} of {repeats} rounds");
            break;
        }
        round()?;
    }
    Ok(())
}

/// Repeats `attempt` until it finds something, or until `limit` has passed.
fn poll<T>(limit: Duration, pause: Duration, mut attempt: impl FnMut() -> Option<T>) -> Option<T> {
    let deadline = Instant::now() + limit;
    loop {
        match attempt() {
            None if Instant::now() < deadline => std::thread::sleep(pause),
            result => return result,
        }
    }
}

/// Converts the error of an attempt to do something.
fn failed(doing: &str) -> impl Fn(io::Error) -> BenchError + use<> {
    let doing = doing.to_owned();
    move |source| BenchError::System {
        doing: doing.clone(),
        source,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounds_end_by_count_or_by_time_but_are_never_none() {
        let count = |repeats, limit| {
            let mut done = 0;
            rounds(repeats, limit, || {
                done += 1;
                Ok(())
            })
            .unwrap();
            done
        };
        assert_eq!(count(3, Duration::from_secs(60)), 3);
        assert_eq!(count(3, Duration::ZERO), 1);
    }

    #[test]
    fn subjects_are_known_by_name() {
        assert_eq!(Subject::named("run"), Some(Subject::Run));
        assert_eq!(Subject::named("walk"), None);
    }
}
