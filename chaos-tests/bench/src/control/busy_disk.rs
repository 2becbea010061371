//! Something else writes to the disk that all voters share. Commits take longer; nobody has to be elected for that.

use std::fs::File;
use std::io::{Seek, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use super::etcd::Members;
use super::grpc::Put;
use super::load::{Load, Ours, Seen};
use super::voters::Voters;
use super::{commits, system};
use crate::{Aim, Bench, BenchError, Row, Samples, rounds};

/// What is written over and over, bytes: more than what the kernel lets wait in memory.
const FILE_BYTES: u64 = 3 << 30;
/// Until the kernel makes who writes wait for the disk.
const WARM_UP: Duration = Duration::from_secs(10);

/// Writes as fast as the disk takes it, until dropped.
struct Writer {
    path: PathBuf,
    is_over: Arc<AtomicBool>,
    thread: Option<JoinHandle<std::io::Result<()>>>,
}

impl Writer {
    fn start(folder: &Path) -> Result<Self, BenchError> {
        let path = folder.join("busy");
        let mut file = File::create(&path).map_err(system("create a file"))?;
        let is_over = Arc::new(AtomicBool::new(false));
        let thread = {
            let is_over = Arc::clone(&is_over);
            std::thread::spawn(move || {
                let piece = vec![0x5a; 1 << 20];
                while !is_over.load(Ordering::Relaxed) {
                    file.write_all(&piece)?;
                    if file.stream_position()? >= FILE_BYTES {
                        file.rewind()?;
                    }
                }
                Ok(())
            })
        };
        Ok(Self {
            path,
            is_over,
            thread: Some(thread),
        })
    }

    /// Ends it; says whether the disk was kept busy all the time.
    fn stop(&mut self) -> Result<(), BenchError> {
        self.is_over.store(true, Ordering::Relaxed);
        let written = self.thread.take().map(JoinHandle::join);
        let written = written.unwrap_or(Ok(Ok(()))).expect("it panics nowhere");
        written.map_err(system("keep the disk busy"))
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        let _ = self.stop();
        let _ = std::fs::remove_file(&self.path);
    }
}

/// What one kind of server did.
#[derive(Default)]
struct Measured {
    elections: Samples,
    /// Milliseconds of a commit: the 99th percentile of each round.
    p99: Samples,
    done: u64,
    failed: u64,
}

impl Measured {
    fn take(&mut self, seen: &Seen, terms: u64) {
        self.elections.push(terms as f64);
        let p99 = seen.latencies.quantile(0.99);
        self.p99.extend(p99.map(|micros| micros / 1e3));
        self.done += seen.done;
        self.failed += seen.failed;
    }
}

pub(super) fn measure(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let folder = bench.file("busy-disk");
    let voters = Voters::start(&folder)?;
    commits::prepare(&voters)?;
    let etcd = Members::start(&folder);
    if let Err(why) = &etcd {
        eprintln!("bench: NO ETCD: its columns will be empty: {why}");
    }
    let load = Load {
        clients: 1,
        lasting: Duration::from_secs(10),
    };
    let (mut ours, mut theirs) = (Measured::default(), Measured::default());
    let mut writer = Writer::start(&folder)?;
    std::thread::sleep(WARM_UP);
    rounds(bench.repeats(2, 6), Duration::from_secs(600), || {
        let before = voters.term()?;
        let entry = commits::encode(commits::cordon());
        let address = voters.address(voters.leader()?);
        let (seen, _) = load.put(&address, |_| Ours::new(entry.clone()))?;
        ours.take(&seen, voters.term()? - before);
        if let Ok(members) = &etcd {
            let before = members.term()?;
            let put =
                |number: usize| Put::new(&format!("key-{number}"), &[b'v'; commits::VALUE_BYTES]);
            let (seen, _) = load.put(&members.leader()?, put)?;
            theirs.take(&seen, members.term()? - before);
        }
        Ok(())
    })?;
    writer.stop()?;
    let version = etcd.map_or("etcd".to_owned(), |members| members.version.clone());
    let failed = |of: &Measured| format!("{} of {}", of.failed, of.failed + of.done);
    let note = format!(
        "one writer for 10 s; failed requests: Godwit {}, etcd {}",
        failed(&ours),
        failed(&theirs)
    );
    Ok(vec![
        Row::new(
            "leader elections with a busy voter disk",
            "",
            &ours.elections,
            Aim::AtMost(0.0),
        )
        .beside(&version, &theirs.elections)
        .note(note),
        Row::new(
            "durable commit with a busy voter disk, p99",
            "ms",
            &ours.p99,
            Aim::Nothing,
        )
        .beside(&version, &theirs.p99),
    ])
}
