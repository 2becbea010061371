//! Runs canaries with failing migrations or with [outages](crate::outages) on an existing cluster.
//!
//! Only nodes with the label `chaos=allow` take part, and only canaries and named VMs are touched. Nothing needs to be
//! undone if the run is killed: every migration has a timeout, a frozen daemon continues by itself, and canaries power
//! themselves off. The exception is a host whose power is cut at that moment.

use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use godwit_client::Client;
use godwit_lab::freeze;
use godwit_proto::api::{Guest, GuestState, LabelMap, Migration, Node};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_system::signals::Signals;

use crate::checks::is_canary;
use crate::generate::{Seed, cluster_plan};
use crate::journal::{Check, Journal, Kind};
use crate::outages::{Evidence, Outage, OutageRun, Outages, guards};
use crate::probe::Probe;
use crate::report::Report;
use crate::scenario::{Action, NodeRef, Operation, Step};
use crate::workload::{
    CANARY_LABEL, Confinement, Failure, MEMORY_LOAD, Target, Workload, describe,
};
use crate::{console, host, lock, unix_time};

const ALLOW: (&str, &str) = ("chaos", "allow");
const CANARY_PREFIX: &str = "chaos-";
/// A lower bound for a round, so that the plan fills the duration.
const ROUND_SECONDS: u64 = 3;
/// How long canaries outlive the duration: enough for the last migration and the final checks.
const GRACE: Duration = Duration::from_secs(20 * 60);

/// An upper bound for an outage on ordinary servers, so that canaries outlive the run.
const OUTAGE_TIME: Duration = Duration::from_mins(20);

/// What to run on an existing cluster.
#[derive(Clone, Debug)]
pub struct Options {
    /// The `godwit` binary.
    pub program: PathBuf,
    /// The socket of a node's API.
    pub socket: PathBuf,
    /// Clients of several nodes, which replace `socket`.
    pub remote_apis: Vec<Client>,
    /// Replaces the failing migrations and `duration`.
    pub outages: Option<Outages>,
    /// The seed.
    pub seed: Seed,
    /// How long steps are run.
    pub duration: Duration,
    /// The number of canaries.
    pub canaries: usize,
    /// The user's VMs to migrate.
    pub vms: Vec<String>,
    /// The node of `socket`, if its daemon may be frozen.
    pub node: Option<String>,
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
    steps: Vec<Step>,
    /// They follow the steps.
    outages: Vec<Outage>,
    /// Expired canaries of earlier runs, which this one deletes.
    expired: Vec<String>,
    apis: Arc<Apis>,
    options: Options,
    canaries: Vec<String>,
    /// The named VMs and their nodes.
    homes: Vec<(String, String)>,
}

/// The nodes that the run can send requests to.
#[derive(Debug)]
pub(crate) struct Apis {
    /// Each with the name of its node.
    clients: Vec<(String, Client)>,
    /// The node that is down.
    avoided: Mutex<Option<String>>,
}

impl Apis {
    fn connect(options: &Options) -> Result<Self, CodedError> {
        // Unlike the local client, these keep their connections, because a TLS handshake for each poll would load the nodes.
        let remote = options.remote_apis.iter();
        let mut clients =
            Vec::from_iter(remote.map(|api| api.with_timeout(godwit_lab::API_TIMEOUT)));
        if clients.is_empty() {
            clients.push(godwit_lab::api(&options.socket));
        }
        let named = |client: Client| {
            Ok::<_, CodedError>((client.cluster_status().wait()?.node.name, client))
        };
        Ok(Self {
            clients: clients.into_iter().map(named).collect::<Result<_, _>>()?,
            avoided: Mutex::default(),
        })
    }

    pub(crate) fn choose(&self) -> Client {
        let avoided = lock(&self.avoided);
        let is_up = |(name, _): &&(String, Client)| Some(name) != avoided.as_ref();
        let (_, client) = self.clients.iter().find(is_up).unwrap_or(&self.clients[0]);
        client.clone()
    }
}

pub(crate) struct Cluster {
    apis: Arc<Apis>,
    /// `None` while cleaning up, which Ctrl-C must not cut short.
    signals: Option<Signals>,
}

impl Cluster {
    /// The same cluster, whose waits Ctrl-C does not end.
    pub(crate) fn without_signals(&self) -> Self {
        Self {
            apis: self.apis.clone(),
            signals: None,
        }
    }

    /// Sends no requests to `node`.
    pub(crate) fn avoid(&self, node: Option<&str>) {
        *lock(&self.apis.avoided) = node.map(Into::into);
    }
}

impl Target for Cluster {
    fn api(&self) -> Client {
        self.apis.choose()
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
        let apis = Arc::new(Apis::connect(&options)?);
        let api = apis.choose();
        let (key, value) = ALLOW;
        let allow = format!("`godwit node set NODE --label {key}={value}`");
        let nodes = api.list::<Node>().wait()?.items.into_iter();
        let nodes = nodes.filter(|node| !node.witness && allows_chaos(&node.labels));
        let nodes: Vec<_> = nodes.map(|node| node.name).collect();
        if nodes.len() < 2 {
            let error = CodedError::new(
                ErrorCode::WrongState,
                "chaos testing is disabled on this cluster",
            );
            return Err(error.with_fix(format!("enable it on at least two nodes with {allow}")));
        }
        let all = api.list::<Guest>().wait()?.items;
        let mut homes = Vec::new();
        for wanted in &options.vms {
            let found = all.iter().find(|vm| vm.name == *wanted);
            let missing =
                || CodedError::new(ErrorCode::NotFound, format!("VM {wanted:?} not found"));
            let vm = found.ok_or_else(missing)?;
            let host = host(vm).to_owned();
            if vm.state != GuestState::Running || !nodes.contains(&host) || is_canary(vm) {
                let fix = format!(
                    "specify a running VM that is not a canary, on a node enabled with {allow}"
                );
                return Err(CodedError::new(ErrorCode::WrongState, describe(vm)).with_fix(fix));
            }
            homes.push((wanted.clone(), host));
        }
        let freeze = options.node.as_deref();
        let freeze = freeze.map(|node| longest_freeze(&api, node, &nodes).map(|time| (node, time)));
        let freeze = freeze.transpose()?;
        let run = u32::from_ne_bytes(godwit_system::random::bytes()?);
        let canary = |number| format!("{CANARY_PREFIX}{run:08x}-{number}");
        let canaries: Vec<_> = (1..=options.canaries).map(canary).collect();
        let rounds = options.duration.as_secs().div_ceil(ROUND_SECONDS);
        let rounds = rounds.max(options.vms.len().max(1) as u64);
        let expired = all.iter().filter(|vm| is_expired_canary(vm, unix_time()));
        let expired: Vec<_> = expired.map(|vm| vm.name.clone()).collect();
        let (steps, outages) = match &options.outages {
            Some(outages) => {
                let api_nodes = Vec::from_iter(apis.clients.iter().map(|(name, _)| name.as_str()));
                guards::check_cluster(&api, &api_nodes, &nodes)?;
                guards::check_vms(&all, &nodes, &expired)?;
                let create = |vm| Step::generated(&format!("create {vm} disk=replicated"));
                let steps = canaries.iter().map(create).collect();
                (steps, outages.plan(options.seed, &canaries))
            }
            None => {
                let steps = cluster_plan(options.seed, &canaries, &options.vms, freeze, rounds);
                (steps, Vec::new())
            }
        };
        Ok(Self {
            nodes,
            steps,
            outages,
            apis,
            expired,
            options,
            canaries,
            homes,
        })
    }

    /// What the run would do, in order.
    #[must_use]
    pub fn describe(&self) -> Vec<String> {
        let deletions = self.expired.iter().map(|vm| format!("try delete {vm}"));
        let steps = self.steps.iter().map(ToString::to_string);
        let outages = self.outages.iter().map(ToString::to_string);
        deletions.chain(steps).chain(outages).collect()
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
            apis: self.apis.clone(),
            signals: Some(signals),
        };
        let mut workload = Workload::new(&journal);
        let lifetime = options.duration + OUTAGE_TIME * self.outages.len() as u32 + GRACE;
        workload.confinement = Some(Confinement {
            nodes: self.nodes.clone(),
            selector: [(ALLOW.0.into(), ALLOW.1.into())].into(),
            lifetime,
            expires: unix_time() + lifetime.as_secs(),
        });
        let named = options.vms.iter().map(|vm| (vm.clone(), true));
        workload.should_run.extend(named);
        for vm in &self.canaries {
            console::follow(self.apis.clone(), vm.clone(), &workload.canaries);
        }
        journal.note(&format!(
            "seed {}, nodes {}",
            options.seed,
            self.nodes.join(", ")
        ));
        let mut evidence = Evidence::default();
        let result = self.execute(&mut workload, &mut target, &mut evidence);
        target.signals = None;
        let cleaned = self.clean_up(&mut workload, &mut target);
        let total = workload.canaries.total();
        let mut checks = vec![
            (Check::DurableWrites, total.flushed_writes, "flushed writes"),
            (Check::Memory, total.memory_checks, "canary reports"),
            (
                Check::Recovery,
                workload.recoveries_ms.len() as u64,
                "recoveries",
            ),
        ];
        if options.outages.is_some() {
            checks.extend([
                (Check::Protection, evidence.failovers, "failovers"),
                (Check::Boots, evidence.bystanders, "VMs on other hosts"),
                (Check::Replicas, evidence.scrubs, "scrubs"),
            ]);
        }
        checks.extend(probe.map(|probe| (Check::Probe, probe.finish(), "runs")));
        let mut report = Report::new(&workload, &checks, result.and(cleaned).err());
        report.seed = Some(options.seed.to_string());
        report.power_cuts = evidence.power_cuts;
        Ok(report)
    }

    fn execute(
        &self,
        workload: &mut Workload,
        target: &mut Cluster,
        evidence: &mut Evidence,
    ) -> Result<(), CodedError> {
        let timeout = self.options.recovery_timeout;
        let earlier = target.api().list::<Migration>().wait()?.items;
        workload.earlier_migrations = earlier.into_iter().map(|one| one.id).collect();
        for vm in &self.expired {
            perform(
                workload,
                target,
                &Step::generated(&format!("try delete {vm}")),
            )?;
        }
        let (mut deadline, journal) = (None, workload.journal.clone());
        let mut rounds = 0;
        for step in self.steps.iter().take_while(|_| !journal.has_violations()) {
            match &step.action {
                Action::Check => {
                    let recovered = workload.check_recovery(target, timeout)?;
                    let millis = recovered.map(|time| time.as_secs_f64() * 1e3);
                    workload.recoveries_ms.extend(millis);
                }
                // Each round ends with a wait, and leaves no migration in progress. Every named VM gets a round.
                Action::Wait(time) => {
                    rounds += 1;
                    let is_over = deadline.is_some_and(|deadline| Instant::now() > deadline);
                    if is_over && rounds >= self.options.vms.len() {
                        break;
                    }
                    target.sleep(*time)?;
                }
                Action::Fault(fault) => {
                    let (start, time) = (journal.seconds(), fault.duration.unwrap_or_default());
                    let frozen = freeze::daemon(&self.options.program, &self.options.socket, time);
                    frozen.map_err(|error| CodedError::new(ErrorCode::Other, error.to_string()))?;
                    journal.record(Kind::Fault, start, &step.text, Ok(""));
                }
                _ => perform(workload, target, step)?,
            }
            deadline.get_or_insert_with(|| Instant::now() + self.options.duration);
        }
        if let Some(Outages { control, .. }) = &self.options.outages {
            let (control, nodes) = (control.as_ref(), &self.nodes);
            OutageRun {
                workload,
                target,
                control,
                nodes,
                timeout,
                evidence,
            }
            .run(&self.outages)?;
        }
        if journal.has_violations() {
            return Ok(());
        }
        workload.check_disks(target, timeout)?;
        let mut named = self.options.vms.iter();
        let untested = match named.find(|vm| !workload.migrated.contains(*vm)) {
            Some(vm) => format!("VM {vm} did not complete any migration, so it was not tested"),
            None if workload.migrated.is_empty() && self.outages.is_empty() => {
                "no migration completed, so nothing was tested".into()
            }
            None => return Ok(()),
        };
        Err(CodedError::new(ErrorCode::WrongState, untested).with_fix(
            "check why the migrations above failed; at least two nodes with chaos testing enabled \
             must be able to run the VM",
        ))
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

/// How long the daemon of `node` may be frozen: too short for its lease to expire, so that no other VM pauses or fails over.
fn longest_freeze(api: &Client, node: &str, allowed: &[String]) -> Result<Duration, CodedError> {
    let local = api.cluster_status().wait()?.node.name;
    let is_root = rustix::process::geteuid().is_root();
    if !is_root || node != local || !allowed.iter().any(|name| name == node) {
        let (key, value) = ALLOW;
        let text = format!("cannot inject faults into node {node:?} from node {local}");
        return Err(CodedError::new(ErrorCode::Usage, text).with_fix(format!(
            "run this command as root on that node, which must have the label {key}={value}"
        )));
    }
    let lease_ms = u64::from(api.settings().wait()?.lease.duration_ms);
    Ok(Duration::from_millis((lease_ms / 4).max(1)))
}

fn allows_chaos(labels: &LabelMap) -> bool {
    labels.get(ALLOW.0).is_some_and(|value| value == ALLOW.1)
}

/// Whether `vm` is a canary that a killed run has left, by everything that marks one: it is deleted with its volume.
fn is_expired_canary(vm: &Guest, now: u64) -> bool {
    let name = &vm.name;
    let parts = name
        .strip_prefix(CANARY_PREFIX)
        .and_then(|rest| rest.split_once('-'));
    let is_generated = |(run, number): (&str, &str)| {
        run.len() == 8 && u32::from_str_radix(run, 16).is_ok() && number.parse::<u16>().is_ok()
    };
    let expires = vm
        .labels
        .get(CANARY_LABEL)
        .and_then(|at| at.parse::<u64>().ok());
    let volume = vm.disks.first().map_or("", |disk| &disk.volume.name);
    parts.is_some_and(is_generated)
        && expires.is_some_and(|at| at < now)
        && allows_chaos(&vm.node_selector)
        && vm.boot.kernel.is_none()
        && vm
            .boot
            .cmdline
            .as_ref()
            .is_some_and(|line| line.starts_with(MEMORY_LOAD))
        && volume.starts_with(&format!("{name}-disk"))
}

pub(crate) fn perform(
    workload: &mut Workload,
    target: &mut Cluster,
    step: &Step,
) -> Result<(), CodedError> {
    let Action::Operation(operation) = &step.action else {
        return Ok(());
    };
    workload.step(target, step, Kind::Operation, |w, t| {
        w.perform(t, operation)
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn a_vm_is_deleted_as_an_expired_canary_only_if_everything_says_so() {
        let disks = |name: &str| {
            let volume = json!({ "id": "2", "name": name });
            json!([{ "id": "disk0", "volume": volume, "read_only": false }])
        };
        let is_expired =
            |vm: &Value, now| is_expired_canary(&serde_json::from_value(vm.clone()).unwrap(), now);
        let time = "2026-01-01T00:00:00.000Z";
        let canary = json!({
            "id": "1", "revision": 1, "generation": 1, "created": time, "observed": time,
            "intent": "stopped", "state": "stopped", "failed_on": [], "failover": "never",
            "vcpus": 1, "memory_bytes": 1, "huge_pages": "none", "cpu": "cluster",
            "networks": [], "rng": true,
            "name": "chaos-0123abcd-1",
            "labels": { CANARY_LABEL: "100" },
            "node_selector": { "chaos": "allow" },
            "boot": { "cmdline": format!("{MEMORY_LOAD},rate:50") },
            "disks": disks("chaos-0123abcd-1-disk1"),
        });
        assert!(is_expired(&canary, 101) && !is_expired(&canary, 99));
        for (field, value) in [
            ("name", json!("chaos-db")),
            ("labels", json!({})),
            ("node_selector", json!({})),
            (
                "boot",
                json!({ "kernel": "/boot/vmlinuz", "cmdline": MEMORY_LOAD }),
            ),
            ("disks", disks("data")),
        ] {
            let mut other = canary.clone();
            other[field] = value;
            assert!(!is_expired(&other, 101), "{field}");
        }
    }
}
