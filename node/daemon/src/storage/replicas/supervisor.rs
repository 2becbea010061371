//! Looks after this node's replicas of one volume, and the processes that use them.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use godwit_control_plane::feature_level::requirement;
use godwit_control_plane::state::State;
use godwit_control_plane::volumes::ReplicaAction;
use godwit_mirror::control::{self, Order, ReplicaFiles, Status};
use godwit_mirror::idle;
use godwit_mirror::rules::HANG_REASON;
use godwit_proto::cluster::{
    Command, DesiredVolume, FeatureLevel, Pool, ReplicaChange, ReplicaCommand, ReplicaId,
    ReplicaProblem, ReplicaServer, Replication, VolumeReplica, WriterReport, limits,
};
use godwit_proto::id::{Epoch, Revision};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use super::hang::{DeviceActivity, HangDetector};
use super::local_writer::{LocalWriter, is_used_by_vm};
use super::primary_check::PrimaryCheck;
use super::recording::Recording;
use super::seeding::Seeding;
use super::subscriptions::Subscriptions;
use super::{Replicas, ServerProcess};
use crate::host::poll::next_poll;

/// How often processes that are not idle are polled: while one is about to report, while a VM writes to other replicas, and otherwise.
const BUSY_INTERVAL: Duration = Duration::from_millis(20);
const WRITER_INTERVAL: Duration = Duration::from_millis(200);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a proposal may take, and then its result to arrive, before it is repeated.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause before a server that has failed is started again.
const RESTART_DELAY: Duration = Duration::from_secs(10);
/// The most reports of a process at a time. It may be compromised.
const MAX_REPORTS: usize = 16;

pub(super) struct Supervisor {
    node: Arc<Replicas>,
    servers: BTreeMap<ReplicaId, ServerProcess>,
    seeding: Seeding,
    recording: Recording,
    /// Why a process could not use a replica, and when.
    failures: BTreeMap<ReplicaId, (String, Instant)>,
    /// Whether a replica's files were copied by hand or had a read error, and no scrub has begun since.
    needs_scrub: bool,
    /// The last term whose process has shown that its scrubs vote.
    voting_term: u64,
    subscriptions: Subscriptions,
    local_writer: LocalWriter,
    primary_check: PrimaryCheck,
    hang: HangDetector,
    /// Whether the VM has just reported that its primary makes no progress.
    is_stalled: bool,
}

/// One pass over the files and processes.
struct Pass<'a> {
    supervisor: &'a mut Supervisor,
    desired: &'a DesiredVolume,
    replication: &'a Replication,
    problems: Vec<(ReplicaId, ReplicaProblem)>,
    changes: Vec<ReplicaChange>,
    pause: Duration,
    /// The replicas and VM processes that were not found idle. Without any, the next pass waits for an event.
    active: usize,
}

impl Supervisor {
    pub(super) fn new(node: Arc<Replicas>, servers: BTreeMap<ReplicaId, ServerProcess>) -> Self {
        Self {
            node,
            servers,
            seeding: Seeding::default(),
            recording: Recording::default(),
            failures: BTreeMap::new(),
            needs_scrub: false,
            voting_term: 0,
            subscriptions: Subscriptions::default(),
            local_writer: LocalWriter::default(),
            primary_check: PrimaryCheck::default(),
            hang: HangDetector::default(),
            is_stalled: false,
        }
    }

    /// Runs until the volume has left the desired state.
    pub(super) async fn run(mut self, mut desired: watch::Receiver<DesiredVolume>) {
        let (mut awaited, mut quiet_until) = (Revision::new(0), Instant::now());
        let mut has_warned = false;
        loop {
            let current = desired.borrow_and_update().clone();
            let (volume, revision) = (current.volume.id, current.volume.meta.revision);
            let pass = spawn_blocking(move || (self.pass(&current), self));
            let Ok(((mut changes, pause), supervisor)) = pass.await else {
                return;
            };
            self = supervisor;
            if revision < awaited && Instant::now() < quiet_until {
                changes.clear();
            }
            for change in changes {
                let is_routine = matches!(
                    change,
                    ReplicaChange::Confirm(..)
                        | ReplicaChange::Report(_, WriterReport::Generation(..))
                );
                let command = Command::Replica(ReplicaCommand { volume, change });
                // A process does not know the cluster's level, and a rejection would delay its other reports.
                let needed = self
                    .node
                    .log
                    .with_state(|state| requirement(state, &command));
                if needed.is_some_and(|needed| needed.level > FeatureLevel::COMMITTED) {
                    if !is_routine && !std::mem::replace(&mut has_warned, true) {
                        tracing::warn!(%volume, "the replicas differ; their scrub or resync waits until all nodes are upgraded");
                    }
                    continue;
                }
                match timeout(COMMIT_TIMEOUT, self.node.log.propose_as_node(command)).await {
                    Ok(Ok(applied)) => {
                        (awaited, quiet_until) =
                            (applied.revision, Instant::now() + COMMIT_TIMEOUT);
                    }
                    Ok(Err(error)) => {
                        tracing::debug!(%error, %volume, "a change of replicas was not committed");
                        (awaited, quiet_until) = (
                            awaited.max(revision.next()),
                            Instant::now() + WRITER_INTERVAL,
                        );
                    }
                    Err(_) => break,
                }
            }
            let due = async {
                match pause {
                    Some(pause) => sleep(pause).await,
                    None => tokio::select! {
                        () = next_poll(idle::CHECK_INTERVAL) => {}
                        () = self.subscriptions.signaled() => {}
                    },
                }
            };
            tokio::select! {
                () = due => {}
                changed = desired.changed() => if changed.is_err() { break },
            }
        }
        // A daemon that shuts down aborts this task, but may drop the sender first. Its servers must keep running.
        sleep(POLL_INTERVAL).await;
        spawn_blocking(move || self.servers.into_values().for_each(ServerProcess::stop));
    }

    /// Returns what to propose, and when to look again unless the volume is idle.
    fn pass(&mut self, desired: &DesiredVolume) -> (Vec<ReplicaChange>, Option<Duration>) {
        self.subscriptions.begin_pass();
        let Some(replication) = desired.volume.mirrored() else {
            return (Vec::new(), None);
        };
        let (me, is_erasing) = (self.node.me, desired.volume.erasing);
        // A single replica needs a server only for a scrub, for its digests, or to confirm that it works, so that the others can be deleted.
        let must_confirm = replication.writer.epoch.is_none()
            && !replication.is_primary_confirmed()
            && !replication.removed.is_empty();
        let must_scrub = replication.writer.epoch.is_none() && replication.scrub.is_requested;
        let must_record = self.recording.update(&self.node, desired, replication);
        let needs_server =
            (replication.replicas.len() > 1 || must_confirm || must_scrub || must_record)
                && !is_erasing;
        let unneeded = self.servers.extract_if(.., |id, _| {
            !needs_server || replication.replica(*id).is_none()
        });
        unneeded.for_each(|(_, server)| server.stop());
        self.failures
            .retain(|_, (_, at)| needs_server && at.elapsed() < RESTART_DELAY);
        self.seeding.follow(replication);
        let mut pass = Pass {
            supervisor: self,
            desired,
            replication,
            problems: Vec::new(),
            changes: Vec::new(),
            pause: POLL_INTERVAL,
            active: 0,
        };
        for replica in replication
            .replicas
            .iter()
            .filter(|replica| replica.node == me && !is_erasing)
        {
            pass.active += 1;
            // The files of the previous replica have the same names.
            if replication
                .removed
                .iter()
                .all(|old| (old.node, old.pool) != (me, replica.pool))
            {
                pass.check(replica, needs_server);
            }
        }
        pass.call_vm();
        // A worker may not request one.
        pass.supervisor.needs_scrub &= replication.can_scrub()
            && !replication.scrub.is_requested
            && replication.in_sync().count() > 1
            && !me.is_worker();
        if pass.supervisor.needs_scrub && replication.successor.is_none() {
            pass.changes.push(ReplicaChange::Scrub);
        }
        replication
            .removed
            .iter()
            .filter(|old| old.node == me && desired.may_erase)
            .for_each(|old| pass.erase(old));
        let is_idle = pass.active == 0
            && pass.pause > BUSY_INTERVAL
            && pass.changes.is_empty()
            && pass.supervisor.failures.is_empty()
            && replication.successor.is_none()
            && replication.removed.iter().all(|old| old.node != me);
        (pass.changes, (!is_idle).then_some(pass.pause))
    }
}

impl<'a> Pass<'a> {
    fn check(&mut self, replica: &VolumeReplica, needs_server: bool) {
        let Some(pool) = self.pool(replica) else {
            return;
        };
        let (id, writer) = (replica.id, self.replication.writer);
        let (node, files) = (&self.supervisor.node, (pool, &self.desired.volume, replica));
        if let Some(bytes) = super::seeding::bytes_to_yield(node, files, &mut self.pause) {
            self.changes.push(ReplicaChange::Yield(id, bytes));
            // The writer would wait for one that is in sync.
            if !replica.is_in_sync() {
                return self.stop_server(id);
            }
        }
        let is_in_use =
            writer.replica == id && writer.epoch.is_some() && self.replication.replicas.len() > 1;
        let checked = match is_in_use {
            true => self.supervisor.primary_check.run(node, files),
            false => Some(
                self.supervisor
                    .seeding
                    .check_replica(node, files, &mut self.pause),
            ),
        };
        let Some(checked) = checked else { return };
        let failure = self.supervisor.failures.get(&id).cloned();
        self.supervisor.needs_scrub |= checked == Ok(ReplicaAction::Rebind);
        if checked != Ok(ReplicaAction::Use) || failure.is_some() {
            self.stop_server(id);
        }
        let mut problem = match (checked, failure) {
            (Err(problem), _) => {
                self.problems.push((id, problem.clone()));
                problem
            }
            (Ok(_), Some((reason, _))) => ReplicaProblem {
                reason,
                is_lost: false,
            },
            (Ok(ReplicaAction::Wait), None) => return,
            // Its server would only hang too. The next writer gets one.
            (Ok(_), None) if is_in_use && self.supervisor.is_stalled => return,
            (Ok(_), None) if is_in_use && !replica.is_in_sync() => {
                if replica.problem.is_some() {
                    self.changes.push(ReplicaChange::Available(id, None));
                }
                return;
            }
            (Ok(_), None) => {
                let writer = self.supervisor.local_writer;
                let has_server = self.supervisor.servers.contains_key(&id);
                // A daemon that has restarted asks the VM first.
                if writer == LocalWriter::Unknown
                    && !has_server
                    && is_used_by_vm(self.replication, id)
                {
                    self.pause = BUSY_INTERVAL;
                    return;
                }
                let stop_at = writer.stops_server_at(self.replication, id);
                let server =
                    if needs_server && stop_at.is_none_or(|at| has_server && Instant::now() < at) {
                        self.active += usize::from(stop_at.is_some());
                        self.call_server(id)
                    } else {
                        self.stop_server(id);
                        self.active -= 1;
                        // With an address in the log, the next writer waits for the new server instead of dropping this replica.
                        replica.server.clone().filter(|_| needs_server)
                    };
                let is_logged =
                    replica.is_created && replica.problem.is_none() && replica.server == server;
                if !is_logged && server.is_some() == needs_server {
                    self.changes.push(ReplicaChange::Available(id, server));
                } else if is_logged && self.replication.unconfirmed.contains(&id) {
                    self.changes
                        .push(ReplicaChange::Confirm(id, self.replication.version));
                }
                return;
            }
        };
        problem.reason = problem.reason
            [..problem.reason.floor_char_boundary(limits::MAX_TEXT_BYTES)]
            .replace(char::is_control, " ");
        // A primary stays in the in-sync set until another replica has taken over.
        let must_leave = problem.is_lost
            && replica.is_in_sync()
            && self
                .replication
                .writers()
                .all(|writer| writer.replica != id);
        if replica.problem.as_ref() != Some(&problem) || must_leave {
            self.changes.push(ReplicaChange::Unavailable(id, problem));
        }
    }

    /// Starts the replica's server if necessary, and returns its address if it responds.
    fn call_server(&mut self, id: ReplicaId) -> Option<ReplicaServer> {
        if !self.supervisor.servers.contains_key(&id) {
            let started = ServerProcess::start(&self.supervisor.node, self.desired.volume.id, id);
            let server = started
                .map_err(|error| {
                    self.fail(id, format!("cannot start the replica's server: {error}"));
                })
                .ok()?;
            self.supervisor.servers.insert(id, server);
        }
        let dir = self.supervisor.servers.get(&id)?.dir.clone();
        let own_address = self.supervisor.node.guests.address();
        let is_outdated = |server: &ReplicaServer| {
            server
                .address
                .parse::<SocketAddr>()
                .is_ok_and(|found| found.ip() != own_address)
        };
        match self.call(&dir, None, &[id]) {
            // The server has outlived a change of the node's address.
            Ok(status) if status.server.as_ref().is_some_and(is_outdated) => {
                self.stop_server(id);
                None
            }
            // It has outlived the upgrade, and its scrubs would overwrite the majority.
            Ok(Status {
                has_generations: false,
                failure: None,
                ..
            }) if self.replication.successor.is_none()
                && self.supervisor.node.log.with_state(State::has_level_4) =>
            {
                self.stop_server(id);
                self.pause = BUSY_INTERVAL;
                None
            }
            Ok(status) => status.server.filter(|_| status.failure.is_none()),
            Err(error) => {
                if matches!(
                    error.kind(),
                    io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused
                ) {
                    tracing::info!(volume = %self.desired.volume.id, "a replica's server has exited; restarting it");
                    self.stop_server(id);
                    self.pause = self.pause.min(WRITER_INTERVAL);
                }
                None
            }
        }
    }

    fn call_vm(&mut self) {
        let (node, replication) = (self.supervisor.node.clone(), self.replication);
        let is_here = |id| {
            replication
                .replica(id)
                .is_some_and(|replica| replica.node == node.me)
        };
        let writers: Vec<_> = replication
            .writers()
            .filter(|writer| writer.epoch.is_some() && is_here(writer.replica))
            .collect();
        // A process that is starting waits for its first order. A migration's target starts once its replica is in sync.
        let is_in_sync = |id| {
            replication
                .replica(id)
                .is_some_and(VolumeReplica::is_usable)
        };
        if writers
            .iter()
            .any(|writer| writer.certificate.is_none() && is_in_sync(writer.replica))
        {
            self.pause = BUSY_INTERVAL;
        } else if !writers.is_empty() && replication.replicas.len() > 1 {
            self.pause = self.pause.min(WRITER_INTERVAL);
        }
        let mut responding = None;
        self.supervisor.is_stalled = false;
        let attached = self.desired.volume.attached.into_iter();
        for (epoch, dir) in attached.flat_map(|guest| node.guests.directories(guest)) {
            let own: Vec<_> = writers
                .iter()
                .filter(|writer| writer.epoch == Some(epoch))
                .map(|writer| writer.replica)
                .collect();
            self.active += 1;
            match self.call(&dir, Some(epoch), &own) {
                Ok(_) if replication.writer.epoch == Some(epoch) => {
                    responding = Some(replication.writer.term);
                }
                Ok(_) => {}
                Err(error) => {
                    tracing::trace!(%error, "a VM process does not respond about its replicas");
                }
            }
        }
        self.active += usize::from(!writers.is_empty() && responding.is_none());
        self.supervisor
            .local_writer
            .update(responding, Instant::now());
    }

    /// Sends the state to a process, which may use the replicas `own` and report for their writers.
    fn call(&mut self, dir: &Path, epoch: Option<Epoch>, own: &[ReplicaId]) -> io::Result<Status> {
        let (volume, replication) = (&self.desired.volume, self.replication);
        let mut order = Order {
            volume: volume.id,
            replication: replication.clone(),
            size_bytes: volume.size_bytes,
            resync_rate: self.desired.resync_rate,
            direct_io: self.desired.direct_replicas(),
            epoch,
            files: None,
            problems: self.problems.clone(),
            may_detach: self.supervisor.node.log.with_state(State::has_level_5),
            digests: self.supervisor.recording.order(
                self.desired
                    .pools
                    .iter()
                    .any(|pool| pool.id == volume.pool && pool.options.verify_reads),
            ),
        };
        // A process of format version 3 lets the primary win, which is harmless only for the new copy of a migration.
        let writer = replication.writer;
        let lasting = replication
            .replicas
            .iter()
            .filter(|one| one.replaces.is_none());
        let hides_scrub = replication.scrub.is_requested
            && self.supervisor.voting_term != writer.term
            && (replication.is_single() || lasting.count() > 1)
            && self.supervisor.node.log.with_state(State::has_level_4);
        order.replication.scrub.is_requested &= !hides_scrub;
        let mut status = control::call(dir, &order, None)?;
        if writer.epoch == epoch && own.contains(&writer.replica) {
            self.supervisor.node.equal.send_modify(|equal| {
                equal.remove(&volume.id);
                equal.extend(status.equal_version.map(|version| (volume.id, version)));
            });
            self.supervisor.needs_scrub |= status.needs_scrub;
            if status
                .wants_to_record
                .is_some_and(|wants| self.supervisor.recording.set_wanted(wants))
            {
                self.pause = BUSY_INTERVAL;
            }
            self.check_stall(&mut status);
            if status.has_generations {
                self.supervisor.voting_term = writer.term;
            } else if hides_scrub
                && epoch.is_some()
                && !status.is_busy
                && replication.is_primary_confirmed()
            {
                status
                    .reports
                    .push((writer.term, WriterReport::CannotScrub));
            }
        }
        let needed = status
            .needs_files
            .filter(|id| own.contains(id))
            .and_then(|id| replication.replica(id));
        if let Some((replica, pool)) = needed
            .filter(|replica| replica.is_created)
            .and_then(|replica| Some((replica, self.pool(replica)?)))
        {
            let storage = &self.supervisor.node.storage;
            match storage.open_replica(pool, volume, replica) {
                Ok([data, guest_data, metadata]) => {
                    order.files = Some(replica.id);
                    let files = ReplicaFiles {
                        data,
                        guest_data,
                        metadata,
                    };
                    status = control::call(dir, &order, Some(&files))?;
                }
                Err(error) => {
                    status.failure = Some(format!("cannot open its files: {error}"));
                    status.failed_replica = Some(replica.id);
                }
            }
        }
        let failed = own
            .iter()
            .find(|id| status.failed_replica.is_none_or(|failed| failed == **id));
        if let (Some(reason), Some(id)) = (&status.failure, failed) {
            self.fail(*id, reason.clone());
        } else if status.is_busy {
            self.pause = BUSY_INTERVAL;
        }
        if status.is_idle
            && status.needs_files.is_none()
            && self.supervisor.subscriptions.renew(dir)
        {
            self.active -= 1;
        }
        let is_own = |term| {
            replication.writers().any(|writer| {
                (writer.term, writer.epoch) == (term, epoch) && own.contains(&writer.replica)
            })
        };
        let reports = status
            .reports
            .drain(..)
            .take(MAX_REPORTS)
            .filter(|(term, _)| is_own(*term));
        self.changes
            .extend(reports.map(|(term, report)| ReplicaChange::Report(term, report)));
        Ok(status)
    }

    /// Adds the drop of the primary to the writer's reports if its disk hangs (REP-33).
    fn check_stall(&mut self, status: &mut Status) {
        self.supervisor.is_stalled = status.stall.is_some();
        let Some(stall) = status.stall else {
            return self.supervisor.hang.reset();
        };
        let device = DeviceActivity::read(stall.device);
        if self.supervisor.hang.is_hung(&stall, device, Instant::now()) {
            let drop = WriterReport::Drop {
                replica: self.replication.writer.replica,
                version: self.replication.version,
                reason: HANG_REASON.into(),
            };
            status.reports.insert(0, (stall.term, drop));
        }
    }

    fn erase(&mut self, replica: &VolumeReplica) {
        let (Some(pool), volume) = (self.pool(replica), self.desired.volume.id) else {
            return;
        };
        let storage = &self.supervisor.node.storage;
        match storage.erase_replica(pool, &self.desired.volume, replica) {
            Ok(()) => self.changes.push(ReplicaChange::Erased(replica.id)),
            Err(error) => {
                tracing::debug!(%error, %volume, "cannot delete a removed replica; retrying");
            }
        }
    }

    fn fail(&mut self, id: ReplicaId, reason: String) {
        self.supervisor
            .failures
            .insert(id, (reason, Instant::now()));
    }

    fn stop_server(&mut self, id: ReplicaId) {
        if let Some(server) = self.supervisor.servers.remove(&id) {
            server.stop();
        }
    }

    fn pool(&self, replica: &VolumeReplica) -> Option<&'a Pool> {
        self.desired
            .pools
            .iter()
            .find(|pool| pool.id == replica.pool)
    }
}
