//! Subject `jail`: what it costs a guest that its process is locked in. Runs with and without alternate.

use std::fs;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use godwit_guest::guest_process::assignment::Assignment;
use godwit_guest::guest_process::client::{Client, ClientError};
use godwit_guest::guest_process::spawn::{GuestProcess, GuestProgram};
use godwit_guest::migrate::Described;
use godwit_proto::guest::{
    BootSpec, DiskSpec, GuestSpec, HugePages, Kernel, MemorySpec, SerialSpec,
};
use godwit_proto::id::GuestId;
use godwit_proto::process::{AwaitRequest, MigrateRequest, Overrides};
use godwit_vmm::processor::ProcessorChoice;

use super::program::number;
use super::{Aim, Bench, BenchError, Document, Row, Samples, rounds};

const LIMIT: Duration = Duration::from_secs(120);
/// How long a guest may take to say something.
const PATIENCE: Duration = Duration::from_secs(60);
const WITHOUT: &str = "without the jail";
const DISK_BYTES: u64 = 64 << 20;

type Part = (&'static str, fn(&Bench) -> Result<Vec<Row>, BenchError>);
const PARTS: [Part; 3] = [("start", start), ("disk", disk), ("migration", moves)];

pub(super) fn parts() -> Vec<&'static str> {
    PARTS.map(|(name, _)| name).to_vec()
}

pub(super) fn measure(bench: &Bench, document: &mut Document) {
    for (name, part) in PARTS {
        document.add(bench, name, part);
    }
}

/// A guest process as a node's daemon starts it.
struct Guest {
    spec: GuestSpec,
    /// Ends with this.
    _process: GuestProcess,
    client: Client,
}

impl Guest {
    /// One in the directory `name`, with what `change` makes of its guest.
    fn new(
        bench: &Bench,
        name: &str,
        in_jail: bool,
        change: impl FnOnce(&mut GuestSpec),
    ) -> Result<Self, BenchError> {
        let dir = bench.file(name);
        let system = |source| BenchError::System {
            doing: format!("create {}", dir.display()),
            source,
        };
        if dir.exists() {
            fs::remove_dir_all(&dir).map_err(system)?;
        }
        fs::create_dir(&dir).map_err(system)?;
        let mut spec = spec(&dir);
        change(&mut spec);
        let program = GuestProgram {
            allows_tcp: false,
            path: bench.godwit.clone(),
            processor: ProcessorChoice::Auto,
            jail: in_jail,
        };
        let described = Described {
            spec: spec.clone(),
            moves: Vec::new(),
        };
        let guest = GuestId::from_bytes([7; 16]);
        let assignment = Assignment::new(guest, described, None, in_jail);
        let process = program.spawn(&dir, &assignment, &[]);
        let process = process.map_err(|error| refused(&error))?.kill_on_drop(true);
        let client = process.client().map_err(|error| refused(&error))?;
        Ok(Self {
            spec,
            _process: process,
            client,
        })
    }

    fn boot(&mut self) -> Result<(), BenchError> {
        let booted = self.client.create(&self.spec);
        let started = booted.and_then(|()| self.client.start());
        started.map_err(|error| refused(&error))
    }

    /// The first line that begins with `word` on its serial port.
    fn line(&self, word: &str) -> Result<String, BenchError> {
        let SerialSpec::File(path) = &self.spec.serial else {
            unreachable!("it is made with a file");
        };
        let deadline = Instant::now() + PATIENCE;
        while Instant::now() < deadline {
            let text = fs::read_to_string(path).unwrap_or_default();
            let whole = text
                .split_inclusive('\n')
                .filter(|line| line.ends_with('\n'));
            if let Some(line) = whole.map(str::trim_end).find(|line| line.starts_with(word)) {
                return Ok(line.to_owned());
            }
            thread::sleep(Duration::from_micros(200));
        }
        Err(BenchError::NotSeen {
            program: "godwit".into(),
            expected: word.into(),
            said: String::new(),
        })
    }
}

fn spec(dir: &Path) -> GuestSpec {
    GuestSpec {
        name: "jail".into(),
        vcpus: 1,
        memory: MemorySpec {
            size_bytes: 64 << 20,
            huge_pages: HugePages::None,
        },
        cpu_profile: "host".into(),
        boot: BootSpec {
            kernel: Kernel::BuiltIn,
            initrd: None,
            cmdline: Some("heartbeat=5".into()),
        },
        serial: SerialSpec::File(dir.join("serial.log").to_string_lossy().into_owned()),
        disks: Vec::new(),
        nets: Vec::new(),
        rng: true,
        console: None,
        slots: Default::default(),
        uuid: None,
        fallback_firmware: None,
        guest_agent: false,
        hardware: Default::default(),
    }
}

fn refused(error: &dyn std::error::Error) -> BenchError {
    BenchError::System {
        doing: "run a VM process".into(),
        source: std::io::Error::other(super::chain(error)),
    }
}

/// Takes what `run` gives with the jail and without, in turn.
fn compare(
    repeats: usize,
    mut run: impl FnMut(bool) -> Result<f64, BenchError>,
) -> Result<[Samples; 2], BenchError> {
    let (mut inside, mut outside) = (Samples::new(), Samples::new());
    rounds(repeats, LIMIT, || {
        inside.push(run(true)?);
        outside.push(run(false)?);
        Ok(())
    })?;
    Ok([inside, outside])
}

fn start(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let [inside, outside] = compare(bench.repeats(15, 60), |in_jail| {
        let began = Instant::now();
        let mut guest = Guest::new(bench, "start", in_jail, |_| {})?;
        guest.boot()?;
        guest.line("heartbeat")?;
        Ok(began.elapsed().as_secs_f64() * 1e3)
    })?;
    let mut more = Samples::new();
    let both = inside.median().zip(outside.median());
    more.extend(both.map(|(inside, outside)| inside - outside));
    let what = "process start to first heartbeat";
    Ok(vec![
        Row::new(what, "ms", &inside, Aim::Nothing).beside(WITHOUT, &outside),
        Row::new("jail startup overhead", "ms", &more, Aim::AtMost(5.0)),
    ])
}

fn disk(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let path = bench.file("disk");
    let made = fs::File::create(&path).and_then(|file| file.set_len(DISK_BYTES));
    made.map_err(|source| BenchError::System {
        doing: "create a disk".into(),
        source,
    })?;
    let [inside, outside] = compare(bench.repeats(5, 15), |in_jail| {
        let mut guest = Guest::new(bench, "with-disk", in_jail, |spec| {
            let options = "op:randread,block:4096,depth:8,for:500";
            spec.boot.cmdline = Some(format!("heartbeat=1000 blk-bench=0,{options}"));
            spec.disks.push(DiskSpec {
                id: "disk".into(),
                path: path.to_string_lossy().into_owned(),
                read_only: false,
                discard: true,
                direct: false,
                queues: None,
            });
        })?;
        guest.boot()?;
        number(&guest.line("blk-bench")?, "iops")
    })?;
    let what = "random read, 4 KiB, depth 8";
    let row = Row::new(what, "IOPS", &inside, Aim::AtLeastOfPeer(0.95));
    Ok(vec![row.beside(WITHOUT, &outside)])
}

fn moves(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let [inside, outside] = compare(bench.repeats(5, 15), |in_jail| {
        let mut source = Guest::new(bench, "source", in_jail, |spec| {
            spec.boot.cmdline = Some("heartbeat=5 dirty=entropy:100,rate:1".into());
        })?;
        source.boot()?;
        source.line("dirty")?;
        let mut target = Guest::new(bench, "target", in_jail, |spec| {
            spec.boot.cmdline.clone_from(&source.spec.boot.cmdline);
        })?;
        let moved = (|| -> Result<_, ClientError> {
            let (to, token) = target.client.await_guest(AwaitRequest {
                listen: "127.0.0.1:0".into(),
                patience_ms: 60_000,
                overrides: Overrides::default(),
                overcommit: true,
            })?;
            let began = Instant::now();
            let moved = source.client.migrate(MigrateRequest {
                to,
                token,
                local: None,
                terms: godwit_proto::migrate::Terms::default(),
                asked_by: String::new(),
                why: String::new(),
                replicated_disks: Vec::new(),
            })?;
            Ok((began.elapsed(), moved))
        })();
        match moved.map_err(|error| refused(&error))? {
            (time, moved) if moved.moved => Ok(time.as_secs_f64() * 1e3),
            (_, moved) => Err(BenchError::Report {
                line: moved.receipt,
                key: "moved".into(),
            }),
        }
    })?;
    let what = "migration of 64 MiB of incompressible memory";
    let row = Row::new(what, "ms", &inside, Aim::AtMostOfPeer(1.05));
    Ok(vec![row.beside(WITHOUT, &outside)])
}
