//! Watches all VM processes of a lab without asking the cluster: reads their serial logs, and asks each whether it is
//! running its VM. It is also the client of those that have a [ledger].

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use godwit_guest::guest_process::client::{Client, ClientError};
use godwit_proto::process::GuestState;

use crate::canary::{Canaries, Instance};
use crate::journal::Check;
use crate::{ledger, lock};

const POLL: Duration = Duration::from_millis(20);

/// A VM process, as its directory's path describes it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct VmProcess {
    vm: String,
    epoch: u64,
    node: String,
    dir: PathBuf,
}

/// A time span at both ends of which a process certainly ran its VM.
#[derive(Clone, Copy, Debug)]
struct Span {
    /// When the first "running" response arrived.
    from: Instant,
    /// When the last request with that response was sent.
    until: Instant,
}

impl Span {
    /// A VM may pause, but once another process has run it, the first must never run it again.
    fn overlaps(self, other: Self) -> bool {
        self.from < other.until && other.from < self.until
    }
}

#[derive(Debug)]
struct Shared {
    canaries: Arc<Canaries>,
    spans: Mutex<BTreeMap<String, BTreeMap<VmProcess, Span>>>,
    samples: AtomicU64,
    stop: AtomicBool,
}

/// The observing threads. They stop when this is dropped.
#[derive(Debug)]
pub struct Observer {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

impl Observer {
    /// Watches the VMs of the nodes with these data directories.
    #[must_use]
    pub fn start(nodes: Vec<PathBuf>, canaries: Arc<Canaries>) -> Self {
        let shared = Arc::new(Shared {
            canaries,
            spans: Mutex::default(),
            samples: AtomicU64::new(0),
            stop: AtomicBool::new(false),
        });
        let watching = shared.clone();
        let thread = Some(thread::spawn(move || watch(&nodes, &watching)));
        Self { shared, thread }
    }

    /// Stops, and returns how often a process was asked for its state.
    #[must_use]
    pub fn finish(self) -> u64 {
        self.shared.samples.load(Ordering::Relaxed)
    }
}

impl Drop for Observer {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

fn watch(nodes: &[PathBuf], shared: &Arc<Shared>) {
    let mut offsets: BTreeMap<VmProcess, (Instance, u64)> = BTreeMap::new();
    // A thread each, because a frozen process blocks its client.
    let mut samplers: BTreeMap<VmProcess, JoinHandle<()>> = BTreeMap::new();
    while !shared.stop.load(Ordering::Relaxed) {
        let mut processes: Vec<_> = nodes.iter().flat_map(|node| processes(node)).collect();
        processes.sort();
        offsets.retain(|process, _| processes.contains(process));
        samplers.retain(|_, sampler| !sampler.is_finished());
        for process in processes {
            if !offsets.contains_key(&process) {
                shared.saw(&process, false);
            }
            let position = offsets.entry(process.clone()).or_default();
            read_log(&process, position, &shared.canaries);
            samplers.entry(process).or_insert_with_key(|process| {
                let (process, shared) = (process.clone(), shared.clone());
                thread::spawn(move || sample(&process, &shared))
            });
        }
        thread::sleep(POLL);
    }
}

fn processes(node: &Path) -> Vec<VmProcess> {
    let entries = fs::read_dir(node.join("guests")).into_iter().flatten();
    let parsed = entries.flatten().filter_map(|entry| {
        let name = entry.file_name();
        let (vm, epoch) = name.to_str()?.split_once('.')?;
        Some(VmProcess {
            vm: vm.into(),
            epoch: epoch.parse().ok()?,
            node: node.file_name()?.to_str()?.into(),
            dir: entry.path(),
        })
    });
    parsed.collect()
}

/// The file is not kept open, which would keep a disk mounted during a power cut.
fn read_log(process: &VmProcess, at: &mut (Instance, u64), canaries: &Canaries) -> Option<()> {
    let mut file = File::open(process.dir.join("serial.log")).ok()?;
    let metadata = file.metadata().ok()?;
    let instance = (process.epoch, metadata.created().ok());
    if at.0 != instance || metadata.len() < at.1 {
        *at = (instance, 0);
    }
    let mut bytes = Vec::new();
    file.seek(SeekFrom::Start(at.1)).ok()?;
    file.read_to_end(&mut bytes).ok()?;
    let end = bytes.iter().rposition(|byte| *byte == b'\n')?;
    at.1 += end as u64 + 1;
    for line in String::from_utf8_lossy(&bytes[..end]).lines() {
        canaries.read(&process.vm, instance, &process.node, line);
    }
    Some(())
}

fn sample(process: &VmProcess, shared: &Arc<Shared>) {
    let Ok(mut client) = Client::connect(&process.dir.join("guest.sock")) else {
        // The process is starting, or is gone and has left its directory.
        return thread::sleep(POLL * 3);
    };
    let mut talker: Option<JoinHandle<_>> = None;
    while !shared.stop.load(Ordering::Relaxed) {
        let asked = Instant::now();
        let stats = client.stats();
        if let Ok(stats) = &stats {
            shared.saw(process, stats.state == GuestState::Paused);
        }
        match stats {
            Ok(stats) if stats.state == GuestState::Running => {
                shared.ran(process, asked);
                if shared.canaries.has_ledger(&process.vm)
                    && talker.as_ref().is_none_or(JoinHandle::is_finished)
                {
                    let (process, shared) = (process.clone(), shared.clone());
                    talker = Some(thread::spawn(move || shared.talk(&process)));
                }
                let place = (process.node.as_str(), process.epoch);
                shared
                    .canaries
                    .saw_devices(&process.vm, place, asked, &stats.devices);
            }
            // A refusal means that the process has no VM yet.
            Ok(_) | Err(ClientError::Refused(_)) => {}
            Err(_) => return,
        }
        shared.samples.fetch_add(1, Ordering::Relaxed);
        thread::sleep(POLL);
    }
}

impl Shared {
    fn saw(&self, process: &VmProcess, is_paused: bool) {
        self.canaries.with_activity(&process.vm, |activity| {
            activity.saw_process(Instant::now(), process.epoch, &process.node, is_paused);
        });
    }

    fn talk(&self, process: &VmProcess) -> Option<()> {
        let VmProcess {
            vm,
            epoch,
            node,
            dir,
        } = process;
        ledger::talk(
            &dir.join("guest.sock"),
            |line| self.canaries.read(vm, (*epoch, None), node, line),
            || self.stop.load(Ordering::Relaxed),
        )
    }

    fn ran(&self, process: &VmProcess, asked: Instant) {
        let first = Span {
            from: Instant::now(),
            until: asked,
        };
        let mut spans = lock(&self.spans);
        let spans = spans.entry(process.vm.clone()).or_default();
        if !spans.contains_key(process) {
            self.canaries.started(&process.vm, &process.node);
        }
        let own = spans.entry(process.clone()).or_insert(first);
        own.until = asked;
        let own = *own;
        // A takeover does not wait for the old primary to stop, so the replies decide.
        if self.canaries.has_ledger(&process.vm) {
            return;
        }
        let mut others = spans.iter().filter(|(other, _)| *other != process);
        if let Some((other, _)) = others.find(|(_, span)| span.overlaps(own)) {
            let what = format!(
                "ran on node {} (epoch {}) and on node {} (epoch {})",
                other.node, other.epoch, process.node, process.epoch
            );
            self.canaries
                .violation(&process.vm, Check::SingleInstance, &what);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_handover_is_no_overlap_and_a_return_of_the_old_process_is() {
        let start = Instant::now();
        let span = |from, until| Span {
            from: start + Duration::from_secs(from),
            until: start + Duration::from_secs(until),
        };
        assert!(!span(1, 5).overlaps(span(6, 9)));
        assert!(span(1, 7).overlaps(span(6, 9)));
        // The new process was sampled once, between two samples of the old one.
        assert!(span(1, 8).overlaps(span(7, 6)));
    }
}
