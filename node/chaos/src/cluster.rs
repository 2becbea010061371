//! Runs canaries and failing migrations on an existing cluster.
//!
//! Only nodes with the label `chaos=allow` take part, and only canaries and named VMs are touched. Nothing needs to be
//! undone if the run is killed: every migration has a timeout, and canaries power themselves off.

use std::path::PathBuf;
use std::sync::Arc;

use std::time::{Duration, Instant, SystemTime};

use godwit_lab::api::Api;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_system::signals::Signals;
use serde_json::{Value, json};

use crate::checks::is_canary;
use crate::generate::{Seed, cluster_plan};
use crate::journal::{Check, Journal, Kind};
use crate::probe::Probe;
use crate::report::Report;
use crate::scenario::{Action, NodeRef, Operation, Step};
use crate::workload::{CANARY_LABEL, Confinement, Failure, Target, Workload, describe};
use crate::{console, text};

const ALLOW: (&str, &str) = ("chaos", "allow");
const CANARY_PREFIX: &str = "chaos-";
/// A lower bound for a round, so that the plan fills the duration.
const ROUND_SECONDS: u64 = 3;
/// How long canaries outlive the duration: enough for the last migration and the final checks.
const GRACE: Duration = Duration::from_secs(20 * 60);

/// What to run on an existing cluster.
#[derive(Clone, Debug)]
pub struct Options {
    /// The socket of a node's API.
    pub socket: PathBuf,
    /// The seed.
    pub seed: Seed,
    /// How long steps are run.
    pub duration: Duration,
    /// The number of canaries.
    pub canaries: usize,
    /// The user's VMs to migrate.
    pub vms: Vec<String>,
    /// A shell command that must keep succeeding.
    pub probe: Option<String>,
    /// How long VMs may take to run after a migration.
    pub recovery_timeout: Duration,
}

/// A run that is planned and has changed nothing yet.
#[derive(Debug)]
pub struct Planned {
    /// The nodes that allow chaos testing.
    pub nodes: Vec<String>,
    /// The steps. The run stops early when the duration is over.
    pub steps: Vec<Step>,
    /// Expired canaries of earlier runs, which this one deletes.
    pub expired: Vec<String>,
    options: Options,
    canaries: Vec<String>,
    /// The named VMs and their nodes.
    homes: Vec<(String, String)>,
}

struct Cluster {
    api: Api,
    /// `None` while cleaning up, which Ctrl-C must not cut short.
    signals: Option<Signals>,
}

impl Target for Cluster {
    fn api(&self) -> Api {
        self.api.clone()
    }

    fn sleep(&mut self, time: Duration) -> Result<(), CodedError> {
        godwit_lab::sleep(self.signals, time)
    }
}

impl Planned {
    /// Plans a run. Only reads from the cluster.
    ///
    /// # Errors
    /// The cluster cannot be reached or does not allow chaos testing, or a named VM cannot take part.
    pub fn new(options: Options) -> Result<Self, CodedError> {
        let api = Api::new(&options.socket);
        let (key, value) = ALLOW;
        let allow = format!("`godwit node set NODE --label {key}={value}`");
        let mut nodes = api.list("/v1/nodes")?;
        nodes.retain(|node| node["labels"][key] == value);
        let name = |object: &Value| text(&object["name"]).to_owned();
        let nodes: Vec<_> = nodes.iter().map(name).collect();
        if nodes.len() < 2 {
            let error = CodedError::new(
                ErrorCode::WrongState,
                "chaos testing is off on this cluster",
            );
            return Err(error.with_fix(format!("allow it on at least two nodes with {allow}")));
        }
        let all = api.list("/v1/guests")?;
        let mut homes = Vec::new();
        for wanted in &options.vms {
            let found = all.iter().find(|vm| vm["name"] == **wanted);
            let missing =
                || CodedError::new(ErrorCode::NotFound, format!("there is no VM {wanted:?}"));
            let vm = found.ok_or_else(missing)?;
            let host = name(&vm["node"]);
            if vm["state"] != "running" || !nodes.contains(&host) || is_canary(vm) {
                let fix = format!("name a running VM that is not a canary, on a node with {allow}");
                return Err(CodedError::new(ErrorCode::WrongState, describe(vm)).with_fix(fix));
            }
            homes.push((wanted.clone(), host));
        }
        let is_expired = |vm: &&Value| {
            let expires = text(&vm["labels"][CANARY_LABEL]).parse::<u64>();
            name(vm).starts_with(CANARY_PREFIX) && expires.is_ok_and(|at| at < unix_time())
        };
        let run = u32::from_ne_bytes(godwit_system::random::bytes()?);
        let canary = |number| format!("{CANARY_PREFIX}{run:08x}-{number}");
        let canaries: Vec<_> = (1..=options.canaries).map(canary).collect();
        let rounds = options.duration.as_secs().div_ceil(ROUND_SECONDS);
        Ok(Self {
            nodes,
            steps: cluster_plan(options.seed, &canaries, &options.vms, rounds),
            expired: all.iter().filter(is_expired).map(name).collect(),
            options,
            canaries,
            homes,
        })
    }

    /// Runs the plan, then deletes the canaries and returns the named VMs to their nodes.
    ///
    /// # Errors
    /// The probe fails from the start. Later errors are in the report.
    pub fn run(&self) -> Result<Report, CodedError> {
        let signals = Signals::install();
        let signals = signals.map_err(|error| CodedError::from_error(ErrorCode::Other, &error))?;
        let (options, journal) = (&self.options, Arc::new(Journal::new(true)));
        let probe = options.probe.as_deref();
        let probe = probe
            .map(|command| Probe::start(command, journal.clone()))
            .transpose()?;
        let mut target = Cluster {
            api: Api::new(&options.socket),
            signals: Some(signals),
        };
        let mut workload = Workload::new(&journal);
        let lifetime = options.duration + GRACE;
        workload.confinement = Some(Confinement {
            nodes: self.nodes.clone(),
            selector: json!({ ALLOW.0: ALLOW.1 }),
            lifetime,
            expires: unix_time() + lifetime.as_secs(),
        });
        let named = options.vms.iter().map(|vm| (vm.clone(), true));
        workload.should_run.extend(named);
        for vm in &self.canaries {
            console::follow(target.api(), vm.clone(), &workload.canaries);
        }
        journal.note(&format!(
            "seed {}, nodes {}",
            options.seed,
            self.nodes.join(", ")
        ));
        let result = self.execute(&mut workload, &mut target);
        target.signals = None;
        let cleaned = self.clean_up(&mut workload, &mut target);
        let total = workload.canaries.total();
        let mut checks = vec![
            (Check::DurableWrites, total.flushed_writes, "flushed writes"),
            (Check::Memory, total.memory_checks, "reports of canaries"),
            (
                Check::Recovery,
                workload.recoveries_ms.len() as u64,
                "recoveries",
            ),
        ];
        checks.extend(probe.map(|probe| (Check::Probe, probe.finish(), "runs")));
        let mut report = Report::new(&workload, &checks, result.and(cleaned).err());
        report.seed = Some(options.seed.to_string());
        Ok(report)
    }

    fn execute(&self, workload: &mut Workload, target: &mut Cluster) -> Result<(), CodedError> {
        let timeout = self.options.recovery_timeout;
        for vm in &self.expired {
            perform(
                workload,
                target,
                &Step::generated(&format!("try delete {vm}")),
            )?;
        }
        let (mut deadline, journal) = (None, workload.journal.clone());
        for step in self.steps.iter().take_while(|_| !journal.has_violations()) {
            match &step.action {
                Action::Check => {
                    let recovered = workload.check_recovery(target, timeout)?;
                    let millis = recovered.map(|time| time.as_secs_f64() * 1e3);
                    workload.recoveries_ms.extend(millis);
                    // Only between rounds, so that no migration is left in progress.
                    if deadline.is_some_and(|deadline| Instant::now() > deadline) {
                        break;
                    }
                }
                Action::Wait(time) => target.sleep(*time)?,
                _ => perform(workload, target, step)?,
            }
            deadline.get_or_insert_with(|| Instant::now() + self.options.duration);
        }
        match journal.has_violations() {
            true => Ok(()),
            false => workload.check_disks(target, timeout),
        }
    }

    fn clean_up(&self, workload: &mut Workload, target: &mut Cluster) -> Result<(), CodedError> {
        for (vm, home) in &self.homes {
            let mut step = Step::generated(&format!("try migrate {vm} mode=pre-copy timeout=5m"));
            if let Action::Operation(Operation::Migrate(migrate)) = &mut step.action {
                migrate.to = Some(NodeRef::Named(home.clone()));
                step.text += &format!(" to={home}");
            }
            perform(workload, target, &step)?;
        }
        match workload.delete_all(target, self.options.recovery_timeout) {
            Ok(()) => Ok(()),
            Err(Failure::Fatal(error)) => Err(error),
            Err(Failure::Step(why)) => {
                let text = format!("cannot delete the canaries: {why}");
                let fix = format!("delete the VMs and volumes named {CANARY_PREFIX}*");
                Err(CodedError::new(ErrorCode::Other, text).with_fix(fix))
            }
        }
    }
}

fn perform(workload: &mut Workload, target: &mut Cluster, step: &Step) -> Result<(), CodedError> {
    let Action::Operation(operation) = &step.action else {
        return Ok(());
    };
    workload.step(target, step, Kind::Operation, |w, t| {
        w.perform(t, operation)
    })
}

fn unix_time() -> u64 {
    SystemTime::UNIX_EPOCH
        .elapsed()
        .unwrap_or_default()
        .as_secs()
}
