//! Sends the requests of a plan, and waits for the cluster where the next request depends on it.

use std::collections::HashMap;
use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use godwit_client::{Call, Client, StopMode, Subject};
use godwit_control_plane::grace;
use godwit_proto::api::{
    CreateGuest, CreateVolume, Guest, GuestState, Intent, MigrateGuest, Migration, Named, Network,
    PendingStatus, Pool, ResizeVolume, SecurityGroup, SetSecurityGroup, StartGuest, Written,
};
use godwit_proto::cluster::released_text;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::settings::Values;

use crate::applier::Applier;
use crate::change::{Change, Placement, Step};
use crate::discovery::{await_files, await_nodes};

/// How long a VM may take to start, stop or change, beyond its grace period. Migrations have their own limits.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(120);
/// How often to send a change of a VM that others keep changing.
const MAX_TRIES: u32 = 32;
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// A node may have to fetch a large image for a new volume.
const LONGEST_COPY: Duration = Duration::from_hours(6);

pub(crate) struct Executor<'a> {
    applier: &'a Applier<'a>,
    /// The node that the scheduler has chosen for the volumes of each VM.
    homes: HashMap<String, String>,
    /// The VMs that were started. They boot concurrently, and are awaited at the end.
    started: Vec<String>,
}

impl<'a> Executor<'a> {
    pub(crate) fn new(applier: &'a Applier<'a>) -> Self {
        Self {
            applier,
            homes: HashMap::new(),
            started: Vec::new(),
        }
    }

    /// Takes the step of `change` with this index.
    pub(crate) fn apply(&mut self, change: &Change<'_>, step: usize) -> Result<(), CodedError> {
        // The name may go to another object meanwhile.
        let target = change.id.as_ref().unwrap_or(&change.object.name);
        self.step(target, &change.steps[step])
            .map_err(|error| change.object.failed(error))
    }

    /// Waits until the VMs that were started run.
    pub(crate) fn finish(&self) -> Result<(), CodedError> {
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
        let applier = self.applier;
        // Files for earlier releases must still apply. The plan has warned about each VM that they leave without a group.
        let client = &applier.client.allowing_open(true);
        match step {
            // No node reports to a dry run.
            Step::CreateNetwork(request) if client.is_dry_run() => {
                self.send(client.create(request))
            }
            Step::CreatePool(request) if client.is_dry_run() => {
                self.send(client.create(&**request))
            }
            Step::SetPool(request) if client.is_dry_run() => {
                self.send(client.configure_pool(target, request))
            }
            Step::CreateProject(request) => self.send(client.create(request)),
            Step::SetQuota(quota) => self.send(client.set_quota(target, quota)),
            Step::LimitAddresses(limit) => self.send(client.set_address_limit(target, *limit)),
            Step::SetMtu(mtu) => {
                let request = godwit_proto::api::ChangeNetwork {
                    bridge: None,
                    vlan: None,
                    mtu: Some(*mtu),
                };
                self.send(client.change_network(target, &request))
            }
            Step::CreateNetwork(request) => {
                self.send(client.create(request))?;
                await_nodes::<Network>(client, target, |network| network.nodes.len());
                Ok(())
            }
            Step::CreateSecurityGroup(request) => self.send(client.create(request)),
            Step::SetSecurityGroup(request) => {
                self.send(client.set_security_group(target, request))
            }
            Step::CompleteRules(rules) => {
                let request = SetSecurityGroup {
                    rules: Some(rules.clone()),
                    ..SetSecurityGroup::default()
                };
                self.send(client.set_security_group(target, &request))
            }
            Step::DeleteCopy(name) => self.send(client.delete::<SecurityGroup>(name)),
            Step::CreateRule(request) => self.send(client.create(request)),
            Step::CreatePool(request) => {
                self.send(client.create(&**request))?;
                await_nodes::<Pool>(client, target, |pool| pool.nodes.len());
                request
                    .size_bytes
                    .map_or(Ok(()), |_| await_files(client, target))
            }
            Step::SetPool(request) => {
                self.send(client.configure_pool(target, request))?;
                request
                    .size_bytes
                    .map_or(Ok(()), |_| await_files(client, target))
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
            Step::SetPolicy(values) if values.get("node_selector").is_some() => {
                self.plug_with(target, &|| self.change(client, target, values))
            }
            Step::SetPolicy(values) => {
                // The failover policy cannot change during a migration.
                if values.get("failover").is_some()
                    && client.show::<Guest>(target).wait()?.moving.is_some()
                {
                    self.settle(target)?;
                }
                self.change(client, target, values)
            }
            Step::Protect => self.send(client.set_delete_protection(target, true)),
            Step::Migrate(node) => self.migrate(target, node),
            Step::SetHardware(values) => {
                self.plug_with(target, &|| self.change(client, target, values))
            }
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
        let written = call.parse_as::<Written<serde_json::Value>>().wait()?;
        self.applier.warn_all(&written.warnings);
        Ok(())
    }

    /// What a dry run does not finish instantly, it never does.
    fn check_can_wait(&self) -> Result<(), CodedError> {
        if self.applier.client.is_dry_run() {
            let text = "the VM is waiting for a node or a replica that is not ready";
            return Err(CodedError::new(ErrorCode::TimedOut, text));
        }
        Ok(())
    }

    fn change(&self, client: &Client, vm: &str, values: &Values) -> Result<(), CodedError> {
        let written = client.change_guest(vm, values, false)?;
        self.applier.warn_all(&written.warnings);
        Ok(())
    }

    fn plug<T>(&self, vm: &str, call: Call<Written<T>>) -> Result<(), CodedError> {
        let call = call.parse_as::<Written<()>>();
        self.plug_with(vm, &|| self.send(call.clone()))
    }

    /// Sends a change of a VM's hardware. An interrupted apply may have left the VM busy, so it waits before as well as after.
    fn plug_with(
        &self,
        vm: &str,
        send: &dyn Fn() -> Result<(), CodedError>,
    ) -> Result<(), CodedError> {
        let (mut seen, mut tries) = (self.settle(vm)?.revision, 1);
        while let Err(error) = send() {
            // Another client may have begun a change since.
            let may_pass = matches!(error.code(), ErrorCode::WrongState | ErrorCode::Conflict)
                && tries < MAX_TRIES;
            let now = if may_pass {
                self.settle(vm)?.revision
            } else {
                seen
            };
            if now == seen {
                return Err(error);
            }
            (seen, tries) = (now, tries + 1);
        }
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
        self.applier.say(&format!(
            "pending for VM {name}: {changes}; {}",
            pending.reason
        ));
        Ok(())
    }

    /// Waits until a VM is not starting, stopping, migrating or changing.
    fn settle(&self, vm: &str) -> Result<Guest, CodedError> {
        let show = self.applier.client.show::<Guest>(vm);
        let (follower, mut since) = (self.applier.client.follower(), Instant::now());
        follower.until(|_| {
            let vm = follower.read(&show)?;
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
                return Ok(Some(vm));
            } else if since.elapsed()
                > SETTLE_TIMEOUT + grace::of_vm(&released_text::preferences(&vm))
            {
                let (name, seconds) = (&vm.name, since.elapsed().as_secs());
                let text =
                    format!("VM {name} is still starting, stopping or changing after {seconds} s");
                return Err(CodedError::new(ErrorCode::TimedOut, text)
                    .with_fix(format!("see `godwit vm show {name}`")));
            }
            self.check_can_wait().map(|()| None)
        })
    }

    fn migrate(&self, vm: &str, node: &str) -> Result<(), CodedError> {
        // The migration of an interrupted apply continues without it.
        match self
            .applier
            .fetch(self.applier.client.show::<Migration>(vm))
        {
            Ok(latest) if !latest.phase.is_finished() => {
                let result = self.await_migration(&latest.id)?;
                if result.is_ok() && latest.target.name == node {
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
        self.applier
            .say(&format!("migrating VM {} to node {node}", settled.name));
        let request = MigrateGuest {
            target: Some(node.into()),
            ..MigrateGuest::default()
        };
        let id = self.applier.client.migrate_guest(vm, &request).wait()?.id;
        self.await_migration(&id)?
            .map_err(|error| error.causing("its migration failed"))?;
        self.settle(vm).map(drop)
    }

    /// The inner result is the migration's.
    fn await_migration(&self, id: &str) -> Result<Result<(), CodedError>, CodedError> {
        let follower = self.applier.client.follower();
        let wait = |_: &_| self.check_can_wait().map(ControlFlow::Continue);
        Ok(follower.follow(Subject::Migration(id), wait)?.result())
    }

    fn create_volume(
        &mut self,
        request: &CreateVolume,
        placement: &Placement,
    ) -> Result<(), CodedError> {
        let applier = self.applier;
        let node = match placement {
            Placement::Given => request.node.clone(),
            Placement::Here => Some(applier.fetch(applier.client.cluster_status())?.node.id),
            Placement::ForVm(vm, candidates) => Some(self.home(vm, candidates)?),
        };
        let request = CreateVolume {
            node,
            ..request.clone()
        };
        self.send(applier.client.with_timeout(LONGEST_COPY).create(&request))?;
        // Only now, because the real run does not repeat the attempts that a dry run has seen rejected.
        if let (Placement::ForVm(vm, _), Some(node)) = (placement, request.node) {
            self.homes.insert(vm.name.clone(), node);
        }
        Ok(())
    }

    /// The best of the `candidates` for a VM, which is the same for all of its volumes.
    fn home(&self, vm: &CreateGuest, candidates: &[Named]) -> Result<String, CodedError> {
        if let Some(node) = self.homes.get(&vm.name) {
            return Ok(node.clone());
        }
        let explained = self.applier.client.explain_new_guest(vm).wait()?;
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
        Ok(node.clone())
    }
}
