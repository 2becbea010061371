//! One move of one guest, with either VMM, and what was seen of it.

use std::ops::Range;
use std::time::{Duration, Instant};

use rustix::fs::{FallocateFlags, MemfdFlags, fallocate, memfd_create};
use serde_json::Value;

use super::super::guests::BenchGuest;
use super::super::{Bench, BenchError, Peer, Program};
use super::godwit::GodwitProcess;
use super::heartbeat::Beats;
use super::link::{End, Link};
use super::qemu::{QemuProcess, Tuning};

/// How long a guest may take to be ready.
const READY: Duration = Duration::from_secs(60);
/// How long a source says nothing when the guest has left, though its reader may be late.
const QUIET: Duration = Duration::from_millis(300);

/// Who moves the guest.
#[derive(Debug, Clone, Copy)]
pub(super) enum Mover<'a> {
    /// Godwit, with its defaults.
    Godwit,
    /// QEMU as it is set.
    Qemu(&'a Peer, Tuning),
}

/// What goes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    /// All memory.
    PreCopy,
    /// The guest.
    PostCopy,
    /// Memory while that gets anywhere, then the guest. QEMU is told to let the guest go when it
    /// has copied all memory once.
    Hybrid,
}

impl Mode {
    /// As `godwit migrate` calls it.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::PreCopy => "pre-copy",
            Self::PostCopy => "post-copy",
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
    /// Whether Godwit keeps the memory at the source, for the way back.
    pub(super) retain: bool,
    /// The longest blackout; 300 ms for both when it is not given.
    pub(super) downtime_limit_ms: Option<u64>,
    /// The number of Godwit's loops; it finds one itself when none is given.
    pub(super) loops: Option<u16>,
    /// Godwit's `--compression`, if not its default.
    pub(super) compression: Option<&'static str>,
    /// The memory that the target will take for the guest's content.
    pub(super) content_bytes: u64,
    /// How long the guest is left alone before the move, to show its usual speed.
    pub(super) calm: Duration,
    /// How long a move may take.
    pub(super) patience: Duration,
}

impl Default for Asked {
    fn default() -> Self {
        Self {
            ready: "heartbeat",
            mode: Mode::PreCopy,
            retain: false,
            downtime_limit_ms: None,
            loops: None,
            compression: None,
            content_bytes: 0,
            calm: Duration::ZERO,
            patience: Duration::from_secs(60),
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
    /// Godwit's receipt, or QEMU's answer to `query-migrate`.
    pub(super) own: Value,
    /// What the guest said at the source, from the ready line to the move.
    pub(super) said: Vec<(Instant, String)>,
    /// What it said at the target until the move was over, and some time longer.
    pub(super) arrived: Vec<(Instant, String)>,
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
        let mut pair = match mover {
            Mover::Godwit => Self::Godwit {
                source: GodwitProcess::run(bench, link, End::Source, guest)?,
                target: GodwitProcess::receive(bench, link, End::Target, asked.loops)?,
            },
            Mover::Qemu(peer, tuning) => Self::Qemu {
                source: QemuProcess::run(bench, peer, link, guest, tuning)?,
                target: QemuProcess::receive(bench, peer, link, guest, tuning, asked)?,
                tuning,
            },
        };
        pair.programs()[0].heard(asked.ready, READY)?;
        Ok(pair)
    }

    /// Source and target.
    pub(super) fn programs(&mut self) -> [&mut Program; 2] {
        match self {
            Self::Godwit { source, target } => [&mut source.program, &mut target.program],
            Self::Qemu { source, target, .. } => [&mut source.program, &mut target.program],
        }
    }

    fn processor_seconds(&mut self) -> Result<[f64; 2], BenchError> {
        let [source, target] = self.programs();
        Ok([source.processor_seconds()?, target.processor_seconds()?])
    }

    /// Moves the guest from `from`.
    pub(super) fn migrate(
        &mut self,
        bench: &Bench,
        link: &Link,
        from: End,
        asked: &Asked,
    ) -> Result<Trip, BenchError> {
        let epoch = Instant::now();
        let mut said = Vec::new();
        let idle_before = self.processor_seconds()?;
        let before = Beats::listen(self.programs()[0], epoch, &mut said)?;
        let (idle, idle_seconds) = (self.processor_seconds()?, epoch.elapsed().as_secs_f64());
        let usual = |end: usize| (idle[end] - idle_before[end]) / idle_seconds;
        let calm = Instant::now()..Instant::now() + asked.calm;
        std::thread::sleep(asked.calm);
        touch_free_memory(asked.content_bytes)?;
        let count = || match link.speed.bytes_per_second() {
            Some(_) => link.wire_bytes(from),
            None => Ok(0),
        };
        let bytes_before = count()?;
        let busy_before = self.processor_seconds()?;
        let began = Instant::now();
        let (total, own) = match self {
            Self::Godwit { source, target } => source.migrate(bench, target, asked)?,
            Self::Qemu { source, tuning, .. } => source.migrate(*tuning, asked)?,
        };
        let busy = self.processor_seconds()?;
        let wire_bytes = count()? - bytes_before;
        let [source, target] = self.programs();
        // A guest that left says nothing more.
        said.extend(source.lines_until_quiet(QUIET));
        target.precede(source.unfinished());
        let mut arrived = Vec::new();
        let after = Beats::listen(target, epoch, &mut arrived)?;
        arrived.extend(target.lines_until_quiet(Duration::ZERO));
        Ok(Trip {
            blackout: before.blackout(&after),
            total,
            processor_seconds: [0, 1]
                .map(|end| busy[end] - busy_before[end] - usual(end) * total.as_secs_f64()),
            wire_bytes,
            own,
            said,
            arrived,
            calm,
            began,
        })
    }

    /// The same two processes, but the guest has moved: a new one waits where it was.
    pub(super) fn turned(self, bench: &Bench, link: &Link) -> Result<Self, BenchError> {
        match self {
            Self::Godwit { source, target } => {
                drop(source);
                Ok(Self::Godwit {
                    source: target,
                    target: GodwitProcess::receive(bench, link, End::Source, None)?,
                })
            }
            Self::Qemu { .. } => Err(BenchError::Peer(
                "return migration is not supported".to_owned(),
            )),
        }
    }
}

/// Uses `bytes` of memory and a little more, and frees them. The host of a virtual machine may take back what has been free
/// for some seconds. Its first use then takes several times as long as the rest of a move, whichever VMM happens to get it.
fn touch_free_memory(bytes: u64) -> Result<(), BenchError> {
    if bytes == 0 {
        return Ok(());
    }
    let file = memfd_create("touched", MemfdFlags::CLOEXEC);
    let touched = file.and_then(|file| fallocate(file, FallocateFlags::empty(), 0, bytes * 5 / 4));
    touched.map_err(|error| BenchError::System {
        doing: "touch free memory".to_owned(),
        source: error.into(),
    })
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
        content_bytes: guest.content.as_ref().map_or(0, |content| content.bytes),
        ..asked.clone()
    };
    Pair::start(bench, link, guest, mover, asked)?.migrate(bench, link, End::Source, asked)
}
