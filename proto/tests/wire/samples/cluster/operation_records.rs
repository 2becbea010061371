//! Samples of the records of operations.

use godwit_proto::cluster::{OperationRecord, OperationType, SkipReason, SkippedVms};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{GuestId, JobId, NodeId, OperationId, Timestamp};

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
        skipped: None,
    };
    let node = ObjectRef::Node(NodeId::from_bytes([0xb4; 16]));
    let restore = OperationRecord {
        meta: meta("node-restore-alpha"),
        kind: OperationType::NodeRestore,
        subject: node,
        objects: vec![node],
        is_in_project: false,
        error: None,
        skipped: Some(Box::new(SkippedVms {
            total: 1,
            first: vec![(GuestId::from_bytes([0xb2; 16]), SkipReason::NodeLost)],
        })),
        ..operation.clone()
    };
    let change = change_of(ObjectRef::OperationRecord(id));
    vec![
        record("operation-record", operation),
        record("operation-record-with-skipped-vms", restore),
        record("change-of-operation-record", change),
    ]
}
