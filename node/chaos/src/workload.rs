//! Performs the operations of a scenario through the API.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use godwit_client::{Call, Client, Error, MigrationProgress, Outcome, StopMode};
use godwit_proto::api::{
    Guest, GuestState, Intent, LabelMap, MigrateGuest, Migration, MigrationPhase, Node,
    ReplicationState, Scheduling, StartDrain, StartGuest, StartRestore, Volume, Written,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::migrate::{Terms, TimeoutAction};

use crate::backups::Backups;
use crate::canary::Canaries;
use crate::copies::Copies;
use crate::hot_plug::Spare;
use crate::journal::{Check, Journal, Kind};
use crate::operations::{self, Operations};
use crate::retained::Retained;
use crate::scenario::{DiskKind, Migrate, NodeRef, Operation, Request, Stage, Step};
use crate::{ca, data_disks, host, maintenance, replicas, standby};

/// The label of canaries.
pub(crate) const CANARY_LABEL: &str = "chaos-canary";
pub(crate) const CANARY_MEMORY_BYTES: u64 = 32 << 20;
/// Light enough for the emulator on a small machine.
pub(crate) const MEMORY_LOAD: &str = "tick=20000 every=250 check=2M,verify:500";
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
    fn api(&self) -> Client;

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

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::Step(match error.outcome() {
            Outcome::Unknown => format!("outcome unknown: {}", error.message),
            Outcome::NotSent | Outcome::Rejected => error.message.clone(),
        })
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
    pub(crate) selector: LabelMap,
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
    /// Whether there is a bridged network for canaries.
    pub(crate) has_lan: bool,
    /// The ids of the migrations from before this run.
    pub(crate) earlier_migrations: BTreeSet<String>,
    /// The VMs that have completed a migration.
    pub(crate) migrated: BTreeSet<String>,
    /// By migration id.
    pub(crate) downtimes_ms: BTreeMap<String, f64>,
    pub(crate) recoveries_ms: Vec<f64>,
    /// From a fault until the VM ran on another node, and until it reported a flush there.
    pub(crate) failovers_ms: Vec<[f64; 2]>,
    /// By VM name, its epoch at the last `wait-standby`.
    pub(crate) armed_epochs: BTreeMap<String, u64>,
    /// The client's gap at each `wait-takeover`.
    pub(crate) takeovers_ms: Vec<f64>,
    /// The cluster's resync rate from before a `resync-rate` step.
    pub(crate) usual_resync_rate: Option<u64>,
    /// The names of all volumes that were requested.
    pub(crate) volumes: Vec<String>,
    pub(crate) copies: Copies,
    pub(crate) backups: Backups,
    pub(crate) spares: Vec<Spare>,
    migrations: BTreeMap<String, Migration>,
    pub(crate) operations: Operations,
    pub(crate) retained: Retained,
    pub(crate) creations: usize,
    /// How long the current step may wait.
    pub(crate) timeout: Duration,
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
            has_lan: false,
            earlier_migrations: BTreeSet::new(),
            migrated: BTreeSet::new(),
            downtimes_ms: BTreeMap::new(),
            recoveries_ms: Vec::new(),
            failovers_ms: Vec::new(),
            armed_epochs: BTreeMap::new(),
            takeovers_ms: Vec::new(),
            usual_resync_rate: None,
            volumes: Vec::new(),
            copies: Copies::default(),
            backups: Backups::default(),
            spares: Vec::new(),
            migrations: BTreeMap::new(),
            operations: Operations::default(),
            retained: Retained::default(),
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
            Operation::Create(how) => {
                let place = self.create(target, how)?;
                if matches!(how.disk, DiskKind::Replicated(_)) {
                    self.wait_replicas(target, &how.vm, ReplicationState::InSync)?;
                }
                Ok(place)
            }
            Operation::SetReplicas { vm, count } => replicas::set_count(target, vm, *count),
            Operation::ResyncRate(rate) => self.set_resync_rate(target, *rate),
            Operation::Copy { vm, kind, waits } => self.copy(target, vm, *kind, *waits),
            Operation::Change { vm, change, waits } => {
                self.change_hardware(target, vm, *change, *waits)
            }
            Operation::Start(vm) => self.start(target, vm),
            Operation::Stop(vm) => self.stop(target, vm),
            Operation::Delete(vm) => self.delete(target, vm),
            Operation::Migrate(migrate) => self.migrate(target, migrate),
            Operation::Upgrade(vm, until) => {
                self.migrations.remove(vm);
                let begun = target.api().upgrade_guest(vm).wait()?;
                self.follow(target, vm, begun, *until, self.timeout)
            }
            Operation::RestartDaemon(node) => {
                let name = self.resolve(target, node)?;
                target.api().restart_node(&name).wait()?;
                Ok(format!("node {name}"))
            }
            Operation::AutoRebalance(is_on) => maintenance::set_rebalancing(target, *is_on),
            Operation::Cancel(vm) => {
                let id = &self.migration(vm)?.id;
                // A rejection means that the migration is past the point where it can be cancelled.
                match target.api().cancel_migration(id).wait() {
                    Err(error) if error.outcome() != Outcome::Rejected => return Err(error.into()),
                    Ok(Some(found)) if found.phase != MigrationPhase::Aborted => {
                        let text = format!(
                            "migration {} continues although it was canceled",
                            found.name
                        );
                        self.journal.violation(Check::Operations, text);
                    }
                    _ => {}
                }
                retry(target, self.timeout, |target| {
                    let migration: Migration = target.api().show(id).wait()?;
                    require(migration.ended.is_some(), || {
                        "the migration is still in progress".into()
                    })?;
                    Ok(migration.phase.name().into())
                })
            }
            Operation::Request(vm, request) => {
                if *request == Request::Reboot {
                    self.canaries.expect_boot(&self.id(target, vm)?);
                }
                operations::request(&target.api(), vm, *request)
            }
            Operation::RestoreRetained(vm) => self.restore_retained(&target.api(), vm),
            Operation::Rescue(vm) => self.rescue(target, vm),
            Operation::CancelAny(index) => operations::cancel(&target.api(), *index),
            Operation::Drain {
                node,
                transfer,
                waits,
            } => {
                let name = self.resolve(target, node)?;
                let node: Node = target.api().show(&name).wait()?;
                if !matches!(node.scheduling, Scheduling::Draining { .. }) {
                    let request = StartDrain {
                        terms: Terms {
                            transport: transfer.transport,
                            urgent: transfer.urgent,
                            ..self.terms()
                        },
                        ..StartDrain::default()
                    };
                    target.api().drain_node(&name, &request).wait()?;
                }
                if !waits {
                    self.operations.draining = Some(name);
                    return Ok(String::new());
                }
                retry(target, self.timeout, |target| {
                    let left = target.api().show::<Node>(&name).wait()?.guests;
                    require(left == 0, || format!("{left} VMs remain"))?;
                    Ok(String::new())
                })
            }
            Operation::PrepareDrain {
                node,
                bandwidth,
                waits,
            } => {
                let name = self.resolve(target, node)?;
                let timeout = waits.then_some(self.timeout);
                operations::prepare_drain(target, &name, *bandwidth, timeout)
            }
            Operation::RotateCertificate(node) => {
                let name = self.resolve(target, node)?;
                target.api().rotate_certificate(&name).wait()?;
                Ok(String::new())
            }
            Operation::ReplaceCa(until) => ca::replace(target, *until, self.timeout),
            Operation::FinishCa => ca::finish(target, self.timeout),
            Operation::Restore(node) => {
                let (name, terms) = (self.resolve(target, node)?, self.terms());
                target
                    .api()
                    .restore_node(&name, &StartRestore { terms })
                    .wait()?;
                Ok(String::new())
            }
        }
    }

    /// The name of a node.
    pub(crate) fn resolve(&self, target: &impl Target, node: &NodeRef) -> Result<String, Failure> {
        let named = match node {
            NodeRef::Named(name) => return Ok(name.clone()),
            NodeRef::Leader => target.api().cluster_status().wait()?.leader,
            NodeRef::Host(vm) => show(target, vm).stale(true).wait()?.node,
            NodeRef::Replica(vm) => replicas::secondary(target, vm)?,
            NodeRef::Standby(vm) => standby::node(&show(target, vm).stale(true).wait()?).cloned(),
            NodeRef::Source(vm) => Some(self.migration(vm)?.source.clone()),
            NodeRef::Target(vm) => Some(self.migration(vm)?.target.clone()),
        };
        let missing = || Failure::Step("no node currently has that role".into());
        Ok(named.ok_or_else(missing)?.name)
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
        Ok(show(target, vm).stale(true).wait()?.id)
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
        let found = show(target, vm).wait()?;
        if found.intent != Intent::Running {
            self.canaries.expect_boot(&found.id);
            self.change(vm, &target.api().start_guest(vm, &StartGuest::default()))?;
        }
        self.should_run.insert(vm.into(), true);
        retry(target, self.timeout, |target| {
            let found = show(target, vm).wait()?;
            require(found.state == GuestState::Running, || describe(&found))?;
            self.canaries.name(&found.id, vm);
            Ok(format!("on {}", host(&found)))
        })
    }

    pub(crate) fn stop(&mut self, target: &mut impl Target, vm: &str) -> Result<String, Failure> {
        let found = show(target, vm).wait()?;
        if found.intent != Intent::Stopped {
            self.canaries.expect_boot(&found.id);
            self.change(vm, &target.api().stop_guest(vm, StopMode::Force))?;
        }
        self.should_run.insert(vm.into(), false);
        retry(target, self.timeout, |target| {
            let found = show(target, vm).wait()?;
            require(found.node.is_none(), || describe(&found))?;
            Ok(String::new())
        })
    }

    pub(crate) fn delete(&mut self, target: &mut impl Target, vm: &str) -> Result<String, Failure> {
        if show(target, vm)
            .wait()
            .is_err_and(|error| error.is_rejected_with(ErrorCode::NotFound))
        {
            return Ok("not found".into());
        }
        self.stop(target, vm)?;
        // Without snapshots, no rollback can replace its volume any more.
        self.delete_snapshots(target, vm)?;
        let found = show(target, vm).wait()?;
        self.change(vm, &target.api().delete(vm))?;
        self.should_run.remove(vm);
        let others = found
            .disks
            .iter()
            .filter(|disk| [standby::LEDGER_DISK, crate::create::CACHE_DISK].contains(&&*disk.id));
        let permanent = data_disks::permanent(&found).iter();
        for disk in permanent.chain(data_disks::tpm_state(&found)).chain(others) {
            target.api().delete::<Volume>(&disk.volume.id).wait()?;
        }
        Ok(String::new())
    }

    fn migrate(&mut self, target: &mut impl Target, how: &Migrate) -> Result<String, Failure> {
        let vm = &how.vm;
        let mut to = self.resolve_any(target, how.to.as_ref())?;
        let found = show(target, vm).wait()?;
        let host = host(&found);
        if let Some(Confinement { nodes, .. }) = &self.confinement {
            let at = nodes.iter().position(|node| node == host);
            let at = at.ok_or(Failure::Step(
                "the VM is not on a node with chaos testing enabled".into(),
            ))?;
            to = to.or_else(|| Some(nodes[(at + 1) % nodes.len()].clone()));
        }
        if to.as_deref() == Some(host) && found.moving.is_none() {
            return Ok(format!("already on {host}"));
        }
        let millis = |time: Duration| time.as_millis() as u64;
        let terms = Terms {
            mode: how.mode,
            bandwidth_cap: how.bandwidth,
            downtime_limit_ms: how.downtime_limit.map(millis),
            timeout_ms: how.timeout.map(millis),
            timeout_action: how.timeout.map(|_| TimeoutAction::Cancel),
            transport: how.transfer.transport,
            urgent: how.transfer.urgent,
            ..self.terms()
        };
        self.migrations.remove(vm);
        let request = MigrateGuest { target: to, terms };
        let begun = target.api().migrate_guest(vm, &request).wait()?;
        let timeout = self.timeout + how.timeout.unwrap_or_default();
        self.follow(target, vm, begun, how.until, timeout)
    }

    /// Waits until a migration that has just begun reaches a stage.
    fn follow(
        &mut self,
        target: &mut impl Target,
        vm: &str,
        begun: Written<Migration>,
        until: Stage,
        timeout: Duration,
    ) -> Result<String, Failure> {
        self.migrations
            .extend(begun.object.map(|migration| (vm.into(), migration)));
        let migration = retry(target, timeout, |target| {
            let now = target
                .api()
                .migration_progress(&begun.id)
                .stale(true)
                .wait()?;
            require(stage(&now) >= until, || {
                format!(
                    "the migration is still in phase {:?}",
                    now.migration.phase.name()
                )
            })?;
            Ok(now.migration)
        })?;
        self.migrations.insert(vm.into(), migration.clone());
        let why = migration
            .failure
            .as_ref()
            .map_or("", |failure| &failure.message);
        require(migration.phase != MigrationPhase::Aborted, || {
            format!("aborted: {why}")
        })?;
        Ok(format!(
            "{} to {}",
            migration.source.name, migration.target.name
        ))
    }

    fn migration(&self, vm: &str) -> Result<&Migration, Failure> {
        let found = self.migrations.get(vm);
        found.ok_or_else(|| Failure::Step(format!("no migration has been started for {vm}")))
    }

    fn terms(&self) -> Terms {
        Terms {
            recovery_window_ms: self.confinement.is_none().then_some(RECOVERY_WINDOW_MS),
            ..Terms::default()
        }
    }

    /// Sends a request that changes whether `vm` exists or should run.
    pub(crate) fn change(
        &mut self,
        vm: &str,
        call: &Call<Written<Guest>>,
    ) -> Result<Written<Guest>, Error> {
        let result = call.wait();
        // A forced stop is committed before the VM's node is told, which can fail.
        let is_in_doubt = |error: &Error| {
            error.outcome() == Outcome::Unknown || error.is_rejected_with(ErrorCode::NodeNotReady)
        };
        if result.as_ref().is_err_and(is_in_doubt) {
            self.in_doubt.insert(vm.into());
        }
        result
    }
}

fn show(target: &impl Target, vm: &str) -> Call<Guest> {
    target.api().show(vm)
}

/// The state of a VM, for a message.
pub(crate) fn describe(vm: &Guest) -> String {
    let mut words = format!("VM {} is {}", vm.name, vm.state.name());
    if let Some(node) = &vm.node {
        words += &format!(" on {}", node.name);
    }
    if let Some(moving) = &vm.moving {
        words += &format!(", migrating to {}", moving.target.name);
    }
    if let Some(failure) = &vm.failure {
        words += &format!(" ({})", failure.message);
    }
    words
}

/// How far a migration is, by the log and by its source.
fn stage(now: &MigrationProgress) -> Stage {
    let phase = now
        .progress
        .as_ref()
        .and_then(|sample| sample["phase"].as_str());
    let by_source = match phase.unwrap_or_default() {
        "copying" | "opening-window" => Stage::Copying,
        "switching" => Stage::Switching,
        "handed-over" | "post-copy" => Stage::HandedOver,
        _ => Stage::Started,
    };
    by_source.max(match now.migration.phase {
        MigrationPhase::Prepared => Stage::Started,
        MigrationPhase::WindowOpen => Stage::WindowOpen,
        MigrationPhase::Completed | MigrationPhase::Aborted => Stage::Finished,
    })
}
