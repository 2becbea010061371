//! One migration of one guest, with any VMM, and what was seen of it.

use std::ops::Range;
use std::path::Path;
use std::time::{Duration, Instant};

use serde_json::Value;

use super::super::cloud_hypervisor::{self, CloudHypervisor};
use super::super::guests::BenchGuest;
use super::super::{Bench, BenchError, Peer, Program};
use super::cloud_hypervisor::CloudHypervisorPair;
use super::godwit::GodwitProcess;
use super::heartbeat::{BEATS, Beats};
use super::link::{End, Link};
use super::qemu::{QemuProcess, Tuning};
use super::warm::touch_free_memory;

/// Enough heartbeats to show that the guest runs, but not to measure its downtime.
const FEW_BEATS: usize = 3;
/// How long a source says nothing when the guest has left, though its reader may be late.
const QUIET: Duration = Duration::from_millis(300);

/// Who moves the guest.
#[derive(Debug, Clone, Copy)]
pub(super) enum Mover<'a> {
    /// Godwit, with its defaults.
    Godwit,
    /// The Godwit that `--baseline` names.
    Earlier(&'a Path),
    /// QEMU as it is set.
    Qemu(&'a Peer, Tuning),
    /// Cloud Hypervisor in pre-copy mode, with this many TLS connections.
    CloudHypervisor(&'a CloudHypervisor, u8),
}

impl Mover<'_> {
    pub(super) fn name(self) -> String {
        match self {
            Self::Godwit => "Godwit".to_owned(),
            Self::Earlier(_) => "--baseline".to_owned(),
            Self::Qemu(_, tuning) => tuning.name(),
            Self::CloudHypervisor(_, count) => {
                format!("{}, TLS, connections={count}", cloud_hypervisor::NAME)
            }
        }
    }
}

/// What goes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    /// All memory.
    PreCopy,
    /// Memory while that gets anywhere, then the guest. QEMU is told to let the guest go when it
    /// has copied all memory once.
    Hybrid,
}

impl Mode {
    /// As `godwit migrate` calls it.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::PreCopy => "pre-copy",
            Self::Hybrid => "hybrid",
        }
    }
}

/// What is asked for, of both alike.
#[derive(Debug, Clone)]
pub(super) struct Asked {
    /// The guest is ready to be moved when it says a line that begins so.
    pub(super) ready: &'static str,
    /// What goes first.
    pub(super) mode: Mode,
    /// The longest blackout; 300 ms for both when it is not given.
    pub(super) downtime_limit_ms: Option<u64>,
    /// Godwit's `--transport`, if not its default.
    pub(super) transport: Option<&'static str>,
    /// The memory that the target will take for the guest's content.
    pub(super) content_bytes: u64,
    /// How long the guest is left alone before the move, to show its usual speed.
    pub(super) calm: Duration,
    /// How long the guest may take to be ready, and the migration to complete.
    pub(super) patience: Duration,
    /// Whether to spend the additional second that an accurate [`Trip::blackout`] needs.
    pub(super) measures_downtime: bool,
}

impl Default for Asked {
    fn default() -> Self {
        Self {
            ready: "heartbeat",
            mode: Mode::PreCopy,
            downtime_limit_ms: None,
            transport: None,
            content_bytes: 0,
            calm: Duration::ZERO,
            patience: Duration::from_secs(60),
            measures_downtime: true,
        }
    }
}

impl Asked {
    /// The defaults for a row that does not use the downtime.
    pub(super) fn without_downtime() -> Self {
        Self {
            measures_downtime: false,
            ..Self::default()
        }
    }
}

/// A move that is over.
#[derive(Debug)]
pub(super) struct Trip {
    /// How long the guest did not run, as it saw it itself.
    pub(super) blackout: Duration,
    /// From the command until it said that it was done.
    pub(super) total: Duration,
    /// Processor time that the processes at the source and at the target took meanwhile, beyond what they took in as long a
    /// time before: that is the guest's own.
    pub(super) processor_seconds: [f64; 2],
    /// Bytes that the source put on the wire; only of a shaped link.
    pub(super) wire_bytes: u64,
    /// Godwit's receipt, or QEMU's answer to `query-migrate`; null for Cloud Hypervisor.
    pub(super) own: Value,
    /// What the guest said at the source, from the ready line to the move.
    pub(super) said: Vec<(Instant, String)>,
    /// When the guest was left alone, as asked.
    pub(super) calm: Range<Instant>,
    /// When the move began.
    pub(super) began: Instant,
}

impl Trip {
    /// The blackout that the VMM itself believes in.
    pub(super) fn own_blackout_ms(&self) -> Option<f64> {
        let godwit = self.own["blackout"]["total_ms"].as_f64();
        godwit.or(self.own["downtime"].as_f64())
    }
}

/// Two processes, one of them with the guest.
#[derive(Debug)]
pub(super) enum Pair {
    Godwit {
        source: GodwitProcess,
        target: GodwitProcess,
    },
    Qemu {
        source: QemuProcess,
        target: QemuProcess,
        tuning: Tuning,
    },
    CloudHypervisor(CloudHypervisorPair),
}

impl Pair {
    /// Starts `guest` at the source and a process that waits for it at the target.
    pub(super) fn start(
        bench: &Bench,
        link: &Link,
        guest: &BenchGuest,
        mover: Mover<'_>,
        asked: &Asked,
    ) -> Result<Self, BenchError> {
        let godwit = |binary: &Path| {
            Ok::<_, BenchError>(Self::Godwit {
                source: GodwitProcess::run(bench, binary, link, guest)?,
                target: GodwitProcess::receive(bench, binary, link, End::Target, guest)?,
            })
        };
        let mut pair = match mover {
            Mover::Godwit => godwit(&bench.godwit)?,
            Mover::Earlier(binary) => godwit(binary)?,
            Mover::Qemu(peer, tuning) => Self::Qemu {
                source: QemuProcess::run(bench, peer, link, guest, tuning)?,
                target: QemuProcess::receive(bench, peer, link, End::Target, guest, tuning, asked)?,
                tuning,
            },
            Mover::CloudHypervisor(binary, connections) => Self::CloudHypervisor(
                CloudHypervisorPair::start(bench, binary, link, guest, connections)?,
            ),
        };
        pair.programs()[0].heard(asked.ready, asked.patience)?;
        Ok(pair)
    }

    /// Source and target.
    pub(super) fn programs(&mut self) -> [&mut Program; 2] {
        match self {
            Self::Godwit { source, target } => [&mut source.program, &mut target.program],
            Self::CloudHypervisor(pair) => pair.programs(),
            Self::Qemu { source, target, .. } => [&mut source.program, &mut target.program],
        }
    }

    fn processor_seconds(&mut self) -> Result<[f64; 2], BenchError> {
        let [source, target] = self.programs();
        Ok([source.processor_seconds()?, target.processor_seconds()?])
    }

    /// Moves the guest to the target.
    pub(super) fn migrate(
        &mut self,
        bench: &Bench,
        link: &Link,
        asked: &Asked,
    ) -> Result<Trip, BenchError> {
        let epoch = Instant::now();
        let mut said = Vec::new();
        let (beats, quiet) = match asked.measures_downtime {
            true => (BEATS, QUIET),
            false => (FEW_BEATS, Duration::ZERO),
        };
        // Both processes finish starting before their usual CPU usage is sampled.
        Beats::listen(self.programs()[0], epoch, FEW_BEATS, &mut said)?;
        let idle_before = self.processor_seconds()?;
        let calm = Instant::now()..Instant::now() + asked.calm;
        std::thread::sleep(asked.calm);
        let mut memory = touch_free_memory(asked.content_bytes)?;
        // Heartbeats from before this point would attribute a stall during the preparation to the migration.
        said.extend(self.programs()[0].lines_until_quiet(Duration::ZERO));
        let before = Beats::listen(self.programs()[0], epoch, beats, &mut said)?;
        let count = || match link.speed.bytes_per_second() {
            Some(_) => link.wire_bytes(End::Source),
            None => Ok(0),
        };
        let bytes_before = count()?;
        memory.start_releasing()?;
        let busy_before = self.processor_seconds()?;
        let began = Instant::now();
        let idle_seconds = (began - calm.start).as_secs_f64();
        let usual = |end: usize| (busy_before[end] - idle_before[end]) / idle_seconds;
        let ((total, own), busy) = memory.release_during(|| {
            let outcome = match self {
                Self::Godwit { source, target } => source.migrate(target, asked)?,
                Self::Qemu { source, tuning, .. } => source.migrate(*tuning, asked)?,
                Self::CloudHypervisor(pair) => (pair.migrate(bench, asked)?, Value::Null),
            };
            self.processor_seconds().map(|busy| (outcome, busy))
        })?;
        let wire_bytes = count()? - bytes_before;
        let [source, target] = self.programs();
        // A guest that left says nothing more.
        said.extend(source.lines_until_quiet(quiet));
        target.precede(source.unfinished());
        let after = Beats::listen(target, epoch, beats, &mut Vec::new())?;
        Ok(Trip {
            blackout: before.blackout(&after),
            total,
            processor_seconds: [0, 1]
                .map(|end| busy[end] - busy_before[end] - usual(end) * total.as_secs_f64()),
            wire_bytes,
            own,
            said,
            calm,
            began,
        })
    }
}

/// Starts `guest` and moves it once.
pub(super) fn once(
    bench: &Bench,
    link: &Link,
    guest: &BenchGuest,
    mover: Mover<'_>,
    asked: &Asked,
) -> Result<Trip, BenchError> {
    let asked = &Asked {
        content_bytes: guest
            .content
            .as_ref()
            .map_or(asked.content_bytes, |content| content.bytes),
        ..asked.clone()
    };
    Pair::start(bench, link, guest, mover, asked)?.migrate(bench, link, asked)
}
