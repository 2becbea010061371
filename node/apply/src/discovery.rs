//! Waits for the nodes to find a new pool or network.

use std::thread;
use std::time::{Duration, Instant};

use godwit_client::Client;
use godwit_proto::api::{ClusterStatus, Node, NodeState, Pool, Resource};
use godwit_proto::codes::{CodedError, ErrorCode};

/// Nodes check every two seconds whether they can access new pools and networks.
pub const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const SETUP_TIMEOUT: Duration = Duration::from_secs(120);

/// The number of ready nodes, without witnesses.
fn ready_hosts(client: &Client, cluster: &ClusterStatus) -> u64 {
    let witnesses = cluster
        .witnesses
        .iter()
        .flat_map(|witness| client.show::<Node>(&witness.id).wait());
    let witnesses = witnesses.filter(|node| node.state == NodeState::Ready);
    let ready = cluster.nodes.get("ready").copied().unwrap_or(0);
    ready.saturating_sub(witnesses.count() as u64)
}

/// Waits until the nodes have checked whether they can access a new pool or network, because the next command may create
/// a volume or VM that needs it. `nodes` counts those that can.
pub fn await_nodes<T: Resource>(client: &Client, name: &str, nodes: fn(&T) -> usize) {
    let deadline = Instant::now() + DISCOVERY_TIMEOUT;
    // The object exists even if these requests fail.
    while Instant::now() < deadline
        && let Ok(cluster) = client.cluster_status().wait()
        && let Ok(object) = client.show::<T>(name).wait()
        && (nodes(&object) as u64) < ready_hosts(client, &cluster)
    {
        thread::sleep(POLL_INTERVAL);
    }
}

/// Waits until a file-backed pool has its size on every ready host.
///
/// # Errors
/// A node has failed, or has not finished in time. The pool exists either way.
pub fn await_files(client: &Client, name: &str) -> Result<(), CodedError> {
    let deadline = Instant::now() + SETUP_TIMEOUT;
    loop {
        let pool = client.show::<Pool>(name).wait()?;
        let nodes = client.list::<Node>().wait()?.items;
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
            thread::sleep(POLL_INTERVAL);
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
