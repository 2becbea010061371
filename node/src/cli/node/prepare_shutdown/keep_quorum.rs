//! Keeps a voter up while other hosts shut down their VMs. A VM with failover pauses when the quorum is gone, and could
//! not finish its shutdown.

use std::thread;
use std::time::{Duration, Instant};

use godwit_client::Client;
use godwit_proto::api::{Failover, Guest, GuestState, Node, NodeState, Scheduling};
use godwit_proto::codes::CodedError;

use super::list_vms;
use crate::cli::common::output::Output;
use crate::cli::vm::grace_of;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// What another host needs beyond a VM's grace period: to give up its drain, and to force the VM off.
const MARGIN: Duration = Duration::from_secs(20);

/// Waits until no VM with failover is running on another host that shuts down, or at most for their longest grace period.
pub(super) fn for_other_hosts(client: &Client, output: Output) {
    let (began, mut announced) = (Instant::now(), false);
    while let Ok(vms) = dependent_vms(client)
        && let Some(grace) = vms.iter().map(grace_of).max()
        && began.elapsed() < grace + MARGIN
    {
        if !std::mem::replace(&mut announced, true) {
            output.say(&format!(
                "maintaining quorum for up to {} s, until other hosts have shut down their HA VMs",
                (grace + MARGIN).as_secs()
            ));
        }
        thread::sleep(POLL_INTERVAL);
    }
}

/// The VMs on other hosts that are shutting down, as far as they depend on this node's vote.
fn dependent_vms(client: &Client) -> Result<Vec<Guest>, CodedError> {
    let status = client.cluster_status().wait()?;
    let mut vms = Vec::new();
    if !status.quorum || !status.voters.iter().any(|voter| voter.id == status.node.id) {
        return Ok(vms);
    }
    for node in client.list::<Node>().stale(true).wait()?.items {
        // A host that shuts down keeps its operator's cordon or drain, so the reason says nothing.
        let is_shutting_down = !matches!(node.scheduling, Scheduling::Enabled);
        if is_shutting_down && node.state == NodeState::Ready && node.id != status.node.id {
            vms.extend(list_vms(client, &node.id)?);
        }
    }
    vms.retain(|vm| vm.failover != Failover::Never && vm.state == GuestState::Running);
    Ok(vms)
}
