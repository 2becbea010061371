//! Performs the operations of a scenario through the API.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use godwit_lab::SHARED_POOL;
use godwit_lab::api::{Api, ApiError};
use godwit_proto::codes::{CodedError, ErrorCode};
use serde_json::{Value, json};

use crate::canary::Canaries;
use crate::journal::{Journal, Kind};
use crate::scenario::{DiskKind, Migrate, NodeRef, Operation, Stage, Step};
use crate::{echo, text};

/// The label of canaries.
pub(crate) const CANARY_LABEL: &str = "chaos-canary";
pub(crate) const CANARY_MEMORY_BYTES: u64 = 32 << 20;
const CANARY_DISK_BYTES: u64 = 4 << 20;
/// Light enough for the emulator on a small machine.
pub(crate) const MEMORY_LOAD: &str = "tick=20000 every=250 check=2M,verify:500";
const PAGE_BYTES: u64 = 4096;
const DISK_LOAD: &str = "blk=rate:40,size:256K,flush:2";
/// How long a step with `try` waits for its result, and how long any other step is retried.
const TRY_TIMEOUT: Duration = Duration::from_secs(12);
const STEP_TIMEOUT: Duration = Duration::from_secs(90);
/// The default of 300 s would exceed every bound on recovery.
const RECOVERY_WINDOW_MS: u64 = 10_000;
/// Polls start fast, to follow up on a short step at once, and slow down to spare the daemons.
const FIRST_POLL: Duration = Duration::from_millis(10);
const SLOWEST_POLL: Duration = Duration::from_millis(150);

/// The cluster under test.
pub(crate) trait Target {
    /// The API of a node that is likely to respond.
    fn api(&self) -> Api;

    /// Sleeps, and lets faults expire meanwhile.
    fn sleep(&mut self, time: Duration) -> Result<(), CodedError>;
}

/// Why a step did not succeed.
#[derive(Debug)]
pub(crate) enum Failure {
    /// The cluster did not do it, which faults can cause.
    Step(String),
    /// The run cannot continue.
    Fatal(CodedError),
}

impl From<ApiError> for Failure {
    fn from(error: ApiError) -> Self {
        Self::Step(error.to_string())
    }
}

impl From<CodedError> for Failure {
    fn from(error: CodedError) -> Self {
        Self::Fatal(error)
    }
}

/// Repeats `attempt` until it succeeds or `timeout` has passed.
pub(crate) fn retry<T: Target, V>(
    target: &mut T,
    timeout: Duration,
    mut attempt: impl FnMut(&mut T) -> Result<V, Failure>,
) -> Result<V, Failure> {
    let started = Instant::now();
    loop {
        match attempt(target) {
            Err(Failure::Step(_)) if started.elapsed() < timeout => {
                target.sleep((started.elapsed() / 16).clamp(FIRST_POLL, SLOWEST_POLL))?;
            }
            result => return result,
        }
    }
}

/// Fails the attempt unless `condition` holds.
pub(crate) fn require(condition: bool, problem: impl FnOnce() -> String) -> Result<(), Failure> {
    condition
        .then_some(())
        .ok_or_else(|| Failure::Step(problem()))
}

/// Limits for a run on an existing cluster.
pub(crate) struct Confinement {
    /// The nodes that VMs may be on.
    pub(crate) nodes: Vec<String>,
    /// The labels that select them.
    pub(crate) selector: Value,
    /// Canaries power off after this time.
    pub(crate) lifetime: Duration,
    /// The Unix time after which a later run may delete them.
    pub(crate) expires: u64,
}

/// The state of the workload: what the cluster was asked for, and what was measured.
pub(crate) struct Workload {
    pub(crate) journal: Arc<Journal>,
    pub(crate) canaries: Arc<Canaries>,
    pub(crate) confinement: Option<Confinement>,
    /// The VMs of this run, and whether the cluster has accepted that they should run.
    pub(crate) should_run: BTreeMap<String, bool>,
    /// VMs with a request of unknown outcome, which may take effect at any later time.
    pub(crate) in_doubt: BTreeSet<String>,
    /// Whether new canaries get a NIC.
    pub(crate) with_nics: bool,
    /// The ids of the migrations from before this run.
    pub(crate) earlier_migrations: BTreeSet<String>,
    /// The VMs that have completed a migration.
    pub(crate) migrated: BTreeSet<String>,
    /// By migration id.
    pub(crate) downtimes_ms: BTreeMap<String, f64>,
    pub(crate) recoveries_ms: Vec<f64>,
    /// The names of all volumes that were requested.
    pub(crate) volumes: Vec<String>,
    migrations: BTreeMap<String, Value>,
    creations: usize,
    timeout: Duration,
}

impl Workload {
    pub(crate) fn new(journal: &Arc<Journal>) -> Self {
        Self {
            journal: journal.clone(),
            canaries: Canaries::new(journal.clone()),
            confinement: None,
            should_run: BTreeMap::new(),
            in_doubt: BTreeSet::new(),
            with_nics: false,
            earlier_migrations: BTreeSet::new(),
            migrated: BTreeSet::new(),
            downtimes_ms: BTreeMap::new(),
            recoveries_ms: Vec::new(),
            volumes: Vec::new(),
            migrations: BTreeMap::new(),
            creations: 0,
            timeout: STEP_TIMEOUT,
        }
    }

    /// Runs and records a step: once if it has `try`, else until it succeeds.
    pub(crate) fn step<T: Target>(
        &mut self,
        target: &mut T,
        step: &Step,
        kind: Kind,
        mut attempt: impl FnMut(&mut Self, &mut T) -> Result<String, Failure>,
    ) -> Result<(), CodedError> {
        let (start, deadline) = (self.journal.seconds(), Instant::now() + STEP_TIMEOUT);
        self.timeout = if step.optional {
            TRY_TIMEOUT
        } else {
            STEP_TIMEOUT
        };
        let mut reported = BTreeSet::new();
        let outcome = loop {
            match attempt(self, target) {
                Ok(detail) => break Ok(detail),
                Err(Failure::Fatal(error)) => return Err(error),
                Err(Failure::Step(why))
                    if step.optional
                        || Instant::now() > deadline
                        || self.journal.has_violations() =>
                {
                    break Err(why);
                }
                Err(Failure::Step(why)) => {
                    let note = format!("retrying `{}`: {why}", step.text);
                    if reported.insert(why) {
                        self.journal.note(&note);
                    }
                    target.sleep(SLOWEST_POLL)?;
                }
            }
        };
        self.timeout = STEP_TIMEOUT;
        // A fault that was injected has its own event, which lasts as long as the fault.
        if kind != Kind::Fault || outcome.is_err() {
            let outcome = outcome.as_deref().map_err(String::as_str);
            self.journal.record(kind, start, &step.text, outcome);
        }
        match outcome {
            Err(why) if !step.optional && !self.journal.has_violations() => {
                let place = match step.line {
                    0 => String::new(),
                    line => format!("line {line}: "),
                };
                let text = format!("{place}`{}` failed: {why}", step.text);
                let error = CodedError::new(ErrorCode::Other, text);
                Err(match step.line {
                    0 => error,
                    _ => error.with_fix("prefix the step with `try` if it is allowed to fail"),
                })
            }
            _ => Ok(()),
        }
    }

    /// One attempt at an operation. Each reads the state first, so it can be repeated.
    pub(crate) fn perform(
        &mut self,
        target: &mut impl Target,
        operation: &Operation,
    ) -> Result<String, Failure> {
        match operation {
            Operation::Create {
                vm,
                disk,
                node,
                dirty_rate,
            } => {
                let node = self.resolve_any(target, node.as_ref())?;
                self.create(target, vm, *disk, node.as_deref(), *dirty_rate)
            }
            Operation::Start(vm) => self.start(target, vm),
            Operation::Stop(vm) => self.stop(target, vm),
            Operation::Delete(vm) => self.delete(target, vm),
            Operation::Migrate(migrate) => self.migrate(target, migrate),
            Operation::Cancel(vm) => {
                let id = text(&self.migration(vm)?["id"]).to_owned();
                let path = format!("/v1/migrations/{id}");
                let requested = target.api().post(&format!("{path}/cancel"), &Value::Null);
                // A rejection means that the migration is past the point where it can be cancelled.
                if let Err(error @ (ApiError::NotSent(_) | ApiError::Unknown(_))) = requested {
                    return Err(error.into());
                }
                retry(target, self.timeout, |target| {
                    let migration = target.api().get(&path)?;
                    require(!migration["ended"].is_null(), || {
                        "the migration is still in progress".into()
                    })?;
                    Ok(text(&migration["phase"]).into())
                })
            }
            Operation::Drain(node) => {
                let path = format!("/v1/nodes/{}", self.resolve(target, node)?);
                if target.api().get(&path)?["scheduling"]["draining"].is_null() {
                    let body = json!({ "terms": self.terms() });
                    target.api().post(&format!("{path}/drain"), &body)?;
                }
                retry(target, self.timeout, |target| {
                    let left = &target.api().get(&path)?["guests"];
                    require(*left == 0, || format!("{left} VMs remain"))?;
                    Ok(String::new())
                })
            }
            Operation::Restore(node) => {
                let path = format!("/v1/nodes/{}/restore", self.resolve(target, node)?);
                target
                    .api()
                    .post(&path, &json!({ "terms": self.terms() }))?;
                Ok(String::new())
            }
        }
    }

    /// The name of a node.
    pub(crate) fn resolve(&self, target: &impl Target, node: &NodeRef) -> Result<String, Failure> {
        let named = match node {
            NodeRef::Named(name) => return Ok(name.clone()),
            NodeRef::Leader => target.api().get("/v1/cluster")?["leader"].take(),
            NodeRef::Host(vm) => {
                target.api().get(&format!("{}?stale=true", path(vm)))?["node"].take()
            }
            NodeRef::Source(vm) => self.migration(vm)?["source"].clone(),
            NodeRef::Target(vm) => self.migration(vm)?["target"].clone(),
        };
        require(!named.is_null(), || {
            "no node currently has that role".into()
        })?;
        Ok(text(&named["name"]).into())
    }

    pub(crate) fn resolve_any(
        &self,
        target: &impl Target,
        node: Option<&NodeRef>,
    ) -> Result<Option<String>, Failure> {
        node.map(|node| self.resolve(target, node)).transpose()
    }

    /// The id of a VM, also without a quorum.
    pub(crate) fn id(&self, target: &impl Target, vm: &str) -> Result<String, Failure> {
        let found = target.api().get(&format!("{}?stale=true", path(vm)))?;
        Ok(text(&found["id"]).into())
    }

    /// Waits until a VM reports newly flushed writes, on `node` if one is given.
    pub(crate) fn wait_writes(
        &self,
        target: &mut impl Target,
        vm: &str,
        node: Option<&NodeRef>,
    ) -> Result<String, Failure> {
        let (id, node) = (self.id(target, vm)?, self.resolve_any(target, node)?);
        let reports = || {
            let all = self.canaries.progress(&id).flush_reports.into_iter();
            let there = all.filter(|(name, _)| node.as_ref().is_none_or(|node| node == name));
            there.map(|(_, count)| count).sum::<u64>()
        };
        // The first report after a migration can be about writes at the source.
        let wanted = reports() + 2;
        retry(target, self.timeout, |_| {
            require(reports() >= wanted, || {
                "the VM has not flushed any writes".into()
            })?;
            let flushed = self.canaries.progress(&id).flushed_writes;
            Ok(format!("{flushed} writes flushed"))
        })
    }

    pub(crate) fn start(&mut self, target: &mut impl Target, vm: &str) -> Result<String, Failure> {
        if target.api().get(&path(vm))?["intent"] != "running" {
            self.change(
                target,
                vm,
                "POST",
                &format!("{}/start", path(vm)),
                &json!({}),
            )?;
        }
        self.should_run.insert(vm.into(), true);
        retry(target, self.timeout, |target| {
            let found = target.api().get(&path(vm))?;
            require(found["state"] == "running", || describe(&found))?;
            self.canaries.name(text(&found["id"]), vm);
            Ok(format!("on {}", text(&found["node"]["name"])))
        })
    }

    pub(crate) fn stop(&mut self, target: &mut impl Target, vm: &str) -> Result<String, Failure> {
        if target.api().get(&path(vm))?["intent"] != "stopped" {
            let stop = format!("{}/stop?force=true", path(vm));
            self.change(target, vm, "POST", &stop, &Value::Null)?;
        }
        self.should_run.insert(vm.into(), false);
        retry(target, self.timeout, |target| {
            let found = target.api().get(&path(vm))?;
            require(found["node"].is_null(), || describe(&found))?;
            Ok(String::new())
        })
    }

    pub(crate) fn delete(&mut self, target: &mut impl Target, vm: &str) -> Result<String, Failure> {
        let found = match target.api().get(&path(vm)) {
            Err(error) if error.is(ErrorCode::NotFound) => return Ok("not found".into()),
            found => found?,
        };
        self.stop(target, vm)?;
        self.change(target, vm, "DELETE", &path(vm), &Value::Null)?;
        self.should_run.remove(vm);
        if let Some(volume) = found["disks"][0]["volume"]["id"].as_str() {
            let volume = format!("/v1/volumes/{volume}");
            target.api().send("DELETE", &volume, &Value::Null)?;
        }
        Ok(String::new())
    }

    fn create(
        &mut self,
        target: &mut impl Target,
        vm: &str,
        disk: DiskKind,
        node: Option<&str>,
        dirty_rate: u64,
    ) -> Result<String, Failure> {
        match target.api().get(&path(vm)) {
            Err(error) if error.is(ErrorCode::NotFound) => {}
            found => {
                return found
                    .map_err(Failure::from)
                    .and_then(|_| self.start(target, vm));
            }
        }
        let mut guest = json!({
            "name": vm,
            "labels": { CANARY_LABEL: "0" },
            "memory_bytes": CANARY_MEMORY_BYTES,
            "node": node,
        });
        // A local disk ties its VM to one node.
        if disk != DiskKind::Local {
            guest["failover"] = json!({ "restart": {} });
        }
        let mut cmdline = format!("{MEMORY_LOAD},rate:{}", (dirty_rate / PAGE_BYTES).max(1));
        if let Some(limits) = &self.confinement {
            guest["labels"][CANARY_LABEL] = limits.expires.to_string().into();
            guest["node_selector"] = limits.selector.clone();
            cmdline += &format!(" for={} end=poweroff", limits.lifetime.as_millis());
        }
        self.creations += 1;
        if self.with_nics {
            let (nic, words) = echo::nic(self.creations);
            guest["networks"] = nic;
            cmdline += &format!(" {words}");
        }
        let mut volume = None;
        if disk != DiskKind::None {
            let name = format!("{vm}-disk{}", self.volumes.len() + 1);
            let mut body =
                json!({ "name": name, "pool": SHARED_POOL, "size_bytes": CANARY_DISK_BYTES });
            if disk == DiskKind::Local {
                let node = match node {
                    Some(node) => node.into(),
                    None => schedule(target, &guest)?,
                };
                (body["pool"], body["node"]) = ("default".into(), node.into());
            }
            self.volumes.push(name.clone());
            target.api().post("/v1/volumes", &body)?;
            guest["disks"] = json!([{ "volume": name }]);
            cmdline += &format!(" {DISK_LOAD}");
            volume = Some(format!("/v1/volumes/{name}"));
        }
        guest["boot"] = json!({ "cmdline": cmdline });
        let created = self.change(target, vm, "POST", "/v1/guests", &guest);
        if let (Err(ApiError::Rejected { .. }), Some(volume)) = (&created, volume) {
            // If this fails too, the end of the run deletes it.
            let _ = target.api().send("DELETE", &volume, &Value::Null);
        }
        self.canaries.name(text(&created?["id"]), vm);
        self.start(target, vm)
    }

    fn migrate(&mut self, target: &mut impl Target, how: &Migrate) -> Result<String, Failure> {
        let vm = &how.vm;
        let mut to = self.resolve_any(target, how.to.as_ref())?;
        let found = target.api().get(&path(vm))?;
        let host = text(&found["node"]["name"]);
        if let Some(Confinement { nodes, .. }) = &self.confinement {
            let at = nodes.iter().position(|node| node == host);
            let at = at.ok_or(Failure::Step(
                "the VM is not on a node with chaos testing enabled".into(),
            ))?;
            to = to.or_else(|| Some(nodes[(at + 1) % nodes.len()].clone()));
        }
        if to.as_deref() == Some(host) && found["moving"].is_null() {
            return Ok(format!("already on {host}"));
        }
        let mut terms = self.terms();
        let millis = |time: Duration| time.as_millis() as u64;
        terms["mode"] = how.mode.into();
        terms["bandwidth_cap"] = how.bandwidth.into();
        terms["downtime_limit_ms"] = how.downtime_limit.map(millis).into();
        terms["timeout_ms"] = how.timeout.map(millis).into();
        terms["timeout_action"] = how.timeout.map(|_| "cancel").into();
        self.migrations.remove(vm);
        let body = json!({ "target": to, "terms": terms });
        let begun = target.api().post(&format!("{}/migrate", path(vm)), &body)?;
        self.migrations.insert(vm.clone(), begun["object"].clone());
        let progress = format!("/v1/migrations/{}/progress?stale=true", text(&begun["id"]));
        let timeout = self.timeout + how.timeout.unwrap_or_default();
        let migration = retry(target, timeout, |target| {
            let mut now = target.api().get(&progress)?;
            let reached = stage(&now) >= how.until;
            require(reached, || {
                format!(
                    "the migration is still in phase {}",
                    now["migration"]["phase"]
                )
            })?;
            Ok(now["migration"].take())
        })?;
        self.migrations.insert(vm.clone(), migration.clone());
        let why = || format!("aborted: {}", text(&migration["failure"]["message"]));
        require(migration["phase"] != "aborted", why)?;
        let (from, to) = (&migration["source"]["name"], &migration["target"]["name"]);
        Ok(format!("{} to {}", text(from), text(to)))
    }

    fn migration(&self, vm: &str) -> Result<&Value, Failure> {
        let found = self.migrations.get(vm);
        found.ok_or_else(|| Failure::Step(format!("no migration has been started for {vm}")))
    }

    fn terms(&self) -> Value {
        match self.confinement {
            Some(_) => json!({}),
            None => json!({ "recovery_window_ms": RECOVERY_WINDOW_MS }),
        }
    }

    /// A request that changes whether `vm` exists or should run.
    fn change(
        &mut self,
        target: &impl Target,
        vm: &str,
        method: &str,
        path: &str,
        body: &Value,
    ) -> Result<Value, ApiError> {
        let result = target.api().send(method, path, body);
        // A forced stop is committed before the VM's node is told, which can fail.
        let is_in_doubt = |error: &ApiError| {
            matches!(error, ApiError::Unknown(_)) || error.is(ErrorCode::NodeNotReady)
        };
        if result.as_ref().is_err_and(is_in_doubt) {
            self.in_doubt.insert(vm.into());
        }
        result
    }
}

/// The node that the scheduler would choose for a new VM. A local volume has to be there first.
fn schedule(target: &impl Target, guest: &Value) -> Result<String, Failure> {
    let explanation = target.api().post("/v1/guests/explain", guest)?;
    let mut nodes = explanation["nodes"].as_array().into_iter().flatten();
    let chosen = nodes.find(|node| node["verdict"] == "chosen");
    let chosen =
        chosen.ok_or_else(|| Failure::Step("no target node is available for the VM".into()))?;
    Ok(text(&chosen["name"]).into())
}

pub(crate) fn path(vm: &str) -> String {
    format!("/v1/guests/{vm}")
}

/// The state of a VM, for a message.
pub(crate) fn describe(vm: &Value) -> String {
    let mut words = format!("VM {} is {}", text(&vm["name"]), text(&vm["state"]));
    if let Some(node) = vm["node"]["name"].as_str() {
        words += &format!(" on {node}");
    }
    if let Some(node) = vm["moving"]["target"]["name"].as_str() {
        words += &format!(", migrating to {node}");
    }
    if let Some(failure) = vm["failure"]["message"].as_str() {
        words += &format!(" ({failure})");
    }
    words
}

/// How far a migration is, by the log and by its source.
fn stage(now: &Value) -> Stage {
    let by_source = match text(&now["progress"]["phase"]) {
        "copying" | "opening-window" => Stage::Copying,
        "switching" => Stage::Switching,
        "handed-over" | "post-copy" => Stage::HandedOver,
        _ => Stage::Started,
    };
    by_source.max(match text(&now["migration"]["phase"]) {
        "window-open" => Stage::WindowOpen,
        "completed" | "aborted" => Stage::Finished,
        _ => Stage::Started,
    })
}
