//! Samples of the records about snapshots, backups and their jobs.

use godwit_proto::api::{Consistency, Provisioner, Provisioning, Startup};
use godwit_proto::cluster::{
    BackupCommand, BackupSchedule, BackupTarget, BootTest, GuestBackups, ImageContent, Job,
    JobPhase, JobResult, JobSource, PlannedVolume, SchedulePlan, TargetAccess, Task, Tracking,
    VmSnapshot,
};
use godwit_proto::id::{JobId, ScheduleId, SnapshotId, TargetId};
use godwit_proto::state::console::AgentPortState;

use super::*;

const JOB: JobId = JobId::from_bytes([0x91; 16]);
const TARGET: TargetId = TargetId::from_bytes([0x92; 16]);
const SCHEDULE: ScheduleId = ScheduleId::from_bytes([0x93; 16]);

/// The commands of templates and boot tests, and for the replicas of a job.
pub(super) fn template_and_boot_test_records() -> Vec<Sample> {
    let create = |task| BackupCommand::CreateJob(JOB, Box::new(task));
    let replicate = |clones| BackupCommand::ReplicateJob {
        job: JOB,
        attempt: 1,
        sizes: vec![1 << 30],
        clones,
    };
    let clone = (VolumeId::from_bytes([7; 16]), NodeId::from_bytes([2; 16]));
    let image = Box::new(ImageContent {
        size_bytes: 1 << 30,
        digest: [9; 32],
        startup: Some(Startup::Firmware),
        provisioning: Provisioning {
            provisioner: Some(Provisioner::Ignition),
            default_user: Some("core".into()),
        },
    });
    let test = BootTest {
        target: TARGET,
        backup: "ab".repeat(32),
        vm: "web".into(),
        new: new_guest("verify-1"),
        disks: vec![PlannedVolume {
            pool: POOL,
            size_bytes: 1 << 30,
            data_bytes: 1 << 20,
            replicas: 1,
        }],
        node: NODE,
        expect: "login:".into(),
        timeout_seconds: 300,
    };
    vec![
        record(
            "create-template",
            create(Task::Template {
                guest: GUEST,
                disk: "disk0".into(),
                image: "golden".into(),
            }),
        ),
        record(
            "finish-template",
            BackupCommand::FinishTemplate {
                job: JOB,
                attempt: 1,
                result: Box::default(),
                image,
            },
        ),
        record("create-boot-test", create(Task::BootTest(Box::new(test)))),
        record(
            "create-test-vm",
            BackupCommand::CreateTestVm {
                job: JOB,
                attempt: 1,
                sizes: vec![1 << 30],
            },
        ),
        record("delete-test-vm", BackupCommand::DeleteTestVm(JOB)),
        record("replicate-job", replicate(Vec::new())),
        record("replicate-job-with-clones", replicate(vec![clone])),
    ]
}

pub(super) fn records() -> Vec<Sample> {
    let result = JobResult {
        taken_ms: Some(NOW.as_millis()),
        consistency: Some(Consistency::FileSystem),
        pause_us: Some(900),
        read_bytes: 3 << 20,
        stored_bytes: 1 << 20,
        backup: Some("ab".repeat(32)),
        notes: vec!["a note".into()],
        resumes: Some(Epoch::new(8)),
        lost: Vec::new(),
    };
    let task = Task::Backup {
        guest: GUEST,
        target: TARGET,
        schedule: Some(SCHEDULE),
        full: true,
    };
    let template = GuestTemplate {
        guest_agent: true,
        ..template()
    };
    let source = JobSource {
        epoch: Epoch::new(7),
        is_running: false,
        template: template.clone(),
        baseline: None,
        writers: vec![(POOL, 3)],
    };
    let access = TargetAccess {
        location: "s3://bucket/path".into(),
        endpoint: Some("https://s3.example".into()),
        region: None,
        repository: "cd".repeat(32),
        secret_digest: [7; 32],
    };
    let plan = SchedulePlan {
        target: TARGET,
        guests: labels(),
        minutes: vec![120],
        weekdays: 0x7f,
        time_zone: "Europe/Berlin".into(),
        keep: [0, 0, 7, 4, 0, 0],
    };
    let backups = GuestBackups {
        targets: Vec::new(),
        last_success: Some(NOW),
        last_error: Some("the target is full".into()),
        tracking: Some(Tracking {
            chain: JOB,
            complete_from: Epoch::new(6),
            runs: vec![(NODE, Epoch::new(7))],
        }),
    };
    vec![
        record(
            "backup-command",
            BackupCommand::CreateJob(JOB, Box::new(task.clone())),
        ),
        record(
            "job",
            Job {
                id: JOB,
                meta: meta("backup-web"),
                task,
                phase: JobPhase::Succeeded(Box::new(result.clone())),
                attempt: 2,
                node: Some(NODE),
                since: NOW,
                source: Some(Box::new(source)),
                volumes: vec![VOLUME],
                is_written: false,
                stopped_by: None,
            },
        ),
        record(
            "vm-snapshot",
            VmSnapshot {
                id: SnapshotId::from_bytes([0x94; 16]),
                meta: meta("web.before"),
                guest: GUEST,
                template,
                memory: Some(VOLUME),
                cpu_vendor: None,
                boot_cpu: None,
                description: String::new(),
                baseline: None,
                result,
            },
        ),
        record(
            "backup-target",
            BackupTarget {
                id: TARGET,
                meta: meta("offsite"),
                damage: None,
                lost: Vec::new(),
                access,
            },
        ),
        record(
            "backup-schedule",
            BackupSchedule {
                id: SCHEDULE,
                meta: meta("nightly"),
                plan,
                last_due: NOW,
            },
        ),
        record(
            "guest-with-backups",
            Guest {
                backups: Some(Box::new(backups)),
                ..guest(Owner::Nobody)
            },
        ),
        record(
            "agent-port",
            AgentPortState {
                pending: vec![1, 6],
                is_open: true,
                input: b"{}".to_vec(),
            },
        ),
    ]
}
