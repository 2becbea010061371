//! Samples of the records of operations.

use godwit_proto::cluster::{OperationRecord, OperationType};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{GuestId, JobId, OperationId, Timestamp};

use super::{ObjectRef, Sample, change_of, meta, record};

pub(super) fn records() -> Vec<Sample> {
    let id = OperationId::from_bytes([0xb1; 16]);
    let operation = OperationRecord {
        id,
        meta: meta("red/backup-db"),
        kind: OperationType::Backup,
        subject: ObjectRef::Job(JobId::from_bytes([0xb1; 16])),
        objects: vec![ObjectRef::Guest(GuestId::from_bytes([0xb2; 16]))],
        is_in_project: true,
        parent: Some(OperationId::from_bytes([0xb3; 16])),
        requester: "red/ci".into(),
        ended: Some(Timestamp::from_millis(1_800_000_000_000)),
        error: Some(Box::new(CodedError::new(
            ErrorCode::Cancelled,
            "the job was canceled",
        ))),
    };
    let change = change_of(ObjectRef::OperationRecord(id));
    vec![
        record("operation-record", operation),
        record("change-of-operation-record", change),
    ]
}
