//! The part of a host shutdown that needs a quorum: cordon the node, and drain it if its policy says so.

use std::thread;
use std::time::{Duration, Instant};

use godwit_client::Client;
use godwit_proto::api::{Cordon, Guest, Node, Operation, OperationState, Scheduling, StartDrain};
use godwit_proto::cluster::{CordonCause, FeatureLevel, released_text};
use godwit_proto::codes::{CodedError, ErrorCode};

use godwit_daemon::vms::host_shutdown::{Policy, Settings, Step};

use crate::cli::common::output::Output;
use crate::cli::common::session::LOOK_EVERY;
use crate::cli::node::drain::held_up_by;

/// How long all remaining VMs may be blocked before the drain is given up. It is enough for one retry of a failed migration.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(18);
/// The same if no node can take any of them, which only a node that returns could change.
const NO_TARGET_TIMEOUT: Duration = Duration::from_secs(3);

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
    if let Scheduling::Draining { .. } = node.scheduling {
        return follow(client, output, &node.id, timeout).map(drop);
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
    client.drain_node(&node.id, &request).force(true).wait()?;
    if let Some(unfinished) = follow(client, output, &node.id, timeout)? {
        client.abort_operation(&unfinished).wait()?;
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

/// Waits until the drain of a node is over, is blocked or times out. Returns the ID of its operation unless it is over.
fn follow(
    client: &Client,
    output: Output,
    node: &str,
    timeout: Duration,
) -> Result<Option<String>, CodedError> {
    let began = Instant::now();
    let mut unblocked_at = began;
    loop {
        let node: Node = client.show(node).wait()?;
        let Scheduling::Draining { operation } = &node.scheduling else {
            return Ok(None);
        };
        // An operator's drain continues with the stopped VMs after the reboot.
        if node.guests + node.serves == 0 {
            return Ok(None);
        }
        let mut drain: Operation = client.show(operation).wait()?;
        if !drain.blockers.is_empty() {
            // A stopped VM without a target is no reason to give up on the running ones.
            let running = client.list::<Guest>().on_node(Some(&node.id)).wait()?.items;
            drain
                .blockers
                .retain(|blocker| running.iter().any(|vm| vm.id == blocker.guest.id));
        }
        let is_blocked = node.guests > 0 && drain.blockers.len() as u64 >= node.guests;
        if !is_blocked {
            unblocked_at = Instant::now();
        }
        let no_target = ErrorCode::Unschedulable.exit_code();
        let blocked_timeout = match drain.blockers.iter().all(|vm| vm.failure.code == no_target) {
            true => NO_TARGET_TIMEOUT,
            false => BLOCKED_TIMEOUT,
        };
        if unblocked_at.elapsed() >= blocked_timeout
            || drain.state == OperationState::Paused
            || began.elapsed() >= timeout
        {
            output.say(&format!("VMs that did not migrate: {}", node.guests));
            held_up_by(Some(&drain)).for_each(|reason| output.say(&reason));
            return Ok(Some(drain.id));
        }
        thread::sleep(LOOK_EVERY);
    }
}
