//! Godwit's side: volumes and VMs on a cluster, operated through the CLI.

use std::fs;
use std::path::PathBuf;
use std::thread::sleep;
use std::time::{Duration, Instant};

use godwit_lab::{Options, Place};
use godwit_proto::api::{ReplicationState, Volume};
use serde_json::Value;

use super::super::nodes::{Cluster, LONG, SHORT};
use super::super::{Bench, BenchError, failed};
use super::{IDLE, MEMORY_MIB, Shape, fill};

/// Each poll starts a process, which competes with a resync.
const POLL: Duration = Duration::from_millis(100);
/// In a replica's metadata file (`docs/spec/replication.md`).
const MARKS_OFFSET: usize = 4096;
pub(super) const TMPFS: &str = "/dev/shm";
pub(super) const MIGRATION_TIMEOUT_S: u64 = 180;

/// Where the nodes keep their files.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Storage {
    Host,
    Memory,
    /// A loop device for each node.
    Xfs,
}

/// Nodes `a` and `b`, without a limit on resyncs.
pub(super) struct Nodes(pub(super) Cluster);

impl Nodes {
    pub(super) fn new(bench: &Bench) -> Result<Self, BenchError> {
        Self::with(bench, |_| {})
    }

    pub(super) fn on(bench: &Bench, storage: Storage) -> Result<Self, BenchError> {
        Self::with(bench, |options| match storage {
            Storage::Host => {}
            Storage::Memory => options.place = Place::Below(TMPFS.into()),
            Storage::Xfs => options.xfs_nodes = options.nodes.clone(),
        })
    }

    pub(super) fn with(
        bench: &Bench,
        adjust: impl FnOnce(&mut Options),
    ) -> Result<Self, BenchError> {
        let mut options = Cluster::options(bench, bench.godwit.clone());
        adjust(&mut options);
        let nodes = Self(Cluster::with(options)?);
        fs::write(nodes.kernel(), godwit_vmm::payload::ELF).map_err(failed("write the guest"))?;
        nodes.until("all nodes have the default pool", || {
            let pools = nodes.run("pool list").ok()?;
            (pools["items"][0]["nodes"].as_array()?.len() == nodes.0.nodes.len()).then_some(())
        })?;
        nodes.run("cluster settings --resync-rate 0")?;
        Ok(nodes)
    }

    pub(super) fn run(&self, line: &str) -> Result<Value, BenchError> {
        self.0.godwit(&line.split(' ').collect::<Vec<_>>(), LONG)
    }

    /// The guest that QEMU runs too. The measured binary may have another version built in.
    fn kernel(&self) -> PathBuf {
        self.0.directory.join("guest.elf")
    }

    /// The traffic of `b` so far, in both directions.
    pub(super) fn wire_mb(&self) -> Result<f64, BenchError> {
        Ok(self.0.wire_bytes(1)? / 1e6)
    }

    /// Limits each direction to 1 Gb/s, including Ethernet headers.
    pub(super) fn limit_link(&self) -> Result<(), BenchError> {
        for host in &self.0.nodes {
            host.shape("wan", "rate 1gbit burst 256kb latency 10ms")?;
        }
        Ok(())
    }

    /// Creates a volume with its primary on `a`. Returns the primary's file.
    pub(super) fn create_volume(
        &self,
        name: &str,
        shape: Shape,
        replicas: usize,
    ) -> Result<PathBuf, BenchError> {
        let file = self.create_empty(name, shape.size_mib)?;
        fill(&file, shape.data_mib)?;
        self.replicate(name, replicas)?;
        if replicas > 1 {
            // A new replica is fully marked, which would spare a workload the cost of marking.
            self.until("the marks are cleared", || {
                let metadata = fs::read(file.with_extension("replica")).ok()?;
                metadata
                    .get(MARKS_OFFSET..)?
                    .iter()
                    .all(|byte| *byte == 0)
                    .then_some(())
            })?;
        }
        Ok(file)
    }

    /// Creates a volume on `a`, and returns its file.
    pub(super) fn create_empty(&self, name: &str, mib: u64) -> Result<PathBuf, BenchError> {
        let created = self.run(&format!("volume create {name} --node a --size {mib}M"))?;
        // The first boot creates the file.
        let vm = self.start("filler", Some(name), IDLE)?;
        vm.last_line("godwit-payload")?;
        vm.delete()?;
        let pool = self.0.directory.join("a/guest-volumes");
        Ok(pool.join(text(&created, "/id")?))
    }

    pub(super) fn replicate(&self, name: &str, replicas: usize) -> Result<(), BenchError> {
        if replicas > 1 {
            self.run(&format!("volume set {name} --replicas {replicas}"))?;
        }
        self.until_in_sync(name, replicas).map(drop)
    }

    /// Waits until a volume has exactly `replicas`, all in sync. Returns their description.
    pub(super) fn until_in_sync(&self, volume: &str, replicas: usize) -> Result<Value, BenchError> {
        self.until("the replicas are in sync", || {
            let found = self.replication(volume).ok()?;
            (found["state"] == "in-sync" && found["replicas"].as_array()?.len() == replicas)
                .then_some(found)
        })
    }

    /// Waits until all volumes, including those of snapshots, are in sync and meet a condition.
    pub(super) fn until_volumes(
        &self,
        what: &str,
        condition: impl Fn(&Volume) -> bool,
    ) -> Result<(), BenchError> {
        let is_ready = |volume: &Volume| {
            let state = volume.replication.as_ref().map(|found| found.state);
            state == Some(ReplicationState::InSync) && condition(volume)
        };
        self.until(what, || {
            let volumes = self.0.lab.api(0).list::<Volume>().wait().ok()?.items;
            volumes.iter().all(is_ready).then_some(())
        })
    }

    pub(super) fn replication(&self, volume: &str) -> Result<Value, BenchError> {
        Ok(self.run(&format!("volume show {volume}"))?["replication"].take())
    }

    /// Starts a VM on the node of its volume's primary, or on `a`.
    pub(super) fn start(
        &self,
        name: &str,
        volume: Option<&str>,
        cmdline: &str,
    ) -> Result<Vm<'_>, BenchError> {
        let (node, disk) = match volume {
            Some(volume) => {
                let shown = self.run(&format!("volume show {volume}"))?;
                (text(&shown, "/node/name")?, format!(" --disk {volume}"))
            }
            None => ("a".into(), String::new()),
        };
        let line = format!("vm create {name} --memory {MEMORY_MIB}M --node {node}{disk} --cmdline");
        let kernel = self.kernel().display().to_string();
        let words: Vec<_> = line
            .split(' ')
            .chain([cmdline, "--kernel", &kernel])
            .collect();
        let id = text(&self.0.godwit(&words, LONG)?, "/id")?;
        Ok(Vm {
            nodes: self,
            id,
            node,
        })
    }

    /// Runs a `blk-bench` workload, and returns its VM and its report.
    pub(super) fn benchmark(
        &self,
        volume: &str,
        replicas: usize,
        cmdline: &str,
    ) -> Result<(Vm<'_>, String), BenchError> {
        let before = self.until_in_sync(volume, replicas)?;
        self.settle();
        let vm = self.start("bench", Some(volume), cmdline)?;
        let line = vm.last_line("blk-bench")?;
        // Dropping a replica would make Godwit look faster.
        let after = self.replication(volume)?;
        if membership(&after) != membership(&before) {
            return Err(BenchError::missing(after, "continuously in-sync replica"));
        }
        Ok((vm, line))
    }

    /// Waits for writeback, and for the resync that follows a forced stop, so that neither slows the next turn.
    pub(super) fn settle(&self) {
        let cpu_ticks = || -> u64 {
            let processes = (0..2).flat_map(|node| self.0.lab.processes(node));
            let stats = processes
                .filter_map(|one| fs::read_to_string(format!("/proc/{}/stat", one.pid)).ok());
            // utime and stime (proc(5)).
            let ticks = |stat: String| {
                stat.split(' ')
                    .skip(13)
                    .take(2)
                    .flat_map(str::parse::<u64>)
                    .sum::<u64>()
            };
            stats.map(ticks).sum()
        };
        let deadline = Instant::now() + SHORT;
        loop {
            let before = cpu_ticks();
            sleep(POLL * 3);
            if cpu_ticks().abs_diff(before) <= 3 || Instant::now() > deadline {
                break;
            }
        }
        for dir in self.0.lab.data_dirs() {
            let _ = fs::File::open(dir).map(rustix::fs::syncfs);
        }
    }

    pub(super) fn until<T>(
        &self,
        what: &str,
        mut poll: impl FnMut() -> Option<T>,
    ) -> Result<T, BenchError> {
        self.0.until(what, |_| {
            let found = poll();
            if found.is_none() {
                sleep(POLL);
            }
            found
        })
    }
}

/// A running VM.
pub(super) struct Vm<'a> {
    nodes: &'a Nodes,
    id: String,
    node: String,
}

impl Vm<'_> {
    /// The latest complete line of its serial port that begins with `keyword`. Waits for the first.
    pub(super) fn last_line(&self, keyword: &str) -> Result<String, BenchError> {
        let what = format!("the guest prints `{keyword}`");
        self.nodes.until(&what, || self.printed(keyword))
    }

    /// As [`Self::last_line`], without waiting.
    pub(super) fn printed(&self, keyword: &str) -> Option<String> {
        let processes = self.nodes.0.directory.join(&self.node).join("guests");
        let id = self.id.replace('-', "");
        let entries = fs::read_dir(processes).ok()?.flatten();
        let own = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(&id));
        let logs = own.map(|process| process.path().join("serial.log"));
        let newest = logs.max_by_key(|log| log.metadata().and_then(|log| log.modified()).ok())?;
        let log = fs::read_to_string(newest).ok()?;
        let mut lines = log.rsplit_once('\n')?.0.lines();
        Some(
            lines
                .rfind(|line| line.starts_with(keyword))?
                .trim_end()
                .into(),
        )
    }

    /// Migrates it to the other node. Returns the time of the whole command.
    pub(super) fn migrate(&mut self) -> Result<Duration, BenchError> {
        self.node = if self.node == "a" { "b" } else { "a" }.into();
        let started = Instant::now();
        self.nodes.run(&format!(
            "vm migrate {} --target {} --timeout {MIGRATION_TIMEOUT_S}",
            self.id, self.node
        ))?;
        Ok(started.elapsed())
    }

    /// The downtime of its latest migration.
    pub(super) fn downtime_ms(&self) -> Result<f64, BenchError> {
        self.nodes.until("the migration has a downtime", || {
            let list = self.nodes.run("migration list").ok()?;
            let own = list["items"]
                .as_array()?
                .iter()
                .filter(|one| one["guest"]["id"] == self.id);
            own.max_by_key(|one| one["created"].as_str())?["blackout_ms"].as_f64()
        })
    }

    /// Deletes it, and keeps its volume.
    pub(super) fn delete(self) -> Result<(), BenchError> {
        self.nodes.run(&format!("vm stop --force {}", self.id))?;
        self.nodes.run(&format!("vm delete {}", self.id)).map(drop)
    }
}

/// Changes whenever a replica leaves or joins the in-sync set.
pub(super) fn membership(replication: &Value) -> Vec<(&Value, &Value)> {
    let replicas = replication["replicas"].as_array().into_iter().flatten();
    replicas.map(|one| (&one["state"], &one["since"])).collect()
}

fn text(document: &Value, pointer: &str) -> Result<String, BenchError> {
    let found = document.pointer(pointer).and_then(Value::as_str);
    found
        .map(Into::into)
        .ok_or_else(|| BenchError::missing(document, pointer))
}
