//! Samples of the options of local pools.

use godwit_proto::cluster::{
    Node, NodeState, Pool, PoolChange, PoolKind, PoolOptions, PoolStatus, ResourceCommand,
    Scheduling,
};

use super::{NODE, POOL, node, pool};
use crate::samples::{Sample, coded_error, record};

pub(super) fn records() -> Vec<Sample> {
    let size_bytes = Some(500 << 30);
    let options = PoolOptions {
        size_bytes,
        direct_io: true,
        verify_reads: false,
    };
    let status = PoolStatus {
        shares_blocks: true,
        size_bytes,
        error: Some(coded_error()),
    };
    let pool = Pool {
        path: Pool::path_in_file(POOL),
        options,
        ..pool(PoolKind::Local)
    };
    let node = Node {
        pool_reports: vec![(POOL, status.clone())],
        ..node(NodeState::Ready, Scheduling::Enabled)
    };
    let create = PoolChange::Create {
        name: "fast".into(),
        path: String::new(),
        options,
    };
    let set = PoolChange::Set {
        size_bytes,
        direct_io: Some(false),
        verify_reads: None,
    };
    let change = |change| ResourceCommand::ChangePool(POOL, Box::new(change));
    vec![
        record("pool-file-backed", pool),
        record("node-with-pool-reports", node),
        record("resource-command-create-local-pool", change(create)),
        record("resource-command-set-pool", change(set)),
        record(
            "resource-command-report-pool",
            change(PoolChange::Report(NODE, status)),
        ),
    ]
}
