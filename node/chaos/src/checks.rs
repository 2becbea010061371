//! The checks that need a healed cluster: recovery, and a last look at every disk.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use godwit_proto::api::{
    Guest, GuestState, Intent, Migration, MigrationPhase, Node, NodeState, Scheduling, Volume,
};
use godwit_proto::codes::CodedError;

use crate::journal::Check;
use crate::workload::{CANARY_LABEL, Failure, Target, Workload, describe, require, retry};
use crate::{data_disks, hot_plug};

/// Reading all VMs and nodes costs the daemons more than the other polls do.
const POLL: Duration = Duration::from_millis(75);

impl Workload {
    /// Waits until every VM that should run makes progress. Returns how long that took, or `None` after a violation.
    pub(crate) fn check_recovery(
        &mut self,
        target: &mut impl Target,
        timeout: Duration,
    ) -> Result<Option<Duration>, CodedError> {
        let (start, started) = (self.journal.seconds(), Instant::now());
        let mut baselines = BTreeMap::new();
        let recovered = retry(target, timeout, |target| {
            if self.journal.has_violations() {
                return Ok(None);
            }
            target.sleep(POLL)?;
            self.recovered(target, &mut baselines).map(Some)
        });
        let elapsed = started.elapsed();
        let Some(Some(count)) = self.judge(recovered, Check::Recovery, timeout)? else {
            return Ok(None);
        };
        let detail = format!("{count} VMs running after {:.1} s", elapsed.as_secs_f64());
        self.journal.checked(start, "check", &detail);
        // Finished migrations are not kept forever, so their figures are collected at every check.
        let migrations = target.api().list::<Migration>().wait();
        for migration in migrations.map(|page| page.items).unwrap_or_default() {
            if let Some(downtime) = migration.blackout_ms
                && migration.phase == MigrationPhase::Completed
                && self.is_ours(&migration.guest.name)
                && !self.earlier_migrations.contains(&migration.id)
            {
                if migration.transport.is_some() && !self.downtimes_ms.contains_key(&migration.id) {
                    self.note_warnings(target, &migration);
                }
                self.downtimes_ms.insert(migration.id, downtime);
                self.migrated.insert(migration.guest.name);
            }
        }
        Ok(Some(elapsed))
    }

    /// Shows a fallback from TCP to QUIC. It is not a violation, because a fault may have caused it.
    fn note_warnings(&self, target: &impl Target, migration: &Migration) {
        let report = target.api().migration_report(&migration.id).wait();
        let report = report.unwrap_or_default();
        for warning in report["warnings"].as_array().into_iter().flatten() {
            let text = warning.as_str().unwrap_or_default();
            self.journal
                .note(&format!("migration {}: {text}", migration.name));
        }
    }

    /// Reboots every canary with a disk, which then verifies what is really in the volume's file.
    pub(crate) fn check_disks(
        &mut self,
        target: &mut impl Target,
        timeout: Duration,
    ) -> Result<(), CodedError> {
        let vms = retry(target, timeout, |target| self.vms(target));
        let vms = self.judge(vms, Check::Recovery, timeout)?;
        for vm in vms
            .iter()
            .flatten()
            .filter(|vm| is_canary(vm) && has_disk(vm))
        {
            let (id, name, start) = (&vm.id, &vm.name, self.journal.seconds());
            let stopped = retry(target, timeout, |target| self.stop(target, name));
            let boots = self.canaries.progress(id).boots;
            let tpm_count = self.canaries.tpm_count(id);
            let booted = stopped.and_then(|_| {
                retry(target, timeout, |target| {
                    self.start(target, name)?;
                    let has_booted = self.canaries.progress(id).boots > boots
                        && self.has_used_tpm(vm, tpm_count);
                    require(has_booted, || {
                        format!("VM {name} has not verified its disk")
                    })
                })
            });
            self.judge(booted, Check::Recovery, timeout)?;
            if self.journal.has_violations() {
                break;
            }
            let flushed = self.canaries.progress(id).flushed_writes;
            let tpm = data_disks::tpm_state(vm)
                .map(|_| format!(" and {tpm_count} TPM increments"))
                .unwrap_or_default();
            let detail = format!("all {flushed} flushed writes{tpm} are intact");
            let text = format!("reboot {name}");
            self.journal.checked(start, &text, &detail);
        }
        Ok(())
    }

    /// Deletes the canaries and their volumes, and waits until the volumes are gone.
    pub(crate) fn delete_all(
        &mut self,
        target: &mut impl Target,
        timeout: Duration,
    ) -> Result<(), Failure> {
        retry(target, timeout, |target| {
            for vm in self.vms(target)?.iter().filter(|vm| is_canary(vm)) {
                self.delete(target, &vm.name)?;
            }
            let mut left = target.api().list::<Volume>().wait()?.items;
            left.retain(|volume| self.volumes.contains(&volume.name));
            for volume in left.iter().filter(|volume| !volume.deleting) {
                target.api().delete::<Volume>(&volume.id).wait()?;
            }
            let name = || format!("volume {} has not been deleted", left[0].name);
            require(left.is_empty(), name)
        })
    }

    /// Turns a wait that has timed out into a violation of `check`.
    pub(crate) fn judge<V>(
        &self,
        result: Result<V, Failure>,
        check: Check,
        timeout: Duration,
    ) -> Result<Option<V>, CodedError> {
        match result {
            Ok(value) => Ok(Some(value)),
            Err(Failure::Fatal(error)) => Err(error),
            Err(Failure::Step(why)) => {
                let message = format!("{} s after healing: {why}", timeout.as_secs());
                self.journal.violation(check, message);
                Ok(None)
            }
        }
    }

    /// Whether the counter in the VM's TPM, if it has one, has changed from `before`.
    fn has_used_tpm(&self, vm: &Guest, before: u64) -> bool {
        data_disks::tpm_state(vm).is_none() || self.canaries.tpm_count(&vm.id) != before
    }

    fn is_ours(&self, name: &str) -> bool {
        self.should_run.contains_key(name) || self.in_doubt.contains(name)
    }

    pub(crate) fn vms(&self, target: &impl Target) -> Result<Vec<Guest>, Failure> {
        let mut vms = target.api().list::<Guest>().wait()?.items;
        vms.retain(|vm| self.is_ours(&vm.name));
        Ok(vms)
    }

    /// The number of running VMs, if all is well. `baselines` has each canary's progress when it was first seen running.
    fn recovered(
        &self,
        target: &impl Target,
        baselines: &mut BTreeMap<(String, Option<u64>), (u64, u64)>,
    ) -> Result<usize, Failure> {
        let api = target.api();
        // The nodes of an existing cluster are its operator's business.
        if self.confinement.is_none() {
            for node in api.list::<Node>().wait()?.items {
                let (name, state) = (&node.name, node.state.name());
                require(node.state == NodeState::Ready, || {
                    format!("node {name} is {state}")
                })?;
                if node.scheduling != Scheduling::Enabled {
                    api.uncordon_node(name).wait()?;
                }
            }
        }
        let vms = self.vms(target)?;
        for (name, should_run) in &self.should_run {
            let found = vms.iter().find(|vm| vm.name == *name);
            let intent = match found.map(|vm| vm.intent) {
                Some(Intent::Running) => "running",
                Some(Intent::Stopped) => "stopped",
                None => "deleted",
            };
            let wanted = if *should_run { "running" } else { "stopped" };
            let problem = || {
                format!(
                    "VM {name} should be {wanted}, but its desired state in the cluster is {intent}"
                )
            };
            require(intent == wanted || self.in_doubt.contains(name), problem)?;
        }
        // A stopped VM does not show that it is migrating.
        if vms.iter().any(|vm| vm.intent == Intent::Stopped) {
            for migration in api.list::<Migration>().wait()?.items {
                require(
                    migration.phase.is_finished() || !self.is_ours(&migration.guest.name),
                    || format!("migration {} is still in progress", migration.name),
                )?;
            }
        }
        let mut stalled = None;
        for vm in &vms {
            hot_plug::require_settled(vm)?;
            if vm.intent != Intent::Running {
                require(vm.node.is_none(), || {
                    format!("{}, although it should be stopped", describe(vm))
                })?;
                continue;
            }
            let is_settled = vm.moving.is_none() && vm.memory_from.is_none();
            require(vm.state == GuestState::Running && is_settled, || {
                describe(vm)
            })?;
            let progress = self.canaries.progress(&vm.id);
            let count = match has_disk(vm) {
                true => progress.flush_reports.values().sum(),
                false => progress.memory_checks,
            };
            let key = (vm.id.clone(), vm.epoch);
            let now = (count, self.canaries.tpm_count(&vm.id));
            let (before, tpm_before) = *baselines.entry(key).or_insert(now);
            if is_canary(vm) && (count == before || !self.has_used_tpm(vm, tpm_before)) {
                stalled = Some(format!("{}, but is not making progress", describe(vm)));
            }
        }
        if let Some(why) = stalled {
            return Err(Failure::Step(why));
        }
        let running = vms.iter().filter(|vm| vm.intent == Intent::Running);
        // The boots that were requested have happened, or never will.
        for vm in running.clone() {
            let is_open = vm.rebooting || self.in_doubt.contains(&vm.name);
            self.canaries
                .with_activity(&vm.id, |activity| activity.is_boot_requested &= is_open);
        }
        Ok(running.count())
    }
}

pub(crate) fn is_canary(vm: &Guest) -> bool {
    vm.labels.contains_key(CANARY_LABEL)
}

fn has_disk(vm: &Guest) -> bool {
    !vm.disks.is_empty()
}
