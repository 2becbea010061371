//! Runs a scenario on a throwaway cluster on this machine.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use godwit_lab::{Ceph, Lab, Place};
use godwit_proto::api::{Configure, Guest, Node, RetainedCopy, Volume};
use godwit_proto::cluster::OperationType;
use godwit_proto::codes::{CodedError, ErrorCode};

use crate::claims::{Claims, Monitor};
use crate::damage::{self, Damage};
use crate::faults::FaultyLab;
use crate::generate::{AllOperations, BackupRounds, mixed_faults, standby_faults, switch_outages};
use crate::history::Clients;
use crate::hook::Hook;
use crate::images::Images;
use crate::journal::{Check, Journal, Kind};
use crate::maintenance::{Binaries, Roll};
use crate::observer::Observer;
use crate::report::Report;
use crate::scenario::{
    Action, FaultKind, FileSystem, NODE_NAMES, ReplicaStep, ReplicaStepKind, Scenario, Step,
    unthrottle,
};
use crate::workload::{Failure, Target, Workload, require, retry};
use crate::{echo, ha_pause, orphans, pool_files, preflight};

pub use crate::plan::Plan;

/// How to run a throwaway cluster.
#[derive(Clone, Debug)]
pub struct Options {
    /// This `godwit` binary.
    pub program: PathBuf,
    /// The `godwit` binary that the nodes run.
    pub node_program: PathBuf,
    /// The value of `--processor` for the daemons.
    pub processor: String,
    /// The run creates its directory below this one.
    pub dir: PathBuf,
    /// How long the cluster may take to recover after healing.
    pub recovery_timeout: Duration,
    /// Whether to print progress, and to keep the files of a failed run.
    pub attended: bool,
    /// A shell command that must succeed at the start, after each check, and at each `hook` step.
    pub hook: Option<String>,
}

/// Runs `plan` until its end or the first violation. Returns the report and the steps that were executed.
///
/// # Errors
/// The run could not be set up. Later errors are in the report.
pub fn run(options: &Options, plan: &Plan) -> Result<(Report, Scenario), CodedError> {
    let (nodes, vms) = plan.size();
    let (workers, file_system) = match plan {
        Plan::Scenario(scenario) => (scenario.workers, scenario.file_system),
        Plan::Random { file_system, .. } => (0, *file_system),
    };
    if plan.needs_ceph() {
        Ceph::check_host()?;
    }
    preflight::check(&options.dir, nodes, vms)?;
    let journal = Arc::new(Journal::new(options.attended));
    let mut daemon_options = vec!["--processor".into(), options.processor.clone()];
    if plan.needs_tcp() {
        daemon_options.push("--allow-tcp-migration".into());
    }
    let mut lab = Lab::new(godwit_lab::Options {
        daemon_options,
        place: Place::Below(options.dir.clone()),
        workers,
        faults: true,
        xfs_nodes: file_system.xfs_nodes(),
        interruptible: true,
        ..godwit_lab::Options::new(&options.program, "chaos", &NODE_NAMES[..nodes])
    })?;
    lab.set_program(&options.node_program);
    let seed = match plan {
        Plan::Random { seed, .. } => Some(seed.to_string()),
        Plan::Scenario(_) => None,
    };
    let with = seed
        .as_ref()
        .map_or(String::new(), |seed| format!(", seed {seed}"));
    journal.note(&format!(
        "starting {nodes} nodes in {}{with}",
        lab.dir().display()
    ));
    let workload = Workload::new(&journal);
    let timeout = options.recovery_timeout + plan.restart_backoff();
    let claims = Claims::new(workload.canaries.clone(), timeout);
    let mut run = Run {
        workload,
        target: FaultyLab::new(lab, journal.clone(), claims),
        timeout,
        file_system,
        damage: Damage::default(),
        images: Images::default(),
        binaries: Binaries::new(&options.node_program),
        hook: Hook {
            command: options.hook.clone(),
            ..Hook::default()
        },
        executed: Vec::new(),
        api_calls: 0,
        echoes: 0,
        comparisons: 0,
        has_skipped_fault: false,
        left_out: Vec::new(),
    };
    let observer = Observer::start(run.target.lab.data_dirs(), run.workload.canaries.clone());
    let result = run.execute(plan);
    let samples = observer.finish();
    run.check_panics();
    let (workload, canaries) = (&run.workload, &run.workload.canaries);
    let total = canaries.total();
    let operations = run.executed.len() as u64;
    let evidence = run.target.claims.evidence();
    let mut checks = vec![
        (Check::SingleInstance, samples, "VM process samples"),
        (Check::DurableWrites, total.flushed_writes, "flushed writes"),
        (Check::Memory, total.memory_checks, "canary reports"),
        (
            Check::Recovery,
            workload.recoveries_ms.len() as u64,
            "recoveries",
        ),
        (Check::Network, run.echoes, "datagrams"),
        (Check::Orphans, operations, "steps"),
        (Check::Linearizable, run.api_calls, "calls"),
        (Check::Panics, nodes as u64, "logs"),
        (Check::Replicas, run.comparisons, "file comparisons"),
        (Check::Copies, workload.copies.verified, "copies"),
        (
            Check::Detached,
            canaries.detached_samples(),
            "VM process samples",
        ),
        (Check::Operations, workload.operations.ended(), "operations"),
        (
            Check::Backups,
            workload.backups.counts().restores,
            "restores",
        ),
        (Check::Replies, canaries.reply_count(), "replies"),
        (Check::Images, run.images.verified_files, "files"),
        (Check::Alerts, evidence.outages, "outages of 45 s"),
        (Check::Protection, evidence.failovers, "failovers"),
        (Check::Boots, evidence.boots, "boots"),
        (Check::HaPause, evidence.spared_vms, "VMs in switch outages"),
    ];
    if options.hook.is_some() {
        checks.push((Check::Hook, run.hook.runs, "runs"));
    }
    let mut report = Report::new(&run.workload, &checks, result.err());
    (report.seed, report.left_out) = (seed, run.left_out);
    report.power_cuts = run.target.power_cuts;
    let interrupted = report.error.as_ref().map(CodedError::code) == Some(ErrorCode::Cancelled);
    if !report.ok && options.attended && (!interrupted || journal.has_violations()) {
        run.target.lab.keep_files();
        report.logs = Some(run.target.lab.dir().display().to_string());
    }
    let scenario = Scenario {
        nodes,
        workers,
        file_system,
        steps: run.executed,
    };
    Ok((report, scenario))
}

fn can_inject(lab: &Lab, file_system: FileSystem, has_lan: bool, fault: FaultKind) -> bool {
    file_system.supports(fault)
        && (!fault.needs_disk() || lab.no_disks.is_none())
        && (fault != FaultKind::PullCable || has_lan)
}

fn left_out(lab: &Lab, with_nics: bool) -> Vec<String> {
    let disks = lab.no_disks.iter();
    let disks = disks.map(|why| {
        format!("power-cut, full-disk, slow-disk, fail-disk, fail-replica and pool faults ({why})")
    });
    let router = lab.no_router.iter();
    let router = router.map(|why| format!("network faults on migration traffic ({why})"));
    let why = lab.no_router.as_deref().unwrap_or("requires nft and ip");
    let nics = (!with_nics).then(|| format!("canary NICs ({why})"));
    disks.chain(router).chain(nics).collect()
}

struct Run {
    workload: Workload,
    target: FaultyLab,
    timeout: Duration,
    file_system: FileSystem,
    damage: Damage,
    images: Images,
    binaries: Binaries,
    hook: Hook,
    executed: Vec<Step>,
    api_calls: u64,
    echoes: u64,
    comparisons: u64,
    /// Whether a fault was skipped since the last check. Waiting for its effects would time out.
    has_skipped_fault: bool,
    left_out: Vec<String>,
}

impl Run {
    fn execute(&mut self, plan: &Plan) -> Result<(), CodedError> {
        let lab = &mut self.target.lab;
        if plan.needs(OperationType::Upgrade) {
            self.binaries.install_next(lab)?;
        }
        let file_system = self.file_system;
        if plan.has_fault(|kind| kind.needs_pool_disk() && file_system.supports(kind)) {
            lab.add_pool_disks()?;
        }
        let lan = plan.needs_lan().then(|| match &lab.no_router {
            Some(why) => Err(why.clone()),
            None => lab.connect_lan().map_err(|error| error.to_string()),
        });
        self.workload.has_lan = lan == Some(Ok(()));
        if plan.needs(OperationType::VolumeMove) {
            lab.form_with_second_pool()?;
        } else {
            lab.form()?;
        }
        if self.file_system == FileSystem::PoolFile {
            lab.use_pool_files()?;
        }
        lab.create_shared_pool()?;
        // So that faults hit the recording of digests. A released version rejects the setting.
        let settings = Configure {
            digest_delay_seconds: Some(1),
            ..Configure::default()
        };
        let _ = lab.api(0).change_settings(&settings).wait();
        if self.workload.has_lan {
            lab.create_lan()?;
        }
        self.workload.backups.directory = lab.dir().join("backups");
        if plan.needs_ceph() {
            self.workload.journal.note("starting Ceph");
            lab.create_rbd_pool()?;
        }
        // A node reports its networks together with its pools.
        let nodes = lab.until("a node responds", |lab| {
            Ok(Some(lab.api(0).list::<Node>().wait()?.items))
        })?;
        self.workload.with_nics = lab.no_router.is_none() && nodes.iter().all(echo::is_available);
        self.left_out = left_out(lab, self.workload.with_nics);
        let lacks = |is_wanted: fn(FaultKind) -> bool| {
            plan.has_fault(|kind| is_wanted(kind) && !file_system.supports(kind))
        };
        if lacks(|kind| kind == FaultKind::FailReplica) {
            self.left_out.push("fail-replica (requires ext4)".into());
        }
        if lacks(FaultKind::needs_pool_disk) {
            self.left_out
                .push("pool faults (not available with pool-file)".into());
        }
        if let Some(Err(why)) = lan {
            self.left_out
                .push(format!("pull-cable, net=lan and net=address ({why})"));
        }
        for what in &self.left_out {
            self.workload.journal.note(&format!("not tested: {what}"));
        }
        let sockets: Vec<_> = lab
            .api_nodes()
            .into_iter()
            .map(|node| lab.socket(node))
            .collect();
        let clients = Clients::start(&sockets, &self.hook.is_running);
        let (claims, journal) = (self.target.claims.clone(), self.workload.journal.clone());
        let monitor = Monitor::start(lab, &sockets, claims, journal.clone())?;
        let mut wanted_backups = None;
        let steps: Box<dyn Iterator<Item = Step>> = match plan.clone() {
            Plan::Scenario(scenario) => Box::new(scenario.steps.into_iter()),
            Plan::Random {
                seed,
                duration,
                nodes,
                vms,
                mut faults,
                all_operations,
                backups,
                standby,
                switch_outages: outages,
                unthrottled,
                ..
            } => {
                let has_lan = self.workload.has_lan;
                faults.retain(|kind| {
                    seed.has_fault(*kind) && can_inject(lab, file_system, has_lan, *kind)
                });
                wanted_backups = backups;
                let deadline = Instant::now() + duration;
                let mut steps: Box<dyn Iterator<Item = Step>> = match (standby, all_operations) {
                    (Some(count), _) => Box::new(standby_faults(seed, count, faults)),
                    _ if backups.is_some() => Box::new(BackupRounds::new(seed, nodes, vms, faults)),
                    (_, true) => Box::new(AllOperations::new(seed, nodes, vms, faults)),
                    (_, false) => match outages {
                        Some(count) => Box::new(switch_outages(seed, nodes, count)),
                        None => Box::new(mixed_faults(seed, nodes, vms, faults)),
                    },
                };
                if self.file_system == FileSystem::PoolFile {
                    steps = Box::new(pool_files::interleave(steps));
                }
                Box::new(unthrottle(steps, unthrottled).take_while(move |_| {
                    backups.or(standby).or(outages).is_some() || Instant::now() < deadline
                }))
            }
        };
        self.hook.run(&mut self.target, &journal, "start")?;
        for step in steps.take_while(|_| !journal.has_violations()) {
            self.executed.push(step.clone());
            self.step(&step)?;
            if step.action == Action::Check
                && wanted_backups.is_some_and(|count| self.workload.backups.counts().good >= count)
            {
                break;
            }
        }
        self.check(true)?;
        self.hook.run(&mut self.target, &journal, "end")?;
        self.api_calls = clients.check(&journal);
        if !journal.has_violations() {
            self.workload.check_disks(&mut self.target, self.timeout)?;
        }
        let timeout = self.timeout;
        self.comparisons += self.workload.check_replicas(&mut self.target, timeout)?;
        self.damage.check_saved_blocks(&self.workload);
        self.check_orphans()?;
        self.workload
            .check_spares(&mut self.target, timeout, true)?;
        drop(monitor);
        if !journal.has_violations() {
            let deleted = self.workload.delete_all(&mut self.target, self.timeout);
            self.workload.judge(deleted, Check::Orphans, self.timeout)?;
        }
        self.check_orphans()
    }

    fn step(&mut self, step: &Step) -> Result<(), CodedError> {
        let (workload, target) = (&mut self.workload, &mut self.target);
        workload.operations.count_attempt(step);
        match &step.action {
            Action::Wait(time) => target.sleep(*time),
            Action::Roll if target.roll.is_some() => Ok(()),
            Action::Roll => {
                target.roll = Some(Roll::new(&target.lab)?);
                target.sleep(Duration::ZERO)
            }
            Action::UpgradeCluster => workload.step(target, step, Kind::Operation, |_, t| {
                self.binaries.upgrade(t)
            }),
            Action::Pool(change, node) => workload.step(target, step, Kind::Operation, |w, t| {
                let node = w.resolve(t, node)?;
                pool_files::perform(t, *change, &node)
            }),
            Action::Image(method, node, until) => {
                workload.step(target, step, Kind::Operation, |w, t| {
                    let node = w.resolve(t, node)?;
                    self.images.add(t, &node, *method, *until, w.timeout)
                })
            }
            Action::Target(change) => workload.step(target, step, change.event_kind(), |w, t| {
                w.change_target(&t.api(), *change, &step.text)
            }),
            Action::Heal => workload
                .backups
                .set_away(false)
                .and_then(|()| target.heal()),
            Action::Check => {
                self.check(false)?;
                self.hook
                    .run(&mut self.target, &self.workload.journal, "check")
            }
            Action::Operation(operation) => workload.step(target, step, Kind::Operation, |w, t| {
                w.perform(t, operation)
            }),
            Action::WaitWrites { vm, node } => workload.step(target, step, Kind::Check, |w, t| {
                w.wait_writes(t, vm, node.as_ref())
            }),
            Action::WaitReplicas { .. }
            | Action::WaitFailover(_)
            | Action::WaitTakeover(_)
            | Action::Expect(..)
            | Action::Hook(_)
            | Action::Replica(ReplicaStep {
                kind: ReplicaStepKind::Revert,
                ..
            }) if self.has_skipped_fault => {
                workload.journal.note(&format!("skipped: {}", step.text));
                Ok(())
            }
            Action::Expect(vm, outcomes) => {
                workload.step(target, step, Kind::Check, |w, t| w.expect(t, vm, outcomes))
            }
            Action::Hook(point) => self.hook.run(target, &workload.journal, point),
            Action::WaitReplicas { vm, state } => {
                workload.step(target, step, Kind::Check, |w, t| {
                    w.wait_replicas(t, vm, *state)
                })
            }
            Action::WaitStandby(vm) => {
                workload.step(target, step, Kind::Check, |w, t| w.wait_standby(t, vm))
            }
            Action::WaitTakeover(vm) => {
                workload.step(target, step, Kind::Check, |w, t| w.wait_takeover(t, vm))
            }
            Action::WaitReachable(vm) => {
                workload.step(target, step, Kind::Check, |w, t| w.wait_reachable(t, vm))
            }
            Action::WaitProtectedVms => {
                workload.step(target, step, Kind::Check, |w, t| w.wait_protected_vms(t))
            }
            Action::HogCpu(time) => workload.step(target, step, Kind::Check, |_, t| {
                crate::claims::hog_cpu(t, *time)
            }),
            Action::RotData { blocks, seed } => workload.step(target, step, Kind::Check, |w, t| {
                crate::rot::perform(w, t, *blocks, *seed)
            }),
            Action::PauseHa(time) => workload.step(target, step, Kind::Operation, |_, t| {
                ha_pause::pause(t, *time)
            }),
            Action::ResumeHa { is_forced } => {
                workload.step(target, step, Kind::Operation, |_, t| {
                    ha_pause::resume(t, *is_forced)
                })
            }
            Action::WaitFailover(vm) => {
                let fault = target.oldest_fault();
                workload.step(target, step, Kind::Check, |w, t| {
                    w.wait_failover(t, vm, fault.as_ref())
                })
            }
            Action::Replica(replica) => {
                workload.step(target, step, damage::event_kind(replica), |w, t| {
                    self.damage.perform(w, t, replica, &step.text, self.timeout)
                })
            }
            Action::Fault(fault)
                if !can_inject(&target.lab, self.file_system, workload.has_lan, fault.kind) =>
            {
                self.has_skipped_fault = true;
                workload.journal.note(&format!("skipped: {}", step.text));
                Ok(())
            }
            Action::Fault(fault) => workload.step(target, step, Kind::Fault, |w, t| {
                t.inject(w, fault, &step.text)
            }),
        }
    }

    fn check(&mut self, is_last: bool) -> Result<(), CodedError> {
        let (workload, target, timeout) = (&mut self.workload, &mut self.target, self.timeout);
        workload.backups.set_away(false)?;
        target.heal()?;
        self.has_skipped_fault = false;
        let roll_timeout = timeout * target.lab.names().len() as u32;
        let rolled = retry(target, roll_timeout, |target| {
            target
                .roll
                .as_ref()
                .map_or(Ok(()), |roll| Err(Failure::Step(roll.describe())))
        });
        workload.judge(rolled, Check::Recovery, roll_timeout)?;
        target.roll = None;
        if target.claims.is_ha_paused() {
            let resumed = retry(target, timeout, |target| ha_pause::resume(target, false));
            workload.judge(resumed, Check::Recovery, timeout)?;
        }
        workload.restore_resync_rate(target, timeout)?;
        workload.check_operations(target, timeout)?;
        workload.end_rescues(target, timeout)?;
        workload.check_retained(target, timeout)?;
        workload.check_copies(target, timeout, is_last)?;
        let recovered = workload.check_recovery(target, timeout)?;
        if let (Some(time), Some(_)) = (recovered, target.healed.take()) {
            workload.recoveries_ms.push(time.as_secs_f64() * 1e3);
        }
        self.comparisons += workload.check_replicas(target, timeout)?;
        self.damage.check_saved_blocks(workload);
        workload.check_spares(target, timeout, false)?;
        self.images.check(workload, target, timeout)?;
        if recovered.is_some() && self.file_system == FileSystem::PoolFile {
            let complete = retry(target, timeout, |target| pool_files::check(target));
            workload.judge(complete, Check::Recovery, timeout)?;
        }
        target.claims.set_recovered();
        if recovered.is_none() || !(workload.with_nics || workload.has_lan) {
            return Ok(());
        }
        let mut passed = BTreeSet::new();
        let echoed = retry(target, timeout, |target| {
            echo::check(&target.lab, &workload.vms(target)?, &mut passed)
        });
        self.echoes += passed.len() as u64;
        let judged = workload.judge(echoed, Check::Network, timeout);
        judged.map(drop)
    }

    fn check_orphans(&mut self) -> Result<(), CodedError> {
        if self.workload.journal.has_violations() {
            return Ok(());
        }
        let timeout = self.timeout;
        let clean = retry(&mut self.target, timeout, |target| {
            let api = target.api();
            let vms = api.list::<Guest>().wait()?.items;
            let volumes = api.list::<Volume>().wait()?.items;
            // A retained copy is no orphan as long as the cluster can delete its file.
            let copies = api.list::<RetainedCopy>().wait()?.items;
            for copy in copies.iter().filter(|copy| !copy.deleting) {
                api.delete::<RetainedCopy>(&copy.id).wait()?;
            }
            let mut found = orphans::find(&target.lab, &vms, &volumes);
            if let Some(ceph) = target.lab.ceph() {
                found.extend(orphans::rbd_images(ceph, &volumes)?);
            }
            if !found.is_empty() {
                target.sleep(Duration::from_millis(200))?;
            }
            require(found.is_empty(), || found.join(", "))
        });
        self.workload
            .judge(clean, Check::Orphans, timeout)
            .map(drop)
    }

    fn check_panics(&self) {
        for (index, name) in self.target.lab.names().iter().enumerate() {
            let log = fs::read(self.target.lab.log(index)).unwrap_or_default();
            let log = String::from_utf8_lossy(&log);
            let mut lines = log.lines().skip_while(|line| !line.contains("panicked at"));
            if let Some(place) = lines.next() {
                let message = format!("node {name}: {place} {}", lines.next().unwrap_or_default());
                self.workload.journal.violation(Check::Panics, message);
            }
        }
    }
}
