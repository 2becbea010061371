//! A cluster of nodes in network namespaces, which reach each other over a bridge of the host outside.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use godwit_chaos_tests::nested::external;
use godwit_lab::{Lab, Options, Place};
use serde_json::Value;

use super::hosts::Host;
use super::{Bench, BenchError, failed, godwit};
use crate::poll;

pub(super) const SHORT: Duration = Duration::from_secs(30);
/// An import, a boot, or a move, also on a software processor.
pub(super) const LONG: Duration = Duration::from_secs(600);
const PAUSE: Duration = Duration::from_millis(50);
/// The nodes and what is outside of them. Everything ends when this is dropped.
pub(super) struct Cluster {
    pub(super) program: PathBuf,
    pub(super) directory: PathBuf,
    pub(super) lab: Lab,
    /// `a`, `b` and so on.
    pub(super) nodes: Vec<Host>,
    /// Where the nodes' way out leads.
    _outside: Host,
}

impl Cluster {
    /// Two nodes with this `--processor`.
    pub(super) fn on(bench: &Bench, processor: &str) -> Result<Self, BenchError> {
        Self::with(Options {
            daemon_options: vec!["--processor".into(), processor.into()],
            ..Self::options(bench, godwit::program()?)
        })
    }

    /// Nodes `a` and `b` in the benchmark's directory, with default leases.
    pub(super) fn options(bench: &Bench, program: PathBuf) -> Options {
        Options {
            place: Place::At(bench.folder.path().into()),
            fast_leases: false,
            ..Options::new(program, "bench", &["a", "b"])
        }
    }

    pub(super) fn with(mut options: Options) -> Result<Self, BenchError> {
        let outside = Host::new()?;
        outside.ip(&[
            "link add lan type bridge",
            "address add 203.0.113.2/24 dev lan",
            "link set lan up",
        ])?;
        let (program, names) = (options.program.clone(), std::mem::take(&mut options.nodes));
        let nodes = names
            .iter()
            .map(|_| Host::new())
            .collect::<Result<Vec<_>, _>>()?;
        let mut lab = Lab::new(options)?;
        for ((name, host), number) in names.iter().zip(&nodes).zip(10..) {
            let (port, address) = (format!("to-{name}"), Ipv4Addr::new(203, 0, 113, number));
            host.wire("wan", &outside, &port)?;
            outside.ip(&[&format!("link set {port} master lan up")])?;
            host.ip(&[
                &format!("address add {address}/24 dev wan"),
                "link set wan up",
                "route add default via 203.0.113.2",
            ])?;
            lab.add_node(name, host.for_node(&program, (address, 7400).into()))?;
        }
        lab.form()?;
        Ok(Self {
            program,
            directory: lab.dir().into(),
            lab,
            nodes,
            _outside: outside,
        })
    }

    /// What the first node answers to a command.
    pub(super) fn godwit(&self, arguments: &[&str], limit: Duration) -> Result<Value, BenchError> {
        let mut command = Command::new(&self.program);
        command.args(arguments).args(["-o", "json", "--socket"]);
        let said = external::run(command.arg(self.lab.socket(0)), limit)?;
        serde_json::from_str(&said).map_err(|error| failed("read a response")(error.into()))
    }

    /// The traffic of a node so far, in both directions.
    pub(super) fn wire_bytes(&self, node: usize) -> Result<f64, BenchError> {
        let mut command = self.nodes[node].command("ip");
        let line = external::run(command.args(["-s", "-j", "link", "show", "wan"]), SHORT)?;
        let links: Value = serde_json::from_str(&line).unwrap_or_default();
        let counts = ["rx", "tx"].map(|direction| links[0]["stats64"][direction]["bytes"].as_f64());
        let total = counts.into_iter().sum::<Option<f64>>();
        total.ok_or_else(|| BenchError::missing(line, "bytes"))
    }

    /// The names of all guests.
    pub(super) fn guests(&self) -> Result<Vec<String>, BenchError> {
        let listed = self.godwit(&["vm", "list"], SHORT)?;
        let guests = listed["items"].as_array().cloned().unwrap_or_default();
        let names = guests.iter().filter_map(|guest| guest["name"].as_str());
        Ok(names.map(str::to_owned).collect())
    }

    /// Looks until there is something to see.
    pub(super) fn until<T>(
        &self,
        expected: &str,
        mut look: impl FnMut(&Self) -> Option<T>,
    ) -> Result<T, BenchError> {
        poll(LONG, PAUSE, || look(self)).ok_or_else(|| BenchError::not_seen("godwit", expected, ""))
    }
}

/// Whether KVM runs the kernels of distributions here. Without these features it emulates parts of a guest that they need.
pub(super) fn has_kvm_for_linux() -> bool {
    let info = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let mut words = info.split_whitespace();
    Path::new("/dev/kvm").exists() && words.any(|word| matches!(word, "vmx" | "svm"))
}

/// Runs a `godwit` command, and returns its JSON output.
pub(super) fn response(command: &mut Command) -> Result<Value, BenchError> {
    let output = external::run(command.args(["-o", "json"]), LONG)?;
    serde_json::from_str(&output).map_err(|error| failed("read a response")(error.into()))
}
