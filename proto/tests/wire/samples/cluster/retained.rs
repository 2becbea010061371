//! Samples of the records about retained copies and rollbacks.

use godwit_proto::api::RetentionReason;
use godwit_proto::cluster::{
    BackupCommand, ResourceCommand, RetainedCopy, RetentionChange, RetentionPhase,
};
use godwit_proto::id::{JobId, RetainedCopyId};

use super::*;

const COPY: RetainedCopyId = RetainedCopyId::from_bytes([0xa7; 16]);

pub(super) fn records() -> Vec<Sample> {
    let copy = RetainedCopy {
        id: COPY,
        meta: meta("red/db.7-2"),
        volume: VOLUME,
        file: VOLUME,
        replica: Some(2),
        pool: POOL,
        node: None,
        size_bytes: 1 << 30,
        reason: RetentionReason::Disputed,
        phase: RetentionPhase::Restoring(VOLUME),
        damage: None,
    };
    let change = |change| ResourceCommand::ChangeRetained(COPY, Box::new(change));
    let stop = BackupCommand::StopForRollback {
        job: JobId::from_bytes([0xa8; 16]),
        attempt: 1,
    };
    vec![
        record("retained-copy", copy),
        record(
            "resource-command-restore-retained",
            change(RetentionChange::Restore(VOLUME, "red/old".into())),
        ),
        record(
            "resource-command-retained-gone",
            change(RetentionChange::Gone),
        ),
        record(
            "resource-command-retained-damaged",
            change(RetentionChange::Damaged(
                godwit_proto::cluster::CopyDamage {
                    offset: 1 << 24,
                    bytes: 1 << 25,
                },
            )),
        ),
        record("backup-command-stop-for-rollback", stop),
    ]
}
