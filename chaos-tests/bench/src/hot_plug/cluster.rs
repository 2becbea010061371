//! A cluster in one network namespace, operated through the CLI. It begins with node `a`, and can get node `b`.

use std::fs;
use std::net::Ipv4Addr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread::sleep;
use std::time::Duration;

use godwit_chaos_tests::nested::external;
use godwit_lab::processes::Role;
use godwit_lab::{Lab, Options, Place};
use serde_json::Value;

use super::super::hosts::{Host, failed};
use super::super::nodes::LONG;
use super::super::overhead::GUEST_FILE;
use super::super::{Bench, BenchError};

/// Most polls start a process, which competes with the guest.
const POLL: Duration = Duration::from_millis(100);
/// The unit of `st_blocks` (stat(2)).
const BLOCK_BYTES: u64 = 512;

/// Its processes and files are removed with it.
pub(super) struct Cluster {
    pub(super) lab: Lab,
    pub(super) host: Host,
    program: PathBuf,
}

impl Cluster {
    /// One node that runs `program` with this `--processor`.
    pub(super) fn new(bench: &Bench, program: &Path, processor: &str) -> Result<Self, BenchError> {
        let lab = Lab::new(Options {
            daemon_options: vec!["--processor".into(), processor.into()],
            place: Place::Below(bench.folder.path().into()),
            fast_leases: false,
            ..Options::new(program, "bench", &[])
        })?;
        let mut cluster = Self {
            lab,
            host: Host::new()?,
            program: program.into(),
        };
        cluster.add_node("a", 7400)?;
        cluster.lab.form()?;
        cluster.await_pools()?;
        Ok(cluster)
    }

    pub(super) fn add_second_node(&mut self) -> Result<(), BenchError> {
        let index = self.add_node("b", 7410)?;
        self.lab.join(index)?;
        self.await_pools()
    }

    fn add_node(&mut self, name: &str, port: u16) -> Result<usize, BenchError> {
        let command = self.host.command(&self.program);
        let words = std::iter::once(command.get_program()).chain(command.get_args());
        let host = godwit_lab::Host {
            listen: (Ipv4Addr::LOCALHOST, port).into(),
            command: words.map(Into::into).collect(),
        };
        Ok(self.lab.add_node(name, host)?)
    }

    fn await_pools(&self) -> Result<(), BenchError> {
        let count = self.lab.names().len();
        let is_everywhere = |pool: &Value| pool["nodes"].as_array().map(Vec::len) == Some(count);
        self.until("all nodes have all pools", || {
            let listed = self.run("pool list").ok()?;
            let pools = listed["items"].as_array()?;
            (!pools.is_empty() && pools.iter().all(is_everywhere)).then_some(())
        })
    }

    /// A command to node `a`, whose arguments in `line` have no spaces.
    pub(super) fn command(&self, line: &str) -> Command {
        let mut command = self.lab.operator_command(0);
        command.args(line.split(' '));
        command
    }

    pub(super) fn run(&self, line: &str) -> Result<Value, BenchError> {
        response(&mut self.command(line))
    }

    pub(super) fn until<T>(
        &self,
        what: &str,
        mut poll: impl FnMut() -> Option<T>,
    ) -> Result<T, BenchError> {
        Ok(self.lab.until(what, |_| {
            let found = poll();
            if found.is_none() {
                sleep(POLL);
            }
            Ok(found)
        })?)
    }

    /// Migrates a VM to the other node, and returns the migration report.
    pub(super) fn migrate(&self, vm: &str) -> Result<Value, BenchError> {
        let mut response = self.run(&format!("vm migrate {vm} --mode pre-copy"))?;
        self.until("the VM runs on its target", || {
            let shown = self.run(&format!("vm show {vm}")).ok()?;
            (shown["state"] == "running" && shown["moving"].is_null()).then_some(())
        })?;
        Ok(response["receipt"].take())
    }

    /// The process ID of the cluster's only VM. Waits until the processes of earlier ones have exited.
    pub(super) fn vm_process(&self) -> Result<u32, BenchError> {
        self.until("exactly one process has guest memory", || {
            let all = (0..self.lab.names().len()).flat_map(|node| self.lab.processes(node));
            let vms = all.filter(|process| process.role == Role::Vm);
            let pids = vms.filter_map(|process| u32::try_from(process.pid).ok());
            let owners: Vec<u32> = pids.filter(|&pid| guest_memory_mib(pid).is_ok()).collect();
            (owners.len() == 1).then(|| owners[0])
        })
    }
}

/// Runs a `godwit` command, and returns its JSON output.
pub(super) fn response(command: &mut Command) -> Result<Value, BenchError> {
    let output = external::run(command.args(["-o", "json"]), LONG)?;
    serde_json::from_str(&output).map_err(|error| failed("read a response")(error.into()))
}

/// The error for a `document` that lacks something.
pub(super) fn missing(document: &Value, key: &str) -> BenchError {
    BenchError::Report {
        line: document.to_string(),
        key: key.into(),
    }
}

/// The host memory that holds a VM's guest memory, in MiB. The resident size would omit pages that are unmapped but not freed.
pub(super) fn guest_memory_mib(pid: u32) -> Result<f64, BenchError> {
    let dir = format!("/proc/{pid}/fd");
    let is_guest_memory = |link: &PathBuf| {
        fs::read_link(link).is_ok_and(|file| file.to_string_lossy().contains(GUEST_FILE))
    };
    let entries = fs::read_dir(&dir).map_err(failed("list the files of the VM process"))?;
    let links = entries.flatten().map(|entry| entry.path());
    let files = links.filter(is_guest_memory).flat_map(fs::metadata);
    let blocks = files.map(|file| file.blocks()).max();
    let blocks = blocks.ok_or_else(|| BenchError::Report {
        line: dir,
        key: GUEST_FILE.into(),
    })?;
    Ok((blocks * BLOCK_BYTES) as f64 / f64::from(1_u32 << 20))
}
