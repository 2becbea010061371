//! `godwit chaos`: runs workloads and faults against a cluster, and checks the outcome.

pub(super) mod lab_helpers;
pub(super) mod outages;

use std::fs::{self, File};
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand, value_parser};
use godwit_chaos::generate::Seed;
use godwit_chaos::local::{self, Plan};
use godwit_chaos::report::Report;
use godwit_chaos::scenario::{FaultKind, FileSystem, NODE_NAMES, Scenario, parse_duration};
use godwit_chaos::{cluster, shrink};
use godwit_proto::codes::{CodedError, ErrorCode};
use serde_json::json;

use self::outages::OutageArgs;
use crate::cli::common::error::usage;
use crate::cli::common::format::{Format, FormatArgs};
use crate::cli::common::processor::ProcessorArg;
use crate::cli::common::session::{default_socket, print};

const MAX_SCENARIO_BYTES: u64 = 16 << 20;

/// Test a cluster with random operations and faults, and verify that nothing is lost
#[derive(Debug, Subcommand)]
pub(super) enum Chaos {
    Run(Box<Run>),
    Replay(Replay),
}

/// Run random operations and faults on a temporary local cluster, or run canary VMs on your own cluster
///
/// If a check is violated, exits with code 1, keeps the logs, and writes a scenario file for `godwit chaos replay`.
#[derive(Args, Debug)]
pub(super) struct Run {
    /// How long to run, such as 30s, 5m or 2h, not counting the final checks
    #[arg(long, value_name = "TIME", default_value = "1m", value_parser = parse_duration)]
    duration: Duration,
    /// Seed for generating the steps [default: random]
    #[arg(long, value_name = "SEED")]
    seed: Option<Seed>,
    /// Comma-separated faults to inject: kill-daemon, freeze-daemon, kill-vm, freeze-vm, kill-node, freeze-node, reboot,
    /// kill-replica, partition, delay, loss, reboot-switch; as root, also power-cut, full-disk, slow-disk, fail-disk,
    /// fail-replica, hang-disk, hang-pool, slow-pool, fail-pool, pull-cable [default: all]
    #[arg(
        long,
        value_name = "LIST",
        value_delimiter = ',',
        conflicts_with = "cluster"
    )]
    faults: Vec<FaultKind>,
    /// Run every kind of operation, overlapping, on HA VMs with several replicated disks. Unless you specify --faults, the
    /// faults are power cuts or, without root, killed nodes
    #[arg(long, conflicts_with = "cluster")]
    all_operations: bool,
    /// Run until N backups have succeeded, with prunes, retention, restores, repairs and faults on the backup target
    #[arg(long, value_name = "N", conflicts_with_all = ["cluster", "all_operations", "duration"])]
    #[arg(value_parser = value_parser!(u64).range(1..))]
    backups: Option<u64>,
    /// Aim N faults at a VM with a standby, while a client talks to it. Unless you specify --faults, they are kills,
    /// freezes, partitions and power cuts
    #[arg(long, value_name = "N", conflicts_with_all = ["cluster", "all_operations", "backups", "duration", "canaries"])]
    #[arg(value_parser = value_parser!(u64).range(1..))]
    standby: Option<u64>,
    /// Reboot the switch between the nodes N times, for 1 to 120 seconds each, and half of the time during an HA pause
    #[arg(long, value_name = "N")]
    #[arg(conflicts_with_all = ["cluster", "all_operations", "backups", "standby", "duration", "canaries", "faults"])]
    #[arg(value_parser = value_parser!(u64).range(1..))]
    switch_outages: Option<u64>,
    /// Number of nodes
    #[arg(
        long,
        value_name = "N",
        default_value_t = 3,
        conflicts_with = "cluster"
    )]
    #[arg(value_parser = value_parser!(u8).range(2..=NODE_NAMES.len() as i64))]
    nodes: u8,
    /// Number of canary VMs
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = value_parser!(u16).range(1..))]
    canaries: u16,
    /// Number of canaries that write to their disks as fast as they can
    #[arg(
        long,
        value_name = "N",
        default_value_t = 0,
        conflicts_with = "cluster"
    )]
    unthrottled: u16,
    /// File system of the nodes: ext4, xfs (snapshots and clones share blocks), mixed or pool-file; all but ext4 require root
    #[arg(long, value_name = "TYPE", default_value_t, conflicts_with = "cluster")]
    file_system: FileSystem,
    #[command(flatten)]
    common: Common,
    /// Test this host's cluster, using the nodes labeled chaos=allow. Without --node or --outages, the only faults are
    /// canceled and timed-out migrations
    #[arg(long, help_heading = "Your own cluster", conflicts_with_all = ["dir", "processor", "shrink", "node_binary", "hook"])]
    cluster: bool,
    /// Print the plan without changing anything
    #[arg(long, help_heading = "Your own cluster", requires = "cluster")]
    dry_run: bool,
    /// Also migrate this VM; repeatable
    #[arg(
        long,
        value_name = "NAME",
        help_heading = "Your own cluster",
        requires = "cluster"
    )]
    vm: Vec<String>,
    /// Also freeze this node's daemon during migrations, for up to a quarter of the lease duration. This interrupts NAT
    /// networking for all VMs on the node. Run the command on that node, as root
    #[arg(
        long,
        value_name = "NAME",
        help_heading = "Your own cluster",
        requires = "cluster"
    )]
    node: Option<String>,
    /// Shell command that must succeed throughout the run
    #[arg(
        long,
        value_name = "COMMAND",
        help_heading = "Your own cluster",
        requires = "cluster"
    )]
    probe: Option<String>,
    /// Daemon socket [default: the same as for other commands]
    #[arg(
        long,
        value_name = "PATH",
        help_heading = "Your own cluster",
        requires = "cluster"
    )]
    socket: Option<PathBuf>,
    #[command(flatten)]
    outages: OutageArgs,
}

/// Run a scenario file on a temporary local cluster
#[derive(Args, Debug)]
pub(super) struct Replay {
    /// Scenario file
    #[arg(value_name = "FILE")]
    file: PathBuf,
    #[command(flatten)]
    common: Common,
}

#[derive(Args, Debug)]
struct Common {
    /// Write a report: FILE.html (timeline), FILE.json or FILE.xml (JUnit); repeatable
    #[arg(long, value_name = "FILE")]
    report: Vec<PathBuf>,
    /// Time within which all VMs must be running again after the faults are cleared
    #[arg(long, value_name = "TIME", default_value = "90s", value_parser = parse_duration)]
    recovery_timeout: Duration,
    /// How long to search for a shorter scenario after a violation; 0 skips the search
    #[arg(long, value_name = "TIME", default_value = "2m", value_parser = parse_duration)]
    shrink: Duration,
    /// Parent directory for the run's files [default: the temporary directory]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// The `godwit` binary that the nodes run, such as another release [default: this one]
    #[arg(long, value_name = "FILE")]
    node_binary: Option<PathBuf>,
    /// Shell command that must succeed before the first step, after each check and at each `hook` step. It gets the first
    /// node's socket in `GODWIT_SOCKET`, and the occasion in `GODWIT_CHAOS_POINT`
    #[arg(long, value_name = "COMMAND")]
    hook: Option<String>,
    #[command(flatten)]
    processor: ProcessorArg,
    #[command(flatten)]
    format: FormatArgs,
}

impl Chaos {
    pub(super) fn execute(&self) -> ExitCode {
        let common = match self {
            Self::Run(run) => &run.common,
            Self::Replay(replay) => &replay.common,
        };
        let result = common.check_reports().and_then(|()| match self {
            Self::Run(run) => run.execute(),
            Self::Replay(replay) => common.run_locally(&Plan::Scenario(read(&replay.file)?)),
        });
        result.unwrap_or_else(|error| common.format.output().fail(&error))
    }
}

impl Run {
    fn execute(&self) -> Result<ExitCode, CodedError> {
        let seed = match self.seed {
            Some(seed) => seed,
            None => Seed::new(u32::from_ne_bytes(godwit_system::random::bytes()?).into()),
        };
        if self.cluster {
            return self.on_cluster(seed);
        }
        self.common.run_locally(&Plan::Random {
            seed,
            duration: self.duration,
            nodes: self.nodes.into(),
            vms: self.canaries.into(),
            all_operations: self.all_operations,
            backups: self.backups,
            standby: self.standby,
            switch_outages: self.switch_outages,
            unthrottled: self.unthrottled.into(),
            file_system: self.file_system,
            faults: match self.faults.is_empty() {
                true if self.all_operations => vec![FaultKind::PowerCut],
                true if self.standby.is_some() => FaultKind::OUTAGES.into(),
                true if self.switch_outages.is_some() => vec![FaultKind::RebootSwitch],
                true => {
                    let all = FaultKind::NAMES.into_iter().map(|(_, kind)| kind);
                    all.filter(|kind| self.backups.is_none() || !kind.is_partial())
                        .collect()
                }
                false => self.faults.clone(),
            },
        })
    }

    fn on_cluster(&self, seed: Seed) -> Result<ExitCode, CodedError> {
        let remote_apis = self.outages.clients()?;
        let is_implicit = self.socket.is_none() && remote_apis.is_empty();
        // Other commands would use that node, so the local one may belong to a cluster that is not meant.
        if is_implicit && std::env::var_os("GODWIT_API").is_some_and(|api| !api.is_empty()) {
            return Err(usage(
                "--cluster does not support GODWIT_API",
                "run it on a node, and unset GODWIT_API or use --socket",
            ));
        }
        if is_implicit
            && std::env::var_os("GODWIT_SOCKET").is_none()
            && godwit_connect::context_file::ContextFile::load()?
                .selected()
                .is_some()
        {
            return Err(usage(
                "--cluster does not support contexts",
                "run it on a node, and use --socket",
            ));
        }
        let planned = cluster::Planned::new(cluster::Options {
            socket: self.socket.clone().unwrap_or_else(default_socket),
            remote_apis,
            outages: self.outages.outages(),
            seed,
            duration: self.duration,
            canaries: self.canaries.into(),
            vms: self.vm.clone(),
            node: self.node.clone(),
            program: own_binary()?,
            probe: self.probe.clone(),
            recovery_timeout: self.common.recovery_timeout,
        })?;
        if !self.dry_run {
            return self.common.publish(&planned.run()?);
        }
        let steps = planned.describe();
        let (format, nodes) = (self.common.format.format(), &planned.nodes);
        print(&match format.is_for_people() {
            true => format!(
                "# seed {seed}, on nodes {}\n{}",
                nodes.join(", "),
                steps.join("\n")
            ),
            false => format
                .document(&json!({ "seed": seed.to_string(), "nodes": nodes, "steps": steps })),
        })?;
        Ok(ExitCode::SUCCESS)
    }
}

impl Common {
    /// Finds a bad `--report` before the run instead of after it.
    fn check_reports(&self) -> Result<(), CodedError> {
        self.report.iter().try_for_each(|path| {
            renderer(path)?;
            let parent = path
                .parent()
                .filter(|parent| !parent.as_os_str().is_empty());
            let probe = tempfile::tempfile_in(parent.unwrap_or(Path::new(".")));
            probe
                .map(drop)
                .map_err(|error| file_error("cannot write", path, &error))
        })
    }

    fn run_locally(&self, plan: &Plan) -> Result<ExitCode, CodedError> {
        let processor = self.processor.for_lab(self.format.output())?;
        let options = local::Options {
            program: own_binary()?,
            node_program: match &self.node_binary {
                Some(path) => fs::canonicalize(path)
                    .map_err(|error| file_error("cannot read", path, &error))?,
                None => own_binary()?,
            },
            processor: processor.name().into(),
            dir: self.dir.clone().unwrap_or_else(std::env::temp_dir),
            recovery_timeout: self.recovery_timeout,
            attended: true,
            hook: self.hook.clone(),
        };
        let (mut report, executed) = local::run(&options, plan)?;
        if let (Some(logs), false) = (report.logs.clone(), report.violations.is_empty()) {
            let save = |name: &str, scenario: &Scenario| {
                let path = Path::new(&logs).join(name);
                let saved = fs::write(&path, scenario.to_string());
                saved.map_err(|error| file_error("cannot write", &path, &error))?;
                Ok::<_, CodedError>(path.display().to_string())
            };
            save("full.chaos", &executed)?;
            let shrunk = self.shrunk(options, &report, executed);
            report.scenario = Some(save("shrunk.chaos", &shrunk)?);
        }
        self.publish(&report)
    }

    fn shrunk(&self, mut options: local::Options, report: &Report, scenario: Scenario) -> Scenario {
        options.attended = false;
        let deadline = Instant::now() + self.shrink;
        let check = report.violations.first().map(|violation| violation.check);
        let mut interrupted = report.error.is_some();
        shrink::shrink(scenario, |candidate| {
            (!interrupted && Instant::now() < deadline).then_some(())?;
            let steps = candidate.steps.len();
            self.format
                .output()
                .say(&format!("shrinking: trying {steps} steps (Ctrl-C to stop)"));
            let (tried, _) = local::run(&options, &Plan::Scenario(candidate.clone())).ok()?;
            interrupted = tried
                .error
                .is_some_and(|error| error.code() == ErrorCode::Cancelled);
            let mut found = tried.violations.iter();
            Some(found.any(|found| Some(found.check) == check))
        })
    }

    fn publish(&self, report: &Report) -> Result<ExitCode, CodedError> {
        let written = self.report.iter().try_for_each(|path| {
            let text = renderer(path)?(report);
            let file = File::create(path).and_then(|mut file| file.write_all(text.as_bytes()));
            file.map_err(|error| file_error("cannot write", path, &error))
        });
        let format = self.format.format();
        let summary = match format.is_for_people() {
            true => format!("\n{report}"),
            false => format.document(report),
        };
        // A closed pipe must not change the exit code.
        let _ = writeln!(std::io::stdout(), "{summary}");
        written?;
        match &report.error {
            Some(error) if report.violations.is_empty() => Err(error.clone()),
            _ if report.ok => Ok(ExitCode::SUCCESS),
            _ => Ok(ExitCode::FAILURE),
        }
    }
}

fn own_binary() -> Result<PathBuf, CodedError> {
    std::env::current_exe().map_err(|error| CodedError::from_error(ErrorCode::Other, &error))
}

fn renderer(path: &Path) -> Result<fn(&Report) -> String, CodedError> {
    match path.extension().and_then(|extension| extension.to_str()) {
        Some("html") => Ok(Report::html),
        Some("xml") => Ok(Report::junit),
        Some("json") => Ok(|report| Format::Json.document(report) + "\n"),
        _ => Err(usage(
            format!("--report {}: unknown format", path.display()),
            "use a file name ending in .html, .json or .xml",
        )),
    }
}

fn read(path: &Path) -> Result<Scenario, CodedError> {
    let mut text = String::new();
    let read = File::open(path)
        .and_then(|file| file.take(MAX_SCENARIO_BYTES + 1).read_to_string(&mut text));
    if read.map_err(|error| file_error("cannot read", path, &error))? as u64 > MAX_SCENARIO_BYTES {
        let why = "the scenario exceeds the 16 MiB limit";
        return Err(file_error("cannot read", path, &why));
    }
    let parsed = text.parse();
    parsed.map_err(|error| file_error("invalid scenario", path, &error))
}

fn file_error(what: &str, path: &Path, error: &dyn std::fmt::Display) -> CodedError {
    let text = format!("{what} {}: {error}", path.display());
    CodedError::new(ErrorCode::Usage, text)
}
