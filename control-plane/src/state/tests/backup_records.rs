//! The records of backups, and the losses that they reveal.

use std::collections::BTreeSet;

use godwit_proto::api::{Backup, BackupSource};
use godwit_proto::cluster::{BackupCommand, BackupRef, BackupStatus, JobResult, LostBackup};
use godwit_proto::id::{GuestId, JobId, TargetId, Timestamp};

use super::replicated::{Cluster, VM};
use super::{commands, tasks};
use crate::state::Refusal;
use crate::workload::Random;

/// A VM that is neither in the state nor in its events.
const FORGOTTEN: GuestId = GuestId::from_bytes([9; 16]);

/// Its number is both its ID and its time.
fn backup(guest: GuestId, number: u64) -> BackupRef {
    BackupRef {
        guest,
        time: Timestamp::from_millis(number),
        id: number.to_string(),
        vm: "web".into(),
    }
}

#[derive(Clone)]
struct Rig {
    cluster: Cluster,
    target: TargetId,
}

impl Rig {
    fn new() -> Self {
        let mut cluster = Cluster::running(3);
        let target = cluster.create_target();
        Self { cluster, target }
    }

    fn apply(&mut self, command: BackupCommand) -> Result<(), Refusal> {
        self.cluster.backup(command)
    }

    fn begin_backup(&mut self) -> JobId {
        let task = tasks::backup(self.target, false);
        self.cluster.begin(task).unwrap()
    }

    fn finish_backup(&mut self, job: JobId, number: u64) {
        let result = Box::new(JobResult {
            backup: Some(number.to_string()),
            taken_ms: Some(number),
            ..JobResult::default()
        });
        self.apply(BackupCommand::FinishJob {
            job,
            attempt: 1,
            sizes: Vec::new(),
            result,
        })
        .unwrap();
    }

    fn back_up(&mut self, number: u64) {
        let job = self.begin_backup();
        self.finish_backup(job, number);
    }

    fn begin_verification(&mut self) -> JobId {
        let task = tasks::verify(self.target, None);
        self.cluster.begin(task).unwrap()
    }

    fn report(
        &mut self,
        job: JobId,
        backups: Vec<BackupRef>,
        are_expired: bool,
    ) -> Result<(), Refusal> {
        self.apply(BackupCommand::ReportBackups {
            job,
            attempt: 1,
            backups,
            are_expired,
        })
    }

    fn report_lost(&mut self, job: JobId, number: u64) {
        let backups = vec![LostBackup {
            id: number.to_string(),
            label: number.to_string(),
            expected: Some((VM.to_string(), Timestamp::from_millis(number))),
        }];
        self.report_losses(job, backups);
    }

    fn report_losses(&mut self, job: JobId, backups: Vec<LostBackup>) {
        self.apply(BackupCommand::ReportLost {
            job,
            attempt: 1,
            backups,
        })
        .unwrap();
    }

    fn announce_deletion(&mut self, number: u64, has_failed: bool) {
        self.announce_deletion_on(self.target, number, has_failed);
    }

    fn announce_deletion_on(&mut self, target: TargetId, number: u64, has_failed: bool) {
        let backup = backup(VM, number).into();
        self.apply(BackupCommand::AnnounceDeletion {
            target,
            backup,
            has_failed,
        })
        .unwrap();
    }

    fn with_status(&self, status: BackupStatus) -> BTreeSet<u64> {
        let records = self.cluster.state().backup_records(self.target, None);
        records
            .filter(|record| record.status == status)
            .map(|record| record.backup.time.as_millis())
            .collect()
    }

    /// The lost backups, and whether the VM's backup status has an error.
    fn losses(&self) -> (Option<String>, bool) {
        let lost = self.cluster.backup_target(self.target).describe_lost();
        (lost, self.cluster.backups().last_error.is_some())
    }
}

#[test]
fn a_lost_backup_is_reported_until_that_is_accepted_and_its_vm_until_a_new_backup() {
    let mut rig = Rig::new();
    rig.back_up(1);
    rig.back_up(2);
    let (job, target) = (rig.begin_verification(), rig.target);
    rig.report_lost(job, 1);
    assert_eq!(rig.losses(), (Some("backup 1".into()), false));
    rig.report_lost(job, 2);
    // The catalog may show the same loss, and that of a backup without a record.
    let backups = ["2", "x"]
        .map(|id| LostBackup {
            id: id.into(),
            label: id.into(),
            expected: None,
        })
        .into();
    rig.report_losses(job, backups);
    rig.cluster.finish(job).unwrap();
    for (task, lost) in [
        (tasks::prune(target), Some("3 backups: 1, 2, x".into())),
        (
            tasks::repair(target, false),
            Some("3 backups: 1, 2, x".into()),
        ),
        (tasks::repair(target, true), None),
    ] {
        let job = rig.cluster.begin(task).unwrap();
        rig.cluster.finish(job).unwrap();
        assert_eq!(rig.losses(), (lost, true));
    }
    assert_eq!(rig.with_status(BackupStatus::Missing), [].into());
    let mut returned = rig.clone();
    let job = returned.begin_verification();
    returned.report(job, vec![backup(VM, 2)], false).unwrap();
    assert_eq!(returned.losses(), (None, false));
    rig.back_up(3);
    assert_eq!(rig.losses(), (None, false));
}

#[test]
fn a_lost_backup_is_still_expected_and_may_return() {
    let mut rig = Rig::new();
    rig.back_up(1);
    let job = rig.begin_verification();
    for _ in 0..2 {
        rig.report_lost(job, 1);
        assert_eq!(rig.losses(), (Some("backup 1".into()), true));
        rig.report(job, vec![backup(VM, 1)], false).unwrap();
        assert_eq!(rig.losses(), (None, false));
    }
}

#[test]
fn the_report_of_many_losses_ends_when_the_last_has_returned_or_is_deleted() {
    let mut rig = Rig::new();
    rig.back_up(41);
    let job = rig.begin_verification();
    let up_to = |last| Vec::from_iter((1..=last).map(|number| backup(VM, number)));
    rig.report(job, up_to(40), false).unwrap();
    (1..=41).for_each(|number| rig.report_lost(job, number));
    rig.report(job, up_to(40), false).unwrap();
    assert_eq!(rig.losses(), (Some("backup 41 (guest-0)".into()), true));
    rig.announce_deletion(41, false);
    assert_eq!(rig.losses(), (None, false));
}

#[test]
fn a_deletion_applies_to_each_name_of_a_target_but_not_to_its_mirror() {
    for (suffix, remaining) in [("/", 0), ("-mirror", 1)] {
        let mut rig = Rig::new();
        rig.back_up(1);
        let id = TargetId::from_bytes([2; 16]);
        let mut access = Box::new(rig.cluster.backup_target(rig.target).access.clone());
        access.location.push_str(suffix);
        rig.apply(BackupCommand::PutTarget {
            id,
            name: "second".into(),
            access,
            expected: None,
        })
        .unwrap();
        for (has_failed, stored) in [(false, remaining), (true, 1)] {
            rig.announce_deletion_on(id, 1, has_failed);
            assert_eq!(rig.with_status(BackupStatus::Stored).len(), stored);
        }
    }
}

#[test]
fn an_interrupted_deletion_is_withdrawn_by_a_job_that_begins_later() {
    let mut rig = Rig::new();
    rig.back_up(1);
    let earlier = rig.begin_verification();
    rig.announce_deletion(1, false);
    rig.report(earlier, vec![backup(VM, 1)], false).unwrap();
    assert_eq!(rig.with_status(BackupStatus::Stored), [].into());
    rig.cluster.finish(earlier).unwrap();

    let later = rig.begin_verification();
    rig.report(later, vec![backup(VM, 1)], false).unwrap();
    assert_eq!(rig.with_status(BackupStatus::Stored), [1].into());
}

#[test]
fn the_record_of_a_deleted_backup_stays_for_a_day() {
    for (hours, records) in [(23, 2), (25, 1)] {
        let mut rig = Rig::new();
        rig.back_up(1);
        rig.back_up(2);
        rig.announce_deletion(1, false);
        let job = rig.begin_verification();
        let state = &mut rig.cluster.workload.state;
        let now = Timestamp::from_millis(state.now().as_millis() + hours * 3_600_000);
        let finish = commands::finish_job(job, Vec::new());
        state.try_apply(&commands::entry(now, finish)).unwrap();
        assert_eq!(state.backup_records(rig.target, None).count(), records);
    }
}

#[test]
fn only_a_backup_job_expires_backups_and_only_those_of_its_vm() {
    let mut rig = Rig::new();
    let (verification, job) = (rig.begin_verification(), rig.begin_backup());
    rig.report(verification, vec![backup(VM, 1)], true)
        .unwrap_err();
    rig.report(job, vec![backup(FORGOTTEN, 1)], true)
        .unwrap_err();
    rig.report(job, vec![backup(VM, 1)], true).unwrap();
}

#[test]
fn a_record_shows_whose_an_old_or_rebuilt_backup_is_even_after_a_restart() {
    let mut rig = Rig::new();
    let own = |rig: &Rig, vm_ids: &[&str]| {
        let listed = Vec::from_iter(vm_ids.iter().map(|vm_id| Backup {
            id: if *vm_id == "unknown" { "rebuilt" } else { "1" }.into(),
            vm: "web".into(),
            time: Timestamp::from_millis(1).into(),
            consistency: None,
            size_bytes: 0,
            data_bytes: 0,
            schedule: None,
            source: BackupSource {
                vm_id: (*vm_id).into(),
                ..BackupSource::default()
            },
        }));
        let own = super::restored(rig.cluster.state()).own_backups(rig.target, &listed);
        Vec::from_iter(own.into_iter().map(|one| one.id))
    };
    let vm_id = FORGOTTEN.to_string();
    assert!(own(&rig, &[&vm_id, "unknown"]).is_empty());
    let job = rig.begin_verification();
    rig.report(job, vec![backup(FORGOTTEN, 1)], false).unwrap();
    assert_eq!(own(&rig, &[&vm_id, "unknown"]), ["1"]);
    assert_eq!(own(&rig, &["unknown"]), ["rebuilt"]);
}

/// A target, with a backup job, a verification and deletions that take their steps in any order.
struct Model {
    rig: Rig,
    files: BTreeSet<u64>,
    /// The good backups that nobody is deleting, and those of them that the target has lost.
    good: BTreeSet<u64>,
    lost: BTreeSet<u64>,
    deleting: BTreeSet<u64>,
    /// The backups that the running backup job is deleting.
    expiring: BTreeSet<u64>,
    backup: Option<(JobId, u64)>,
    /// The job, the backups that it has expected, and the files that it has listed afterwards.
    verification: Option<(JobId, BTreeSet<u64>, Option<BTreeSet<u64>>)>,
}

impl Model {
    fn advance_backup(&mut self, new: u64, fails: bool) {
        match self.backup.take() {
            None => {
                self.backup = Some((self.rig.begin_backup(), new));
                self.files.insert(new);
            }
            Some((job, number)) if fails => {
                self.files.remove(&number);
                self.rig.apply(BackupCommand::CancelJob(job)).unwrap();
            }
            Some((job, number)) => {
                self.rig.finish_backup(job, number);
                if self.files.contains(&number) && !self.deleting.contains(&number) {
                    self.good.insert(number);
                }
            }
        }
        self.deleting = &self.deleting - &std::mem::take(&mut self.expiring);
    }

    fn advance_verification(&mut self) {
        self.verification = match self.verification.take() {
            None => Some((
                self.rig.begin_verification(),
                self.rig.with_status(BackupStatus::Stored),
                None,
            )),
            Some((job, expected, None)) => Some((job, expected, Some(self.files.clone()))),
            Some((job, expected, Some(listed))) => {
                let backups = listed.iter().map(|number| backup(VM, *number)).collect();
                self.rig.report(job, backups, false).unwrap();
                for number in expected.difference(&listed) {
                    self.rig.report_lost(job, *number);
                }
                self.rig.cluster.finish(job).unwrap();
                None
            }
        };
    }

    fn advance_deletion(&mut self, number: u64, random: &mut Random) {
        if self.deleting.insert(number) {
            self.good.remove(&number);
            match self.backup.filter(|_| random.one_in(2)) {
                Some((job, _)) => {
                    self.expiring.insert(number);
                    self.rig
                        .report(job, vec![backup(VM, number)], true)
                        .unwrap();
                }
                None => self.rig.announce_deletion(number, false),
            }
        } else if self.expiring.contains(&number) {
            self.files.remove(&number);
        } else if self.backup.is_none() && random.one_in(3) {
            self.rig.announce_deletion(number, true);
            self.deleting.remove(&number);
            self.good.insert(number);
        } else {
            self.files.remove(&number);
            self.rig.announce_deletion(number, false);
        }
    }
}

#[test]
fn every_loss_and_no_deletion_is_reported_in_any_order_of_steps() {
    let (rig, mut losses) = (Rig::new(), 0);
    for seed in 0..40 {
        let mut random = Random::new(seed);
        let mut model = Model {
            rig: rig.clone(),
            files: [1, 2].into(),
            good: [].into(),
            lost: [].into(),
            deleting: [].into(),
            expiring: [].into(),
            backup: None,
            verification: None,
        };
        for step in 3..100 {
            let files = Vec::from_iter(model.files.iter().copied());
            let file = (!files.is_empty()).then(|| random.one_of(&files));
            match (random.below(8), file) {
                (0 | 1, Some(file)) => model.advance_deletion(file, &mut random),
                (2, Some(file)) if model.good.contains(&file) => {
                    model.lost.extend(model.files.take(&file));
                }
                (3 | 4, _) => model.advance_verification(),
                _ => model.advance_backup(step, random.one_in(4)),
            }
        }
        if model.backup.is_some() {
            model.advance_backup(0, false);
        }
        (0..6).for_each(|_| model.advance_verification());
        let stored = model.rig.with_status(BackupStatus::Stored);
        assert_eq!(stored, model.files, "seed {seed}");
        assert_eq!(
            model.rig.with_status(BackupStatus::Missing),
            model.lost,
            "seed {seed}"
        );
        losses += model.lost.len();
    }
    assert!(losses > 40, "{losses}");
}
