//! The steps and checks for replicated volumes.

use std::fs::File;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use godwit_lab::Lab;
use godwit_lab::processes::{Process, Role};
use godwit_proto::api::{
    Configure, Disk, Failover, Guest, Named, Replica, ReplicaState, ReplicationState, Snapshot,
    Volume,
};
use godwit_proto::codes::CodedError;

use crate::canary::key;
use crate::faults::FaultyLab;
use crate::journal::Check;
use crate::replica_files;
use crate::workload::{Failure, Target, Workload, require, retry};

impl Workload {
    /// Waits until a VM's volume is in `state`.
    pub(crate) fn wait_replicas(
        &self,
        target: &mut impl Target,
        vm: &str,
        state: ReplicationState,
    ) -> Result<String, Failure> {
        retry(target, self.timeout, |target| {
            let volume = volume_of(target, vm)?;
            let found = volume.replication.as_ref().map(|found| found.state);
            require(found == Some(state), || describe(&volume))?;
            Ok(describe(&volume))
        })
    }

    /// Waits until a VM has started and flushed writes on another node than that of `fault`, and records how long that took.
    pub(crate) fn wait_failover(
        &mut self,
        target: &mut impl Target,
        vm: &str,
        fault: Option<&(String, Instant)>,
    ) -> Result<String, Failure> {
        let (failed, since) = fault.ok_or_else(|| Failure::Step("no fault is active".into()))?;
        let id = self.id(target, vm)?;
        let (node, times) = retry(target, self.timeout, |_| {
            let progress = self.canaries.progress(&id);
            let millis =
                |at: &Instant| Some(at.checked_duration_since(*since)?.as_secs_f64() * 1e3);
            let mut elsewhere = progress.started.iter().filter(|(node, _)| *node != failed);
            let found = elsewhere.find_map(|(node, started)| {
                Some((
                    node.clone(),
                    [millis(started)?, millis(progress.first_flush.get(node)?)?],
                ))
            });
            found.ok_or_else(|| {
                Failure::Step("the VM has not flushed writes on another node".into())
            })
        })?;
        self.failovers_ms.push(times);
        let [running, flushing] = times;
        Ok(format!(
            "running on {node} after {running:.0} ms, first flush after {flushing:.0} ms"
        ))
    }

    pub(crate) fn set_resync_rate(
        &mut self,
        target: &impl Target,
        rate: u64,
    ) -> Result<String, Failure> {
        if self.usual_resync_rate.is_none() {
            self.usual_resync_rate = target.api().settings().wait()?.resync_bytes_per_second;
        }
        let request = Configure {
            resync_bytes_per_second: Some(rate),
            ..Configure::default()
        };
        target.api().change_settings(&request).wait()?;
        Ok(String::new())
    }

    /// Undoes [`Self::set_resync_rate`], so that a low rate does not count against recovery.
    pub(crate) fn restore_resync_rate(
        &mut self,
        target: &mut impl Target,
        timeout: Duration,
    ) -> Result<(), CodedError> {
        if let Some(rate) = self.usual_resync_rate {
            let restored = retry(target, timeout, |target| self.set_resync_rate(target, rate));
            self.judge(restored, Check::Recovery, timeout)?;
            self.usual_resync_rate = None;
        }
        Ok(())
    }

    /// Waits until all volumes are in sync, and compares their files. Returns the number of comparisons.
    pub(crate) fn check_replicas(
        &self,
        target: &mut FaultyLab,
        timeout: Duration,
    ) -> Result<u64, CodedError> {
        let start = self.journal.seconds();
        let compared = retry(target, timeout, |target| {
            if self.journal.has_violations() {
                return Ok(0);
            }
            let (vms, mut count) = (self.vms(target)?, 0);
            require_redundancy(target, &vms)?;
            for vm in &vms {
                // Read first: a replica that is in sync afterwards must have all of these writes.
                for (disk, flushed) in vm.disks.iter().zip(self.canaries.flushed(vm)) {
                    count += self.compare_replicas(target, vm, disk, flushed)?;
                }
            }
            Ok(count)
        });
        let count = self.judge(compared, Check::Replicas, timeout)?.unwrap_or(0);
        if count > 0 && !self.journal.has_violations() {
            let detail = format!("{count} identical to their primaries");
            self.journal.checked(start, "compare replicas", &detail);
        }
        Ok(count)
    }

    fn compare_replicas(
        &self,
        target: &FaultyLab,
        vm: &Guest,
        disk: &Disk,
        flushed: u64,
    ) -> Result<u64, Failure> {
        let show = target.api().show::<Volume>(&disk.volume.id);
        let volume = show.wait()?;
        let (Some(replication), Some(primary)) = (&volume.replication, &volume.node) else {
            return Ok(0);
        };
        require(replication.state == ReplicationState::InSync, || {
            describe(&volume)
        })?;
        let mut count = 0;
        for replica in all(&volume).filter(|one| !one.primary && one.state == ReplicaState::InSync)
        {
            let (first, second) = (&primary.name, &replica.node.name);
            let compare = |flushed| {
                let open =
                    |node| File::open(target.lab.dir().join(node).join(file(&target.lab, &volume)));
                let found = open(first)
                    .and_then(|one| replica_files::difference(&[one, open(second)?], flushed));
                let nodes = format!("in-sync replicas of {} on {first} and {second}", disk.id);
                match found {
                    Ok(found) => Ok(found.map(|what| format!("has {nodes}, but {what}"))),
                    Err(error) => Err(Failure::Step(format!(
                        "cannot read the {nodes} of VM {}: {error}",
                        vm.name
                    ))),
                }
            };
            if let Some(what) = compare(flushed)? {
                require(show.wait()?.revision == volume.revision, || {
                    describe(&volume)
                })?;
                self.canaries.violation(&vm.id, Check::Replicas, &what);
            } else if vm.node.is_none()
                && let Some(what) = compare(u64::MAX)?
            {
                // A resync must also remove the differences among the unflushed writes of a stopped VM.
                return Err(Failure::Step(format!("VM {} {what}", vm.name)));
            }
            count += 1;
        }
        Ok(count)
    }
}

/// Fails unless the disks and snapshots of `vms` have all their replicas, which for a VM with failover is at least two.
fn require_redundancy(target: &impl Target, vms: &[Guest]) -> Result<(), Failure> {
    let snapshots = target.api().list::<Snapshot>().wait()?.items;
    let volumes = target.api().list::<Volume>().wait()?.items;
    for vm in vms {
        let mut own: Vec<_> = vm.disks.iter().map(|disk| &disk.volume.id).collect();
        for snapshot in snapshots.iter().filter(|found| found.guest.id == vm.id) {
            require(!snapshot.degraded, || {
                format!("snapshot {} is degraded", snapshot.name)
            })?;
            own.extend(snapshot.volumes.iter().map(|volume| &volume.id));
        }
        let least = 1 + u8::from(matches!(vm.failover, Failover::Restart { .. }));
        for volume in volumes.iter().filter(|volume| own.contains(&&volume.id)) {
            if let Some(found) = &volume.replication {
                // No fault damages all replicas, so this would be a false alarm.
                require(found.scrub_damaged_bytes == 0, || {
                    format!("volume {} is reported as damaged", volume.name)
                })?;
                require(
                    found.state == ReplicationState::InSync && found.wanted >= least,
                    || {
                        format!(
                            "{}, and should have {} replicas",
                            describe(volume),
                            found.wanted.max(least)
                        )
                    },
                )?;
            }
        }
    }
    Ok(())
}

/// The volume of a canary, also without a quorum.
pub(crate) fn volume_of(target: &impl Target, vm: &str) -> Result<Volume, Failure> {
    let api = target.api();
    let disks = api.show::<Guest>(vm).stale(true).wait()?.disks;
    let disk = disks
        .first()
        .ok_or_else(|| Failure::Step(format!("VM {vm} has no disk")))?;
    Ok(api.show(&disk.volume.id).stale(true).wait()?)
}

pub(crate) fn set_count(target: &impl Target, vm: &str, count: u8) -> Result<String, Failure> {
    target
        .api()
        .set_volume_replicas(&volume_of(target, vm)?.id, count)
        .wait()?;
    Ok(String::new())
}

/// The node of the newest replica that is not the primary.
pub(crate) fn secondary(target: &impl Target, vm: &str) -> Result<Option<Named>, Failure> {
    let volume = volume_of(target, vm)?;
    Ok(all(&volume)
        .rfind(|one| !one.primary)
        .map(|one| one.node.clone()))
}

pub(crate) fn is_on(volume: &Volume, node: &str) -> bool {
    all(volume).any(|replica| replica.node.name == node)
}

pub(crate) fn is_server_of(process: &Process, volume: &Volume) -> bool {
    process.role == Role::ReplicaServer
        && key(&process.path.to_string_lossy()).contains(&key(volume.file_name()))
}

/// The data file of a replica, relative to its node's directory.
pub(crate) fn file(lab: &Lab, volume: &Volume) -> PathBuf {
    lab.pool_dir(&volume.pool.name).join(volume.file_name())
}

fn all(volume: &Volume) -> impl DoubleEndedIterator<Item = &Replica> {
    volume.replication.iter().flat_map(|found| &found.replicas)
}

fn describe(volume: &Volume) -> String {
    let state = volume
        .replication
        .as_ref()
        .map_or("not replicated", |found| found.state.name());
    let mut text = format!("volume {} is {state}", volume.name);
    for replica in all(volume) {
        text += &format!(", {:?} on {}", replica.state, replica.node.name);
        if let Some(message) = &replica.message {
            text += &format!(" ({message})");
        }
    }
    text
}
