//! Sends the requests of a plan, and waits for the cluster where the next request depends on it.

use std::collections::HashMap;
use std::thread;
use std::time::{Duration, Instant};

use godwit_client::{Call, StopMode};
use godwit_proto::api::{
    CreateGuest, CreateVolume, Failover, Guest, GuestState, Intent, MigrateGuest, Migration,
    MigrationPhase, Named, Network, PendingStatus, Pool, ResizeVolume, SetPolicy, StartGuest,
    Written,
};
use godwit_proto::codes::{CodedError, ErrorCode};

use super::super::pool_status::await_files;
use super::super::resource::await_nodes;
use super::super::session::{LOOK_EVERY, Session};
use super::super::vm::grace_of;
use super::super::volume::LONGEST_COPY;
use super::change::{Change, Placement, Step};
use super::manifest::LabelChanges;
use super::plan_vm::merged;

/// How long a VM may take to start, stop or change, beyond its grace period. Migrations have their own limits.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(120);
/// How often to merge labels with a VM that keeps changing.
const MAX_TRIES: u32 = 8;

pub(super) struct Executor<'a> {
    session: &'a Session,
    /// The node that the scheduler has chosen for the volumes of each VM.
    homes: HashMap<String, String>,
    /// The VMs that were started. They boot concurrently, and are awaited at the end.
    started: Vec<String>,
}

impl<'a> Executor<'a> {
    pub(super) fn new(session: &'a Session) -> Self {
        Self {
            session,
            homes: HashMap::new(),
            started: Vec::new(),
        }
    }

    pub(super) fn apply(&mut self, change: &Change<'_>) -> Result<(), CodedError> {
        // The name may go to another object meanwhile.
        let target = change.id.as_ref().unwrap_or(&change.object.name);
        change
            .steps
            .iter()
            .try_for_each(|step| self.step(target, step))
    }

    /// Waits until the VMs that were started run.
    pub(super) fn finish(&self) -> Result<(), CodedError> {
        for vm in &self.started {
            let vm = self.settle(vm)?;
            if let Some(failure) = vm.failure {
                return Err(
                    CodedError::from(failure).causing(format!("VM {} did not start", vm.name))
                );
            }
        }
        Ok(())
    }

    fn step(&mut self, target: &str, step: &Step) -> Result<(), CodedError> {
        let session = self.session;
        let client = &session.client;
        match step {
            Step::CreateProject(request) => self.send(client.create(request)),
            Step::SetQuota(quota) => self.send(client.set_quota(target, quota)),
            Step::CreateNetwork(request) => {
                self.send(client.create(request))?;
                await_nodes::<Network>(session, target, |network| network.nodes.len());
                Ok(())
            }
            Step::CreateSecurityGroup(request) => self.send(client.create(request)),
            Step::SetSecurityGroup(request) => {
                self.send(client.set_security_group(target, request))
            }
            Step::CreateRule(request) => self.send(client.create(request)),
            Step::CreatePool(request) => {
                self.send(client.create(&**request))?;
                await_nodes::<Pool>(session, target, |pool| pool.nodes.len());
                request
                    .size_bytes
                    .map_or(Ok(()), |_| await_files(session, target))
            }
            Step::SetPool(request) => {
                self.send(client.set_pool_options(target, request))?;
                request
                    .size_bytes
                    .map_or(Ok(()), |_| await_files(session, target))
            }
            Step::CreateVolume(request, placement) => self.create_volume(request, placement),
            Step::Grow(size, vm) => {
                let grow = client.resize_volume(target, &ResizeVolume { size_bytes: *size });
                match vm {
                    Some(vm) => self.plug(vm, grow),
                    None => self.send(grow),
                }
            }
            Step::SetReplicas(replicas) => self.send(client.set_volume_replicas(target, *replicas)),
            Step::CreateVm(request) => {
                self.send(client.create::<CreateGuest>(request))?;
                if request.start {
                    self.started.push(target.into());
                }
                Ok(())
            }
            Step::Stop => {
                self.send(client.stop_guest(target, StopMode::Graceful(None)))?;
                self.settle(target).map(drop)
            }
            Step::SetPolicy(labels, failover) => self.set_policy(target, labels, *failover),
            Step::SetTuning(request) => self.send(client.set_guest_tuning(target, request)),
            Step::Protect(is_on) => self.send(client.set_delete_protection(target, *is_on)),
            Step::Migrate(node) => self.migrate(target, node),
            Step::SetHardware(request) => {
                self.plug(target, client.set_guest_hardware(target, request))
            }
            Step::SetSize(request) => self.plug(target, client.set_guest_size(target, request)),
            Step::SetAgent(is_on) => self.plug(target, client.set_guest_agent(target, *is_on)),
            Step::SetNic(request) => self.plug(target, client.set_guest_nic(target, request)),
            Step::AddDisk(request) => self.plug(target, client.add_guest_disk(target, request)),
            Step::AddNic(request) => self.plug(target, client.add_guest_nic(target, request)),
            Step::Start(node) => {
                self.settle(target)?;
                self.started.push(target.into());
                self.send(client.start_guest(target, &StartGuest { node: node.clone() }))
            }
        }
    }

    fn send<T>(&self, call: Call<Written<T>>) -> Result<(), CodedError> {
        self.session.change(call).map(drop)
    }

    /// Sends a change of a VM's hardware. An interrupted apply may have left the VM busy, so it waits before as well as after.
    fn plug<T>(&self, vm: &str, call: Call<Written<T>>) -> Result<(), CodedError> {
        self.settle(vm)?;
        self.send(call)?;
        let Guest { name, pending, .. } = self.settle(vm)?;
        let Some(pending) = pending else {
            return Ok(());
        };
        if pending.status == PendingStatus::Failed {
            let fix = format!(
                "fix the cause and try again, or run `godwit vm set {name} --cancel-pending`"
            );
            return Err(CodedError::new(ErrorCode::Other, pending.reason).with_fix(fix));
        }
        let changes = pending.changes.join(", ");
        self.session.output.say(&format!(
            "pending for VM {name}: {changes}; {}",
            pending.reason
        ));
        Ok(())
    }

    /// Waits until a VM is not starting, stopping, migrating or changing.
    fn settle(&self, vm: &str) -> Result<Guest, CodedError> {
        let show = self.session.client.show::<Guest>(vm);
        let mut since = Instant::now();
        loop {
            let vm = self.session.poll(&show, || {})?;
            let is_busy = vm.state == GuestState::Starting
                || vm.rebooting
                || (vm.intent == Intent::Stopped && vm.node.is_some())
                || vm
                    .pending
                    .as_ref()
                    .is_some_and(|pending| pending.status == PendingStatus::Applying);
            if vm.moving.is_some() || vm.memory_from.is_some() {
                since = Instant::now();
            } else if !is_busy {
                return Ok(vm);
            } else if since.elapsed() > SETTLE_TIMEOUT + grace_of(&vm) {
                let (name, seconds) = (&vm.name, since.elapsed().as_secs());
                let text =
                    format!("VM {name} is still starting, stopping or changing after {seconds} s");
                return Err(CodedError::new(ErrorCode::TimedOut, text)
                    .with_fix(format!("see `godwit vm show {name}`")));
            }
            thread::sleep(LOOK_EVERY);
        }
    }

    /// The request replaces all labels, so those that the file does not name are sent as the VM has them now.
    fn set_policy(
        &self,
        vm: &str,
        labels: &LabelChanges,
        failover: Option<Failover>,
    ) -> Result<(), CodedError> {
        let mut tries = 1;
        loop {
            let now: Guest = self.session.get(vm)?;
            let request = SetPolicy {
                labels: Some(merged(now.labels, labels)),
                failover,
                revision: Some(now.revision),
            };
            match self.send(self.session.client.set_guest_policy(vm, &request)) {
                Err(error) if error.code() == ErrorCode::Conflict && tries < MAX_TRIES => {
                    tries += 1;
                }
                result => return result,
            }
        }
    }

    fn migrate(&self, vm: &str, node: &str) -> Result<(), CodedError> {
        // The migration of an interrupted apply continues without it.
        match self.session.get::<Migration>(vm) {
            Ok(latest) if !latest.phase.is_finished() => {
                let ended = self.await_migration(&latest.id)?;
                if ended.phase == MigrationPhase::Completed && ended.target.name == node {
                    return self.settle(vm).map(drop);
                }
            }
            Err(error) if error.code() != ErrorCode::NotFound => return Err(error),
            _ => {}
        }
        let settled = self.settle(vm)?;
        if settled.node.is_some_and(|now| now.name == node) {
            return Ok(());
        }
        self.session
            .output
            .say(&format!("migrating VM {} to node {node}", settled.name));
        let request = MigrateGuest {
            target: Some(node.into()),
            ..MigrateGuest::default()
        };
        let id = self.session.client.migrate_guest(vm, &request).wait()?.id;
        let ended = self.await_migration(&id)?;
        match (ended.phase, ended.failure) {
            (MigrationPhase::Completed, _) => self.settle(vm).map(drop),
            (_, Some(failure)) => Err(CodedError::from(failure).causing("its migration failed")),
            (_, None) => Err(CodedError::new(
                ErrorCode::Other,
                "its migration was aborted",
            )),
        }
    }

    fn await_migration(&self, id: &str) -> Result<Migration, CodedError> {
        let show = self.session.client.show::<Migration>(id);
        loop {
            let migration = self.session.poll(&show, || {})?;
            if migration.phase.is_finished() {
                return Ok(migration);
            }
            thread::sleep(LOOK_EVERY);
        }
    }

    fn create_volume(
        &mut self,
        request: &CreateVolume,
        placement: &Placement,
    ) -> Result<(), CodedError> {
        let session = self.session;
        let node = match placement {
            Placement::Given => request.node.clone(),
            Placement::Here => Some(session.fetch(session.client.cluster_status())?.node.id),
            Placement::ForVm(vm, candidates) => Some(self.home(vm, candidates)?),
        };
        let request = CreateVolume {
            node,
            ..request.clone()
        };
        self.send(session.client.with_timeout(LONGEST_COPY).create(&request))
    }

    /// The best of the `candidates` for a VM, which is the same for all of its volumes.
    fn home(&mut self, vm: &CreateGuest, candidates: &[Named]) -> Result<String, CodedError> {
        if let Some(node) = self.homes.get(&vm.name) {
            return Ok(node.clone());
        }
        let explained = self.session.client.explain_new_guest(vm).wait()?;
        let eligible = explained.nodes.iter().filter(|node| node.score.is_some());
        let mut ranked = explained
            .chosen
            .iter()
            .map(|node| &node.id)
            .chain(eligible.map(|node| &node.id));
        let Some(node) = ranked.find(|id| candidates.iter().any(|node| node.id == **id)) else {
            let reasons = explained.nodes.iter().filter(|node| node.score.is_none());
            let text = format!("no node with the volume's pool can run VM {}", vm.name);
            let mut error = CodedError::new(ErrorCode::Unschedulable, text);
            error.causes.extend(
                reasons
                    .take(8)
                    .map(|node| format!("node {} ({})", node.name, node.reasons.join(", "))),
            );
            return Err(error.with_fix("free capacity, or use another pool"));
        };
        self.homes.insert(vm.name.clone(), node.clone());
        Ok(node.clone())
    }
}
