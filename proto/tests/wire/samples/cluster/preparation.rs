//! Samples of prepared drains.

use godwit_proto::cluster::{
    MemoryCopy, Node, NodeCommand, NodeState, Preparation, PreparationChange, PreparationEnd,
    PreparedMemory, PreparedVm, Scheduling,
};
use godwit_proto::id::{Epoch, GuestId, MigrationId, OperationId, Timestamp};

use super::{NODE, Sample, node, record};

pub(super) fn records() -> Vec<Sample> {
    let (guest, at) = (GuestId::from_bytes([0x51; 16]), Timestamp::from_millis(5));
    let roll = Some(OperationId::from_bytes([0x52; 16]));
    let copy = MemoryCopy {
        guest,
        epoch: Epoch::new(3),
        id: MigrationId::from_bytes([0x53; 16]),
    };
    let vm = PreparedVm {
        guest,
        target: Some(NODE),
        memory: Some(PreparedMemory {
            copy,
            at,
            is_outdated: true,
        }),
        reason: Some("reason".into()),
    };
    let prepared = Node {
        preparation: Some(Box::new(Preparation {
            bandwidth: 1 << 20,
            expires: at,
            roll,
            vms: vec![vm],
            end: Some(PreparationEnd::RollEnded),
        })),
        ..node(NodeState::Ready, Scheduling::Enabled)
    };
    let command = |name, change| {
        let (node, change) = (NODE, Box::new(change));
        let command: NodeCommand = NodeCommand::PrepareDrain { node, change };
        record(name, command)
    };
    let start = PreparationChange::Start {
        bandwidth: 1 << 20,
        lifetime_s: 60,
        roll,
        moves: vec![(guest, NODE)],
    };
    let failed = PreparationChange::MemoryFailed(copy, "reason".into());
    vec![
        record("node-prepared", prepared),
        command("node-command-prepare-drain", start),
        command("node-command-prepare-expire", PreparationChange::Expire(at)),
        command(
            "node-command-prepare-copied",
            PreparationChange::MemoryCopied(NODE, copy),
        ),
        command(
            "node-command-prepare-lost",
            PreparationChange::MemoryLost(NODE, copy),
        ),
        command("node-command-prepare-failed", failed),
    ]
}
