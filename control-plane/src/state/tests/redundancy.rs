//! Commands and failures that together must neither destroy a good copy nor strand a VM.
//!
//! Each scenario also runs at feature level 3, which has the rules of release `2aef8829`, and must go wrong there.

use godwit_proto::cluster::{
    BackupCommand, Command, FeatureLevel, GuestCommand, ObservedState, Owner, ReplicaChange,
    ReplicaServer, Task, WriterReport,
};
use godwit_proto::id::{JobId, SnapshotId};

use super::changing::disk;
use super::replicated::{Cluster, VM, node, pool};
use super::{assert_refused, commands, tasks};
use crate::plan::{self, ReplicaFacts};
use crate::scheduler::Space;
use crate::state::Refusal;

impl Cluster {
    pub(super) fn replicate(&mut self, job: JobId) -> Result<(), Refusal> {
        let sizes = vec![1 << 30; self.job(job).volumes.len()];
        self.backup(BackupCommand::ReplicateJob {
            job,
            attempt: 1,
            sizes,
            clones: Vec::new(),
        })
    }

    /// One round of the leader.
    pub(super) fn lead(&mut self) {
        let failovers = plan::fail_over(self.state());
        let releases = plan::releases(self.state(), &failovers)
            .map(|guest| GuestCommand::Release { guest: guest.id });
        let starts = plan::restart(self.state())
            .steps
            .into_iter()
            .map(plan::Step::to_start);
        let failovers = failovers.steps.iter().map(|step| step.to_fail_over());
        for command in Vec::from_iter(failovers.chain(releases).chain(starts)) {
            self.apply(Command::Guest(command)).unwrap();
        }
        self.repair();
    }

    /// One round of the replica planner. The state must accept all that it proposes.
    pub(super) fn repair(&mut self) {
        let plan = plan::replicas(self.state(), &Space::default(), &ReplicaFacts::default());
        for command in plan.commands {
            self.apply(Command::Replica(command)).unwrap();
        }
    }

    /// Runs the leader, the writers and the nodes.
    pub(super) fn settle(&mut self) {
        for _ in 0..8 {
            self.lead();
            self.sync();
            // The volumes of jobs have no numbers.
            for volume in Vec::from_iter(
                self.state()
                    .volumes()
                    .filter(|one| one.holder.is_some())
                    .cloned(),
            ) {
                if let Some(found) = volume.mirrored()
                    && let Some(new) = found.replicas.iter().find(|one| !one.is_in_sync())
                {
                    self.admit_to(volume.id, new.id).unwrap();
                }
            }
        }
    }

    fn runs_elsewhere(&self) -> bool {
        matches!(self.vm().ownership.owner, Owner::Node { node: found, .. } if found != node(1))
    }
}

/// Runs a scenario on three nodes, with an HA VM on node 1 that has a volume on each set of `nodes`.
#[track_caller]
pub(super) fn assert_fixed(nodes: &[&[u8]], goes_well: impl Fn(&mut Cluster) -> bool) {
    let results = [FeatureLevel::COMMITTED, FeatureLevel::SUPPORTED].map(|level| {
        let mut cluster = Cluster::at_level(3, level);
        (1..)
            .zip(nodes)
            .for_each(|(number, nodes)| cluster.create_volume(number, nodes));
        cluster.create_vm(&Vec::from_iter(1..=nodes.len() as u8));
        cluster.start(1).unwrap();
        cluster.sync();
        goes_well(&mut cluster)
    });
    assert_eq!(results, [false, true]);
}

pub(super) const fn rollback(snapshot: SnapshotId) -> Task {
    tasks::rollback(VM, snapshot, true)
}

#[test]
fn a_rollback_and_a_job_that_reads_the_disks_exclude_each_other() {
    for (kind, is_rollback_first) in (0..3).flat_map(|kind| [(kind, false), (kind, true)]) {
        assert_fixed(&[&[1, 2]], |cluster| {
            let reader = match kind {
                0 => tasks::snapshot(VM, "now", false),
                1 => tasks::backup(cluster.create_target(), false),
                _ => tasks::template(VM, &cluster.vm().template.volumes[0].id, "image"),
            };
            let mut tasks = [reader, rollback(cluster.snapshot())];
            tasks.rotate_left(is_rollback_first.into());
            let [first, second] = tasks.map(|task| cluster.begin(task));
            second.is_err_and(|refusal| {
                refusal
                    .to_string()
                    .contains(&cluster.job(first.unwrap()).meta.name)
            })
        });
    }
}

#[test]
fn a_replica_stays_until_the_others_are_confirmed() {
    for change in [ReplicaChange::SetWanted(1), ReplicaChange::Discard(2)] {
        assert_fixed(&[&[1, 2]], |cluster| {
            cluster.create_volume(2, &[1, 2]);
            // Node 1 has died, and still has its lease.
            cluster.change(2, change.clone()).unwrap();
            cluster.lead();
            cluster.lapse(1).unwrap();
            cluster.settle();
            cluster.layout(2).contains("2*")
        });
    }
}

#[test]
fn a_confirmation_counts_only_for_the_request_that_it_has_seen() {
    let mut cluster = Cluster::new(3);
    cluster.create_volume(1, &[1, 2, 3]);
    let early = ReplicaChange::Confirm(1, cluster.of(1).version);
    cluster.change(1, ReplicaChange::Discard(3)).unwrap();
    cluster.change(1, early).unwrap_err();
    cluster
        .change(1, ReplicaChange::Confirm(1, cluster.of(1).version))
        .unwrap();
    cluster.change(1, ReplicaChange::Discard(2)).unwrap();
    assert_eq!(cluster.layout(1), "1* 2 3");
    cluster.confirm();
    assert_eq!(cluster.layout(1), "1*");
}

#[test]
fn a_vm_that_is_stopped_on_a_dead_node_can_start_on_its_replica() {
    assert_fixed(&[&[1, 2]], |cluster| {
        cluster.stop().unwrap();
        cluster
            .apply(Command::Guest(GuestCommand::Release { guest: VM }))
            .expect_err("its lease has not expired");
        cluster.lapse(1).unwrap();
        let starts_directly = cluster.clone().start(2).is_ok();
        cluster.settle();
        starts_directly && cluster.vm().ownership.owner == Owner::Nobody && cluster.start(2).is_ok()
    });
}

#[test]
fn disks_that_survive_where_their_vm_cannot_start_are_copied() {
    let survives = |cluster: &mut Cluster| {
        cluster.lapse(1).unwrap();
        cluster.settle();
        cluster.runs_elsewhere()
    };
    assert_fixed(&[&[1, 2], &[1, 3]], survives);
    assert_fixed(&[&[1, 2]], |cluster| {
        cluster.join(2, |report| report.networks.clear());
        survives(cluster)
    });
}

#[test]
fn a_vm_that_no_copy_would_help_keeps_its_owner_and_its_replicas() {
    let mut cluster = Cluster::running(3);
    (2..=3).for_each(|number| cluster.join(number, |report| report.networks.clear()));
    cluster.lapse(1).unwrap();
    cluster.settle();
    assert_eq!(cluster.layout(1), "1* 2");
    assert!(cluster.vm().ownership.hosts().eq([node(1)]));
}

#[test]
fn a_snapshot_and_a_rollback_succeed_only_with_their_replicas() {
    assert_fixed(&[&[1, 2]], |cluster| {
        let job = cluster.begin_snapshot();
        cluster
            .apply(commands::finish_job(job, vec![1 << 30]))
            .is_err()
    });
    assert_fixed(&[&[1, 2]], |cluster| {
        let snapshot = cluster.snapshot();
        cluster.settle();
        // The VM's replica is there all the same.
        cluster.cordon(2);
        let job = cluster.begin(rollback(snapshot)).unwrap();
        cluster.observe(ObservedState::Stopped).unwrap();
        cluster.finish(job).unwrap();
        cluster.uncordon(2).unwrap();
        cluster.lapse(1).unwrap();
        cluster.fail_over(2).is_ok()
    });
}

#[test]
fn an_added_disk_gets_as_many_replicas_as_the_others() {
    assert_fixed(&[&[1, 2, 3]], |cluster| {
        cluster.observe(ObservedState::Stopped).unwrap();
        cluster.create_plain(2, 1, 1).unwrap();
        cluster.update(|vm| vm.volumes.push(disk(2))).unwrap();
        cluster.of(2).wanted == 3
    });
}

#[test]
fn a_rollback_runs_only_where_its_vm_can_start() {
    assert_fixed(&[&[1, 2]], |cluster| {
        let snapshot = cluster.snapshot();
        cluster.settle();
        cluster.cordon(1);
        let mut closed = cluster.clone();
        closed.cordon(2);
        let job = cluster.begin(rollback(snapshot)).unwrap();
        cluster.job(job).node == Some(node(2)) && closed.begin(rollback(snapshot)).is_err()
    });
    let mut cluster = Cluster::running(3);
    let snapshot = cluster.snapshot();
    let job = cluster.begin(rollback(snapshot)).unwrap();
    cluster.replicate(job).unwrap();
    cluster.settle();
    cluster.state().check_rollback(cluster.job(job)).unwrap();
    cluster.cordon(1);
    let mut drained = cluster.clone();
    drained.state().check_rollback(drained.job(job)).unwrap();
    drained.observe(ObservedState::Stopped).unwrap();
    drained.finish(job).unwrap();
    assert!(drained.runs_elsewhere());
    cluster.cordon(2);
    cluster
        .state()
        .check_rollback(cluster.job(job))
        .unwrap_err();
    // If that happens after the check, the VM starts elsewhere.
    cluster.observe(ObservedState::Stopped).unwrap();
    cluster.finish(job).unwrap();
    cluster.uncordon(2).unwrap();
    cluster.lead();
    assert!(cluster.runs_elsewhere());
}

#[test]
fn a_conflict_fails_a_verified_migration_and_protects_both_versions() {
    let mut cluster = Cluster::running(3);
    cluster.terms.verify = true;
    cluster.migrate(3).unwrap();
    cluster.sync();
    assert_eq!(cluster.of(1).on(node(3)).unwrap().origin(), 1);
    cluster.scrubbed(1, 4096);
    assert!(!cluster.is_migrating());
    cluster.sync();
    cluster
        .change(1, ReplicaChange::MovePool(pool(2)))
        .unwrap_err();
    let snapshot = cluster.snapshot();
    let stored = cluster.state().snapshots_of(VM).next().unwrap();
    let notes = &stored.result.notes;
    assert!(notes[0].contains("may be of the damaged one"), "{notes:?}");
    assert_refused(cluster.begin(rollback(snapshot)), "replicas that differ");
    cluster.change(1, ReplicaChange::Discard(2)).unwrap();
    cluster.confirm();
    let removed = cluster
        .of(1)
        .removed
        .iter()
        .map(|one| (one.id, one.is_disputed));
    assert_eq!(Vec::from_iter(removed), [(3, false), (2, true)]);
}

#[test]
fn a_restarted_primary_is_compared_before_it_becomes_the_only_replica() {
    let mut cluster = Cluster::new(2);
    cluster.create_volume(1, &[1, 2]);
    for boot in [1, 2] {
        let server = ReplicaServer {
            address: "127.0.0.1:1".into(),
            certificate: [boot; 32],
        };
        cluster
            .change(1, ReplicaChange::Available(1, Some(server)))
            .unwrap();
    }
    cluster.change(1, ReplicaChange::Discard(2)).unwrap();
    let confirm = ReplicaChange::Confirm(1, cluster.of(1).version);
    cluster.change(1, confirm.clone()).unwrap_err();
    cluster.report(1, WriterReport::Opened(2)).unwrap();
    cluster.change(1, confirm).unwrap();
    assert_eq!(cluster.layout(1), "1*");
}

#[test]
fn a_new_replica_shares_the_vote_of_the_primary_that_has_filled_it() {
    let mut cluster = Cluster::new(3);
    cluster.create_volume(1, &[1, 2]);
    cluster.change(1, ReplicaChange::Add(node(3))).unwrap();
    cluster.change(1, ReplicaChange::Promote(2)).unwrap();
    cluster.sync();
    assert_eq!(cluster.of(1).on(node(3)).unwrap().origin(), 2);
}

#[test]
fn a_late_conflict_protects_a_replica_that_was_just_removed() {
    let mut cluster = Cluster::running(3);
    cluster.change(1, ReplicaChange::Discard(2)).unwrap();
    cluster.confirm();
    cluster.scrubbed(1, 4096);
    assert!(cluster.of(1).removed[0].is_disputed);
}

#[test]
fn a_volume_is_not_scrubbed_until_its_old_process_is_replaced() {
    let mut cluster = Cluster::running(3);
    cluster.change(1, ReplicaChange::Scrub).unwrap();
    cluster.report(1, WriterReport::CannotScrub).unwrap();
    assert!(!cluster.of(1).scrub.is_requested);
    cluster.change(1, ReplicaChange::Scrub).unwrap_err();
    cluster.observe(ObservedState::Stopped).unwrap();
    cluster.change(1, ReplicaChange::Scrub).unwrap();
}
