//! Retained copies, and what a rollback does to IDs and to its VM.

use godwit_proto::api::RetentionReason;
use godwit_proto::cluster::{
    BackupCommand, Command, Object, ObservedState, OperationRecord, OperationType, ReplicaChange,
    ResourceCommand, RetainedCopy, RetentionChange, RetentionPhase, RunIntent, Volume,
    WriterReport,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{JobId, Timestamp};

use super::redundancy::{assert_fixed, rollback};
use super::replicated::{Cluster, VM, node, volume};
use super::{assert_refused, restored, tasks};
use crate::state::Refusal;
use crate::volumes::{Evidence, Verdict, has_expired, judge};

impl Cluster {
    /// A rollback whose copy is complete.
    fn copy_for_rollback(&mut self) -> JobId {
        let existing = self.state().snapshots_of(VM).next().map(|found| found.id);
        let snapshot = existing.unwrap_or_else(|| self.snapshot());
        let job = self.begin(rollback(snapshot)).unwrap();
        if self.state().needs_replicas(self.job(job)) {
            self.replicate(job).unwrap();
            self.settle();
        }
        job
    }

    pub(super) fn stop_by_job(&mut self, job: JobId) {
        match self.state().has_level_4() {
            true => self
                .apply(Command::Backup(BackupCommand::StopForRollback {
                    job,
                    attempt: 1,
                }))
                .unwrap(),
            false => drop(self.stop()),
        }
    }

    fn complete_rollback(&mut self) {
        let job = self.copy_for_rollback();
        self.stop_by_job(job);
        self.observe(ObservedState::Stopped).unwrap();
        self.finish(job).unwrap();
    }

    fn kept(&self) -> Vec<RetainedCopy> {
        self.state()
            .retained_copies()
            .filter(|copy| copy.phase == RetentionPhase::Kept)
            .cloned()
            .collect()
    }

    fn change_copy(&mut self, copy: &RetainedCopy, change: RetentionChange) -> Result<(), Refusal> {
        self.apply(Command::Resource(ResourceCommand::ChangeRetained(
            copy.id,
            Box::new(change),
        )))
    }
}

#[test]
fn rollbacks_keep_the_id_and_retain_the_last_three_disks_outside_the_quota() {
    let mut cluster = Cluster::running(3);
    cluster.snapshot();
    let used = cluster.state().used_by("default");
    for count in [2, 4, 6, 6] {
        cluster.complete_rollback();
        let state = restored(cluster.state());
        let disk: &Volume = state.object_known_as(volume(1)).unwrap();
        assert_eq!((disk.public_id(), disk.attached), (volume(1), Some(VM)));
        assert_eq!(
            (cluster.kept().len(), state.used_by("default")),
            (count, used)
        );
    }
    assert!(cluster.kept().iter().all(|copy| copy.file != volume(1)));
    cluster.remove(2, true).unwrap();
    assert_eq!(cluster.kept().len(), 3);
    for state in [cluster.state(), &restored(cluster.state())] {
        assert!(state.retained_of(volume(1)).eq(state.retained_copies()));
        assert_eq!(state.retained_of(volume(2)).count(), 0);
    }
}

#[test]
fn the_old_disk_of_an_unavailable_volume_does_not_expire() {
    let mut cluster = Cluster::running(3);
    cluster.complete_rollback();
    let (copy, later) = (cluster.kept().remove(0), Timestamp::from_millis(u64::MAX));
    assert!(has_expired(cluster.state(), &copy, later));
    for number in 1..=3 {
        cluster.lapse(number).unwrap();
    }
    assert!(!has_expired(cluster.state(), &copy, later));
}

#[test]
fn a_restored_volume_is_held_until_it_has_its_file() {
    let mut cluster = Cluster::running(3);
    cluster.complete_rollback();
    let copy = cluster.kept().remove(0);
    let restore = |name: &str| RetentionChange::Restore(volume(9), name.into());
    for rejected in [
        restore("v1"),
        restore("red/old"),
        RetentionChange::Expire,
        RetentionChange::Restored,
    ] {
        cluster.change_copy(&copy, rejected).unwrap_err();
    }
    cluster.change_copy(&copy, restore("old")).unwrap();
    cluster.change(9, ReplicaChange::SetWanted(2)).unwrap_err();
    for (end, is_erasing) in [
        (RetentionChange::Restored, Some(false)),
        (RetentionChange::Delete, Some(true)),
        (RetentionChange::Gone, None),
    ] {
        let mut cluster = cluster.clone();
        cluster.change_copy(&copy, end).unwrap();
        assert_eq!(
            cluster.state().volume(volume(9)).map(|found| found.erasing),
            is_erasing
        );
    }
}

#[test]
fn a_replica_that_may_differ_is_retained_and_a_possible_last_copy_never_yields() {
    for reason in [
        None,
        Some(RetentionReason::Stale),
        Some(RetentionReason::Disputed),
    ] {
        let mut cluster = Cluster::new(3);
        cluster.create_volume(1, &[1, 2]);
        if reason.is_some() {
            cluster.drop_replica(1, 2).unwrap();
        }
        match reason {
            Some(RetentionReason::Disputed) => {
                cluster.report(1, WriterReport::Diverged(2)).unwrap();
            }
            _ => cluster.change(1, ReplicaChange::Discard(2)).unwrap(),
        }
        cluster.confirm();
        cluster.change(1, ReplicaChange::Erased(2)).unwrap();
        let copy = cluster.kept().pop();
        assert_eq!(copy.as_ref().map(|copy| copy.reason), reason);
        let Some(copy) = copy else { continue };
        let yields = |cluster: &Cluster| {
            [
                has_expired(cluster.state(), &copy, Timestamp::from_millis(u64::MAX)),
                judge(Evidence::Shortage(cluster.state(), &copy, 1)) != Verdict::Keep,
            ]
        };
        assert_eq!(yields(&cluster), [copy.reason == RetentionReason::Stale; 2]);
        cluster.lapse(1).unwrap();
        assert_eq!(yields(&cluster), [false; 2]);
        cluster.erase(1).unwrap();
        assert_eq!(cluster.kept(), []);
    }
}

#[test]
fn a_replica_that_a_recovery_displaces_is_not_overwritten() {
    assert_fixed(&[&[1, 2]], |cluster| {
        cluster.drop_replica(1, 2).unwrap();
        cluster.lapse(1).unwrap();
        cluster.change(1, ReplicaChange::Recover(2)).unwrap();
        !cluster.of(1).replica(1).unwrap().may_be_overwritten()
    });
}

#[test]
fn a_replica_that_a_recovery_displaces_does_not_yield_its_space() {
    let mut cluster = Cluster::running(3);
    cluster.drop_replica(1, 2).unwrap();
    cluster.lapse(1).unwrap();
    cluster.change(1, ReplicaChange::Recover(2)).unwrap();
    cluster
        .change(1, ReplicaChange::Available(2, None))
        .unwrap();
    cluster.report(1, WriterReport::Opened(2)).unwrap();
    cluster.confirm();
    cluster.change(1, ReplicaChange::Erased(1)).unwrap();
    let copy = cluster.kept().remove(0);
    assert_eq!(copy.reason, RetentionReason::Disputed);
    assert_eq!(
        judge(Evidence::Shortage(cluster.state(), &copy, 1)),
        Verdict::Keep
    );
}

#[test]
fn the_file_of_a_deleted_volume_is_erased_when_its_node_returns() {
    assert_fixed(&[&[1, 2]], |cluster| {
        cluster.create_volume(2, &[1, 3]);
        cluster.lapse(3).unwrap();
        let id = volume(2);
        for command in [
            ResourceCommand::EraseVolume { id },
            ResourceCommand::DeleteVolume { id },
        ] {
            cluster.apply(Command::Resource(command)).unwrap();
        }
        cluster.state().retained_copies().any(|copy| {
            copy.node == Some(node(3)) && judge(Evidence::Released(copy)) != Verdict::Keep
        })
    });
}

#[test]
fn a_rollback_waits_only_briefly_for_replicas_while_it_keeps_its_vm_off() {
    let mut cluster = Cluster::running(3);
    let job = cluster.copy_for_rollback();
    assert_eq!(cluster.state().replica_wait_limit(job), None);
    cluster.stop_by_job(job);
    assert!(cluster.state().replica_wait_limit(job).is_some());
    cluster.stop().unwrap();
    assert_eq!(cluster.state().replica_wait_limit(job), None);
}

#[test]
fn a_stop_during_a_rollback_lasts() {
    for is_late in [false, true] {
        assert_fixed(&[&[1, 2]], |cluster| {
            let job = cluster.copy_for_rollback();
            if is_late {
                cluster.stop_by_job(job);
            }
            cluster.stop().ok();
            cluster.stop_by_job(job);
            cluster.observe(ObservedState::Stopped).unwrap();
            cluster.finish(job).unwrap();
            cluster.vm().intent == RunIntent::Stopped
        });
    }
}

#[test]
fn a_rollback_that_fails_after_its_stop_starts_the_vm_again() {
    for steps in [
        ["exit", "fail"],
        ["fail", "exit"],
        ["die", "fail"],
        ["fail", "die"],
    ] {
        assert_fixed(&[&[1, 2]], |cluster| {
            let job = cluster.copy_for_rollback();
            cluster.stop_by_job(job);
            let before = cluster.vm().ownership.highest;
            for step in steps {
                match step {
                    "exit" => cluster.observe(ObservedState::Stopped).unwrap(),
                    "die" => cluster.lapse(1).unwrap(),
                    _ => cluster.cancel(job).unwrap(),
                }
            }
            cluster.settle();
            cluster.vm().ownership.highest > before
        });
    }
}

#[test]
fn a_memory_snapshot_of_another_cpu_vendor_is_rejected_before_the_stop() {
    let mut cluster = Cluster::running(3);
    let job = cluster.begin(tasks::snapshot(VM, "warm", true)).unwrap();
    cluster.finish(job).unwrap();
    let mut snapshot = cluster.state().snapshots_of(VM).next().unwrap().clone();
    let task = rollback(snapshot.id);
    snapshot.cpu_vendor.replace("AuthenticAMD".into()).unwrap();
    cluster.workload.state.table_mut().put(snapshot);
    assert_refused(cluster.begin(task), "--no-start");
}

#[test]
fn a_restored_volume_has_the_damage_of_its_retained_copy() {
    let mut cluster = Cluster::running(3);
    cluster.change(1, ReplicaChange::Scrub).unwrap();
    cluster.end_scrub(1, Some(512));
    cluster.complete_rollback();
    let copy = cluster.kept().remove(0);
    let restore = RetentionChange::Restore(volume(9), "old".into());
    cluster.change_copy(&copy, restore).unwrap();
    let damage = cluster.volume(volume(9)).damage();
    assert_eq!(damage.unwrap().offset, 512);
}

#[test]
fn a_rollback_with_memory_ends_when_its_vm_has_resumed_or_lost_that_memory() {
    for (end, succeeds) in [("runs", true), ("is stopped", true), ("fails", false)] {
        let mut cluster = Cluster::running(3);
        let snapshot = cluster.begin(tasks::snapshot(VM, "warm", true)).unwrap();
        cluster.finish(snapshot).unwrap();
        cluster.complete_rollback();
        let record = |cluster: &Cluster| {
            let mut all = cluster.state().objects::<OperationRecord>();
            all.find(|one| one.kind == OperationType::Rollback)
                .unwrap()
                .clone()
        };
        assert_eq!(
            cluster.state().progress(&record(&cluster)).unwrap().phase,
            "resuming"
        );
        match end {
            "runs" => cluster.observe(ObservedState::Running).unwrap(),
            "is stopped" => drop(cluster.stop()),
            _ => cluster
                .observe(ObservedState::Failed(CodedError::new(
                    ErrorCode::Disk,
                    "corrupt",
                )))
                .unwrap(),
        }
        let ended = record(&cluster);
        assert_eq!(
            (ended.ended.is_some(), ended.error.is_none()),
            (true, succeeds),
            "{end}"
        );
    }
}
