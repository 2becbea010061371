//! What the nodes report about a local pool.

use std::thread;
use std::time::{Duration, Instant};

use godwit_proto::api::{Node, NodeState, Pool};
use godwit_proto::codes::{CodedError, ErrorCode};

use super::session::{LOOK_EVERY, Session};
use super::text::names;

const SETUP_TIMEOUT: Duration = Duration::from_secs(120);

/// Whether a pool shares blocks, or on which nodes it does. Empty if that is unknown.
pub(super) fn block_sharing(pool: &Pool) -> String {
    let available = pool
        .status
        .iter()
        .filter(|status| pool.nodes.contains(&status.node));
    let sharing = available.clone().filter(|status| status.shares_blocks);
    let sharing: Vec<_> = sharing.map(|status| status.node.clone()).collect();
    match available.count() {
        0 => String::new(),
        all if all == sharing.len() => "yes".into(),
        _ if sharing.is_empty() => "no".into(),
        _ => format!("only on {}", names(&sharing, ",")),
    }
}

/// Waits until a file-backed pool has its size on every ready host.
///
/// # Errors
/// A node has failed, or has not finished in time. The pool exists either way.
pub(super) fn await_files(session: &Session, name: &str) -> Result<(), CodedError> {
    let deadline = Instant::now() + SETUP_TIMEOUT;
    loop {
        let pool = session.get::<Pool>(name)?;
        let nodes = session.fetch(session.client.list::<Node>())?.items;
        let (mut pending, mut failed, mut failure) = (Vec::new(), Vec::new(), None);
        for node in nodes
            .iter()
            .filter(|node| node.state == NodeState::Ready && !node.witness)
        {
            match pool.status.iter().find(|status| status.node.id == node.id) {
                Some(status) if status.failure.is_some() => {
                    failed.push(&*node.name);
                    failure = failure.or_else(|| status.failure.clone());
                }
                Some(status)
                    if status.shares_blocks
                        && status.size_bytes >= pool.size_bytes
                        && pool.nodes.contains(&status.node) => {}
                _ => pending.push(&*node.name),
            }
        }
        if !pending.is_empty() && Instant::now() < deadline {
            thread::sleep(LOOK_EVERY);
            continue;
        }
        let (error, nodes) = match failure {
            Some(failure) => (CodedError::from(failure), failed),
            None if pending.is_empty() => return Ok(()),
            None => (
                CodedError::new(ErrorCode::Disk, "timed out").with_fix("run `godwit doctor` there"),
                pending,
            ),
        };
        return Err(error.causing(format!(
            "pool {} is configured, but its setup has failed on {} and will be retried",
            pool.name,
            nodes.join(", ")
        )));
    }
}
