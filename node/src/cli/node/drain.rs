//! `godwit node drain` and `godwit node restore`: empty a node for maintenance, and bring its guests back.

use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use clap::Args;
use godwit_client::{Call, Client, Document, Subject};
use godwit_proto::api::{
    DrainEffect, Failure, Migration, Node, NodeState, Operation, OperationState, OperationStatus,
    PrepareDrain, Reason, Restore, ReturnState, Scheduling, StartDrain, StartRestore, Survival,
    Written,
};
use godwit_proto::cluster::{FeatureLevel, Preparation};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::migrate::Terms;

use godwit_system::size::{Size, bytes};

use super::drain_plan::plan_text;
use super::drain_switchovers::Switchovers;
use super::{drain_volumes, prepare_drain};
use crate::cli::common::find::Purpose;
use crate::cli::common::session::{LOOK_EVERY, Session};
use crate::cli::common::terms::TransportArg;
use crate::cli::common::waiting::{Wait, check_timeout, tell_on_interrupt};

/// How long a drain may stand still before the command gives up, if moves have failed: long enough for three tries.
const STANDSTILL: Duration = Duration::from_secs(18);
/// The same if there is no place for the guests that are left.
const STANDSTILL_WITHOUT_PLACE: Duration = Duration::from_secs(3);
/// How long to wait for the vote of a drained node to move.
const VOTE_TIME: Duration = Duration::from_secs(10);

/// Pauses, resumes or aborts an operation.
type Action = fn(&Client, &str) -> Call<Written<Operation>>;

#[derive(Args, Debug)]
pub(crate) struct Drain {
    /// Node name or ID
    #[arg(value_name = "NODE")]
    node: String,
    /// Show the target node for each VM without changing anything
    #[arg(long, visible_alias = "dry-run", group = "what")]
    plan: bool,
    /// Copy the VMs' disks and memory to their targets in the background, so that a later drain sends only changes. With
    /// --plan, show how far that is; with --abort, release the copies
    #[arg(long, conflicts_with_all = ["pause", "resume", "force", "skip_stopped", "move_replicas", "stop_blocked", "parallel", "urgent", "transport", "retain"])]
    prepare: bool,
    /// With --prepare, release the copies after this many seconds if the node was not drained [default: 86400]
    #[arg(
        long,
        value_name = "SECONDS",
        requires = "prepare",
        conflicts_with = "what"
    )]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=i64::from(Preparation::MAX_LIFETIME_S)))]
    expire_after: Option<u32>,
    /// Pause the drain; migrations in progress complete, but no new ones start
    #[arg(long, group = "what")]
    pause: bool,
    /// Resume a paused drain
    #[arg(long, group = "what")]
    resume: bool,
    /// Abort the drain; VMs stay where they are, and the node stays cordoned
    #[arg(long, group = "what")]
    abort: bool,
    /// Drain the node even if this uses capacity reserved for failover (N+1)
    #[arg(long, conflicts_with = "what")]
    force: bool,
    /// Leave the local disks of stopped VMs on the node
    #[arg(long, conflicts_with = "what")]
    skip_stopped: bool,
    /// Also move all replicas of local volumes to other nodes, so that none is degraded while the node is down
    #[arg(long, conflicts_with_all = ["skip_stopped", "pause", "resume", "abort"])]
    move_replicas: bool,
    /// Shut down the VMs that cannot migrate, and force them off after SECONDS (default 120). They keep their disks, and start
    /// again when their node is uncordoned or restored
    #[arg(long, value_name = "SECONDS", num_args = 0..=1, require_equals = true, default_missing_value = "120")]
    #[arg(value_parser = clap::value_parser!(u32).range(..=86_400), conflicts_with_all = ["pause", "resume", "abort"])]
    stop_blocked: Option<u32>,
    /// Return once the drain has started, without waiting for the node to be empty
    #[arg(long, alias = "no-wait", conflicts_with_all = ["wait", "timeout"])]
    detach: bool,
    /// Wait until the node is empty, even while the remaining VMs cannot migrate
    #[arg(long)]
    wait: bool,
    /// Stop waiting after this many seconds; the drain continues
    #[arg(long, value_name = "SECONDS")]
    timeout: Option<u64>,
    /// Maximum concurrent migrations, subject to the cluster's limits
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    parallel: Option<u32>,
    /// Bandwidth limit per migration, in bytes per second; accepts K, M or G. With --prepare, the limit for all copies [default: 24M]
    #[arg(long, value_name = "SIZE")]
    bandwidth: Option<Size>,
    /// Do not yield CPU time to VMs; the drain completes sooner on busy nodes, but slows their VMs
    #[arg(long, conflicts_with = "what")]
    urgent: bool,
    /// Protocol for memory pages; tcp falls back to quic with a warning if it is unavailable [default: quic, or the cluster's setting]
    #[arg(long, value_name = "PROTOCOL", conflicts_with = "what")]
    transport: Option<TransportArg>,
    /// How long the node retains the memory of migrated VMs, so that `godwit node restore` transfers only changed pages.
    /// The memory is released earlier if the node runs low. VMs with unreplicated local disks are not retained
    #[arg(long, value_name = "SECONDS", default_value_t = 3600)]
    retain: u64,
}

#[derive(Args, Debug)]
pub(crate) struct BringBack {
    /// Node name or ID
    #[arg(value_name = "NODE")]
    node: String,
    #[command(flatten)]
    wait: Wait,
}

/// Notices that a drain cannot continue by itself.
pub(super) struct Standstill {
    last_progress: Instant,
}

impl Standstill {
    pub(super) fn new() -> Self {
        Self {
            last_progress: Instant::now(),
        }
    }

    /// Whether the drain has been blocked for too long. `failures` are the reasons.
    pub(super) fn has_lasted<'a>(
        &mut self,
        is_blocked: bool,
        mut failures: impl Iterator<Item = &'a Failure>,
    ) -> bool {
        if !is_blocked {
            self.last_progress = Instant::now();
        }
        let no_place = ErrorCode::Unschedulable.exit_code();
        let limit = match failures.all(|failure| failure.code == no_place) {
            true => STANDSTILL_WITHOUT_PLACE,
            false => STANDSTILL,
        };
        self.last_progress.elapsed() >= limit
    }
}

impl Drain {
    pub(crate) fn execute(&self, session: &mut Session) -> Result<(), CodedError> {
        let name = &session.find::<Node>(&self.node, Purpose::End)?;
        match (self.prepare, self.plan, self.abort) {
            (false, ..) => {}
            (true, true, _) => return prepare_drain::show(session, name),
            (true, _, true) => return prepare_drain::abort(session, name),
            (true, ..) => {
                let request = PrepareDrain {
                    bandwidth_cap: self.bandwidth.map(|size| size.0),
                    lifetime_seconds: self.expire_after,
                };
                let waiting = prepare_drain::Waiting {
                    detach: self.detach,
                    waits_for_blocked: self.wait,
                    timeout: self.timeout,
                };
                return prepare_drain::begin(session, name, &request, waiting);
            }
        }
        if self.plan {
            let plan = session
                .client
                .plan_drain(name)
                .move_replicas(self.move_replicas);
            return session.show(plan, plan_text);
        }
        let actions: [(bool, Action, &str); 3] = [
            (self.pause, Client::pause_operation, "is paused"),
            (self.resume, Client::resume_operation, "has resumed"),
            (
                self.abort,
                Client::abort_operation,
                "was aborted; the node stays cordoned",
            ),
        ];
        for (asked, action, done) in actions {
            if asked {
                let operation = drained_by(session, name)?;
                let changed = action(&session.client, &operation).raw().wait()?;
                return session.done(&changed, &format!("the drain of node {name} {done}"));
            }
        }
        let request = StartDrain {
            plan: None,
            parallel: self.parallel,
            move_replicas: self.move_replicas,
            stopped_vms: !self.skip_stopped && migrates_stopped_vms(&session.client)?,
            terms: Terms {
                bandwidth_cap: self.bandwidth.map(|size| size.0),
                retain_ms: (self.retain > 0).then_some(self.retain * 1000),
                urgent: session.urgency(self.urgent)?,
                transport: session.transport(self.transport.map(Into::into))?,
                ..Terms::default()
            },
            stop_blocked_seconds: self.stop_blocked,
        };
        let switchovers = Switchovers::before_drain(session, name);
        let drain = session
            .client
            .drain_node(name, &request)
            .force(self.force)
            .raw();
        let changed = match drain.wait() {
            // The drain may be that of a command that was interrupted: this one then goes on watching it.
            Err(error) if error.code() == ErrorCode::InUse => match drained_by(session, name) {
                Ok(operation) => {
                    let text = format!("node {name} is already being drained");
                    let current: Operation = session.get(&operation)?;
                    if self.move_replicas
                        && current.replicas_left.is_none()
                        && current.ended.is_none()
                    {
                        let fix = "wait for that drain or abort it, then use --move-replicas";
                        return Err(CodedError::new(ErrorCode::InUse, text).with_fix(fix));
                    }
                    session.say(&text);
                    if request.terms.urgent
                        || request.terms.transport.is_some()
                        || self.parallel.is_some()
                        || self.bandwidth.is_some()
                        || self.skip_stopped
                    {
                        session.say("--parallel, --bandwidth, --skip-stopped, --urgent and --transport do not change a drain in progress; use --abort, then drain again");
                    }
                    session.client.show::<Operation>(&operation).raw().wait()?
                }
                // That drain has ended since the refusal.
                Err(since) if since.code() == ErrorCode::WrongState => drain.wait()?,
                Err(_) => return Err(error.into()),
            },
            begun => begun?,
        };
        let warnings = changed["warnings"].as_array().into_iter().flatten();
        let warnings: Vec<String> = warnings
            .filter_map(|text| text.as_str().map(str::to_owned))
            .collect();
        session.warn(&warnings);
        match self.detach {
            true => session.done(&changed, &format!("node {name} is being drained")),
            false => {
                let how = format!(
                    "follow it with `godwit node drain {name}`, or add --abort to abort it"
                );
                let words = tell_on_interrupt(session, how);
                let followed = follow(session, name, self.wait, self.timeout);
                drop(words);
                // Also if another VM has blocked the drain.
                switchovers.warn(session);
                followed?;
                let line = match warn_before_stop(session, name) {
                    false => format!("node {name} is empty"),
                    true => format!("no VMs are running on node {name}"),
                };
                session.done(&changed, &line)
            }
        }
    }
}

/// Reports the progress of a drain until the node is empty. Unless it is to `wait`, it gives up when only blocked VMs remain.
pub(crate) fn follow(
    session: &Session,
    name: &str,
    wait: bool,
    timeout: Option<u64>,
) -> Result<(), CodedError> {
    let (begun, mut standstill, mut told) = (Instant::now(), Standstill::new(), String::new());
    let show_node = session.client.show::<Node>(name);
    let canceled = || {
        let message = format!("node {name} is no longer being drained");
        Err(CodedError::new(ErrorCode::Cancelled, message)
            .with_fix("see `godwit event watch` for the user who ended the drain"))
    };
    let node = session.poll(&show_node)?;
    let Scheduling::Draining { operation: id } = &node.scheduling else {
        return match node.guests + node.serves {
            0 => Ok(()),
            _ => canceled(),
        };
    };
    let record = session.follower().follow(Subject::Drain(id), |record| {
        let mut now = session.poll(&show_node)?;
        let operation: Operation = session.poll(&session.client.show(id))?;
        if operation.ended.is_some() {
            return Ok(ControlFlow::Continue(()));
        }
        // Only the operation counts stopped VMs.
        let running = now.guests;
        let left = operation.guests_total.zip(operation.guests_moved);
        now.guests = left
            .map_or(0, |(total, moved)| total.saturating_sub(moved))
            .max(now.guests);
        let mut standing = left_of(&now, Some(&operation));
        // Otherwise these begin with the blockers.
        if operation.blockers.is_empty() && operation.volume_blockers.is_empty() {
            let reasons = record
                .waits_for
                .iter()
                .filter(|_| begun.elapsed() >= STANDSTILL_WITHOUT_PLACE);
            standing.extend(reasons.flat_map(|reason| ["\n  ", reason]));
        }
        if standing != told {
            session.say(&standing);
            told = standing;
        }
        let paused = operation.state == OperationState::Paused;
        let will_stop = operation.stop_blocked_seconds.is_some()
            && now.state != NodeState::Lost
            && (running > 0 || operation.replicas_left.is_none());
        let all_held =
            !will_stop && operation.blockers.len() as u64 >= now.guests && now.guests > 0
                || drain_volumes::are_all_blocked(&operation, now.guests);
        let volumes = operation.volume_blockers.iter().map(|one| &one.failure);
        let failures = operation.blockers.iter().map(|one| &one.failure);
        // First, so that a short --timeout has its exit code also when the answers were slow.
        check_timeout(begun, timeout, &format!("node {name} is not empty"))?;
        if !wait && standstill.has_lasted(all_held || paused, failures.chain(volumes)) {
            return Err(held_up(name, &now, running, &operation));
        }
        Ok(ControlFlow::Continue(()))
    })?;
    warn_of_lost_handovers(session, id);
    match record.state {
        OperationStatus::Succeeded => Ok(()),
        _ => canceled(),
    }
}

/// A VM whose target died in the handover has left the node too, but has probably restarted.
fn warn_of_lost_handovers(session: &Session, drain: &str) {
    let page = session.poll(&session.client.list::<Migration>().stale(true));
    if let Err(error) = &page {
        session.warn(&[format!(
            "cannot tell whether every VM migrated live: {}; check with `godwit migration list`",
            error.message
        )]);
    }
    for migration in page.into_iter().flat_map(|page| page.items) {
        if matches!(&migration.reason, Reason::Drain { operation } if operation == drain)
            && let Some(failure) = migration.failure
            && failure.code == ErrorCode::Unconfirmed.exit_code()
        {
            let (vm, cause) = (migration.guest.name, failure.message);
            session.warn(&[format!("VM {vm} may have restarted: {cause}")]);
        }
    }
}

/// Waits until the node's vote has moved, and reports what stopping the node would still cost. Returns whether
/// disks of stopped VMs or replicas of degraded volumes stay on it.
fn warn_before_stop(session: &Session, name: &str) -> bool {
    let begun = Instant::now();
    // The drain has succeeded, also if an older node cannot plan one.
    while let Ok(plan) = session.client.plan_drain(name).stale(true).wait() {
        if plan.moves_vote && begun.elapsed() < VOTE_TIME {
            std::thread::sleep(LOOK_EVERY);
            continue;
        }
        if plan.moves_vote {
            session.warn(&[format!(
                "node {name} is still a voter; check `godwit cluster status` before you stop it"
            )]);
        }
        session.warn(&plan.warnings);
        return plan.stopped_guests > 0
            || plan
                .volumes
                .iter()
                .any(|one| one.effect == DrainEffect::Degraded);
    }
    false
}

/// Whether drains migrate stopped VMs. If not, the daemon may be too old to accept `stopped_vms`.
fn migrates_stopped_vms(client: &Client) -> Result<bool, CodedError> {
    Ok(client.cluster_status().wait()?.feature_level >= Some(FeatureLevel::COMMITTED.0))
}

/// The operation that drains a node.
fn drained_by(session: &mut Session, name: &str) -> Result<String, CodedError> {
    let node: Node = session.get(name)?;
    match node.scheduling {
        Scheduling::Draining { operation } => Ok(operation),
        _ => {
            let text = format!("node {name} is not being drained");
            Err(CodedError::new(ErrorCode::WrongState, text))
        }
    }
}

/// The error for a drain that cannot go on by itself.
fn held_up(name: &str, node: &Node, running: u64, operation: &Operation) -> CodedError {
    let left = node.guests;
    if let (0, Some(replicas @ 1..)) = (left, operation.replicas_left) {
        return drain_volumes::stalled(name, operation, replicas);
    }
    let total = operation.guests_total.unwrap_or(left);
    if operation.state == OperationState::Paused {
        let text = format!("the drain of node {name} is paused, with {left} of {total} VMs left");
        return CodedError::new(ErrorCode::WrongState, text).with_fix(format!(
            "resume it with `godwit node drain {name} --resume`"
        ));
    }
    if node.state == NodeState::Lost {
        let text = format!("node {name} is down, and {left} of its {total} VMs cannot migrate");
        return CodedError::new(ErrorCode::NodeNotReady, text).with_fix(format!(
            "start the node; if it will stay off, run `godwit node remove {name} --force`"
        ));
    }
    let code = operation.blockers.first().map(|first| first.failure.code);
    let code = code.and_then(ErrorCode::from_number);
    let (state, skip) = match running == left {
        true => ("still running", ""),
        false => (
            "still",
            ". A new drain with --skip-stopped leaves stopped VMs in place",
        ),
    };
    let text = format!("{left} of {total} VMs are {state} on node {name}");
    let mut error = CodedError::new(code.unwrap_or(ErrorCode::Unschedulable), text);
    error.causes = held_up_by(Some(operation)).collect();
    error.with_fix(format!(
        "resolve the blockers; the drain then continues automatically. Follow it with \
         `godwit node drain {name}`, or add --abort to abort it. With --stop-blocked, it shuts down the VMs that \
         cannot migrate until the node is uncordoned{skip}"
    ))
}

/// The guests that are left on a node, and the reasons.
fn left_of(node: &Node, drain: Option<&Operation>) -> String {
    let name = &node.name;
    let total = drain.and_then(|drain| drain.guests_total);
    let replicas = drain.and_then(|drain| drain.replicas_left).unwrap_or(0);
    let mut text = match (node.guests, node.serves, total) {
        (0, 0, _) if replicas > 0 => format!("replicas left on node {name}: {replicas}"),
        (0, serves, _) => {
            format!("migrated VMs that still have memory on node {name}: {serves}")
        }
        (guests, _, None) => format!("VMs left on node {name}: {guests}"),
        (guests, _, Some(total)) => {
            format!("VMs left on node {name}: {guests} of {}", total.max(guests))
        }
    };
    for departure in drain.into_iter().flat_map(|drain| &drain.departures) {
        let (guest, target) = (&departure.guest.name, &departure.target.name);
        let (planned, reason) = (&departure.planned.name, &departure.reason);
        text.push_str(&format!(
            "\n  {guest} will migrate to {target} instead of {planned}: {reason}"
        ));
    }
    for reason in held_up_by(drain) {
        text.push_str(&format!("\n  {reason}"));
    }
    text
}

/// Why VMs and replicas are not moved away.
pub(crate) fn held_up_by(drain: Option<&Operation>) -> impl Iterator<Item = String> {
    let blockers = drain.into_iter().flat_map(|drain| &drain.blockers);
    let volumes = drain
        .into_iter()
        .flat_map(|drain| &drain.volume_blockers)
        .map(|blocker| {
            let error = CodedError::from(blocker.failure.clone());
            format!("volume {} cannot move: {error}", blocker.volume.name)
        });
    let vms = blockers.map(|blocker| {
        let error = CodedError::from(blocker.failure.clone());
        format!("{} cannot migrate: {error}", blocker.guest.name)
    });
    vms.chain(volumes)
}

/// What the loss of a node would mean, in one line.
pub(crate) fn survival(survival: &Survival) -> String {
    match &survival.summary {
        Some(summary) => crate::cli::common::text::assessment(summary),
        // An older daemon.
        None if survival.survives_loss => "sufficient".into(),
        None => format!(
            "insufficient: short by {} of memory",
            bytes(survival.missing_bytes)
        ),
    }
}

impl BringBack {
    pub(crate) fn execute(&self, session: &mut Session) -> Result<(), CodedError> {
        let name = &session.find::<Node>(&self.node, Purpose::Use)?;
        let how = if session
            .feature_level()
            .is_ok_and(|level| level >= FeatureLevel::HEALTH)
        {
            let id = format!("node-restore-{}", session.get::<Node>(name)?.name);
            format!(
                "follow it with `godwit operation wait {id}`, or cancel it with `godwit operation cancel {id}`"
            )
        } else {
            format!(
                "follow it with `godwit node restore {name}`, or cancel it with `godwit node cordon {name}`"
            )
        };
        let request = StartRestore::default();
        let changed = session.change(session.client.restore_node(name, &request))?;
        if self.wait.is_detached() {
            return session.done(
                &changed,
                &format!("the VMs of node {name} are migrating back"),
            );
        }
        let _words = tell_on_interrupt(session, how);
        let status = follow_restore(session, name, self.wait.timeout()).map_err(|error| {
            if error.code() != ErrorCode::NotFound {
                return error;
            }
            let text = format!("another command has canceled the restore of node {name}");
            CodedError::new(ErrorCode::Cancelled, text)
        })?;
        let guests = status.guests.iter();
        let home = guests.filter(|one| one.state == ReturnState::Home).count();
        let line = format!("VMs migrated back to node {name}: {home}");
        session.done(&status, &line)
    }
}

/// Reports the progress of a restore until it ends, and then the VMs that it has skipped.
pub(crate) fn follow_restore(
    session: &Session,
    name: &str,
    timeout: Option<u64>,
) -> Result<Document<Restore>, CodedError> {
    let begun = Instant::now();
    let (mut told, mut moved_at) = (String::new(), begun);
    let node = session.poll(&session.client.show::<Node>(name))?;
    let status = session.client.restore_status(name).document();
    // Prints the progress. Fails if only blocked VMs have remained for a while.
    let mut report = || -> Result<Document<Restore>, CodedError> {
        let now = session.poll(&status)?;
        let count = |state| now.guests.iter().filter(|one| one.state == state).count();
        let home = count(ReturnState::Home);
        let called = now.guests.len() - count(ReturnState::Elsewhere);
        let standing = format!("VMs back on node {name}: {home} of {called}");
        if standing != told {
            session.say(&standing);
            told = standing;
            moved_at = Instant::now();
        }
        let is_over = !now.guests.iter().any(|one| one.state.is_under_way());
        if is_over && home < called && moved_at.elapsed() >= STANDSTILL_WITHOUT_PLACE {
            let text = format!(
                "{} of {called} VMs cannot migrate back to node {name}",
                called - home
            );
            let mut error = CodedError::new(ErrorCode::Unschedulable, text);
            let held = now.guests.iter().filter_map(|one| one.failure.clone());
            error.causes = held
                .map(|failure| CodedError::from(failure).to_string())
                .collect();
            return Err(
                error.with_fix("resolve the blockers; the VMs then migrate back automatically")
            );
        }
        Ok(now)
    };
    let record = session
        .follower()
        .follow(Subject::NodeRestore(&node), |_| {
            report()?;
            check_timeout(
                begun,
                timeout,
                &format!("not all VMs are back on node {name}"),
            )?;
            Ok(ControlFlow::Continue(()))
        })?;
    // First, so that a canceled restore is not found, with or without a record.
    let last = report()?;
    record.result()?;
    session.warn(&record.warnings());
    Ok(last)
}
