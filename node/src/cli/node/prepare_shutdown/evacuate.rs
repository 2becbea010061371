//! The part of a host shutdown that needs a quorum: cordon the node, and drain it if its policy says so.

use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use godwit_client::{Client, Subject};
use godwit_proto::api::{Cordon, Guest, Node, Operation, OperationState, Scheduling, StartDrain};
use godwit_proto::cluster::{CordonCause, FeatureLevel, released_text};
use godwit_proto::codes::{CodedError, ErrorCode};

use godwit_daemon::vms::host_shutdown::{Policy, Settings, Step};

use crate::cli::common::output::Output;
use crate::cli::node::drain::{Standstill, held_up_by};

/// Cordons the node, and drains it as far as possible if `settings` say so. Calls `record` before each step that the next
/// daemon must undo.
pub(super) fn run(
    client: &Client,
    output: Output,
    node: &str,
    settings: Settings,
    record: impl Fn(Step) -> Result<(), CodedError>,
) -> Result<(), CodedError> {
    let node: Node = client.show(node).wait()?;
    // An operator's cordon or drain outlasts the reboot.
    let is_ours = match &node.scheduling {
        Scheduling::Enabled => true,
        Scheduling::Cordoned { reason } => {
            node.cordon_cause
                .unwrap_or_else(|| released_text::cordon_cause(reason))
                == CordonCause::HostShutdown
        }
        Scheduling::Draining { .. } => false,
    };
    if is_ours {
        record(Step::Cordon)?;
        cordon(client, &node.id)?;
    }
    if settings.policy == Policy::Shutdown || node.guests + node.serves == 0 {
        return Ok(());
    }
    let timeout = Duration::from_secs(settings.migration_timeout_seconds.into());
    output.say(&format!(
        "migrating the VMs of node {} for up to {} s",
        node.name,
        timeout.as_secs()
    ));
    if let Scheduling::Draining { operation } = &node.scheduling {
        return follow(client, output, &node.id, operation, timeout).map(drop);
    }
    if is_ours {
        record(Step::Drain)?;
    }
    // Stopped VMs lose nothing in a reboot.
    let mut request = StartDrain::default();
    // Otherwise a VM would wait for its snapshot or rollback, and be shut down at the timeout.
    // Released daemons do not wait, and the oldest ones reject the option.
    request.terms.urgent = node
        .usage
        .as_ref()
        .is_none_or(|usage| usage.supported_level() >= FeatureLevel::OPERATIONS);
    let drain = client.drain_node(&node.id, &request).force(true).wait()?.id;
    if follow(client, output, &node.id, &drain, timeout)? {
        client.abort_operation(&drain).wait()?;
    }
    Ok(())
}

fn cordon(client: &Client, node: &str) -> Result<(), CodedError> {
    match client
        .cordon_for_shutdown(node)
        .wait()
        .map_err(CodedError::from)
    {
        // The daemon may be older than this binary. At level 4, it has instead found an operator's new cordon.
        Err(error)
            if error.code() == ErrorCode::RequestInvalid
                && client.show::<Node>(node).wait()?.cordon_cause.is_none() =>
        {
            let reason = released_text::cordon_reason(CordonCause::HostShutdown).into();
            // The host goes down whether or not failover capacity is left.
            client
                .cordon_node(node, &Cordon { reason })
                .force(true)
                .wait()?;
            Ok(())
        }
        result => result.map(drop),
    }
}

/// Waits until the drain of a node is over, is blocked or times out. Returns whether it has given up on running VMs.
fn follow(
    client: &Client,
    output: Output,
    node: &str,
    id: &str,
    timeout: Duration,
) -> Result<bool, CodedError> {
    let (began, mut standstill, mut has_given_up) = (Instant::now(), Standstill::new(), false);
    // The host has limited time, which its VMs need for their shutdown if the cluster is unavailable.
    let follower = client.follower().tolerating(Duration::ZERO);
    follower.follow(Subject::Drain(id), |_| {
        let node: Node = client.show(node).wait()?;
        // An operator's drain continues with the stopped VMs after the reboot.
        if node.guests + node.serves == 0 {
            return Ok(ControlFlow::Break(()));
        }
        let mut drain: Operation = client.show(id).wait()?;
        if !drain.blockers.is_empty() {
            // A stopped VM without a target is no reason to give up on the running ones.
            let running = client.list::<Guest>().on_node(Some(&node.id)).wait()?.items;
            drain
                .blockers
                .retain(|blocker| running.iter().any(|vm| vm.id == blocker.guest.id));
        }
        let is_blocked = node.guests > 0 && drain.blockers.len() as u64 >= node.guests;
        let failures = drain.blockers.iter().map(|vm| &vm.failure);
        has_given_up = drain.ended.is_none()
            && (standstill.has_lasted(is_blocked, failures)
                || drain.state == OperationState::Paused
                || began.elapsed() >= timeout);
        if !has_given_up {
            return Ok(ControlFlow::Continue(()));
        }
        output.say(&format!("VMs that did not migrate: {}", node.guests));
        held_up_by(Some(&drain)).for_each(|reason| output.say(&reason));
        Ok(ControlFlow::Break(()))
    })?;
    Ok(has_given_up)
}
