//! A VM with a standby on the node that the demo kills.

use std::time::{Duration, Instant};

use godwit_proto::api::{CreateGuest, Failover, Guest, StandbyCondition};
use godwit_proto::codes::CodedError;

use super::cluster::Cluster;
use super::ledger;
use super::report::Report;

const VM: &str = "ledger";
/// On an overloaded machine, each new standby may be dropped as too slow. The VM then restarts like the others.
const ARMING_TIMEOUT: Duration = Duration::from_secs(15);

/// Creates the VM on `node`, and waits for its standby. Returns the VM as it is then.
pub(super) fn create(
    cluster: &mut Cluster,
    node: &str,
    report: &Report,
) -> Result<Guest, CodedError> {
    let client = cluster.client(0);
    let vm = CreateGuest {
        failover: Failover::Restart { priority: 0 },
        standby: true,
        ..ledger::prepare(&client, VM, node)?
    };
    client.create(&vm).wait()?;
    cluster.guests.push(VM.into());
    let created = Instant::now();
    let vm = cluster.until("ledger replies", |cluster| {
        let vm = client.show::<Guest>(VM).wait()?;
        let is_ready = armed_node(&vm).is_some() || created.elapsed() > ARMING_TIMEOUT;
        Ok((is_ready && ledger::is_ready(cluster, &vm)?).then_some(vm))
    })?;
    report.say(&match armed_node(&vm) {
        Some(node) => format!("a client talks to the new VM {VM}, which has a standby on {node}"),
        None => format!("a client talks to the new VM {VM}, whose standby was not armed in time"),
    });
    Ok(vm)
}

fn armed_node(vm: &Guest) -> Option<&str> {
    let standby = vm
        .standby
        .as_ref()
        .filter(|found| found.state == StandbyCondition::Armed)?;
    Some(&standby.node.as_ref()?.name)
}

/// Waits for replies after the node `killed` has died, and describes what the client has seen.
pub(super) fn outcome(
    cluster: &Cluster,
    before: &Guest,
    killed: &str,
    report: &mut Report,
) -> Result<String, CodedError> {
    // A host that stalls looks dead, so the standby may have taken over already.
    let was_hit = before.node.as_ref().is_some_and(|node| node.name == killed);
    let replies = cluster.until("ledger replies from another node", |cluster| {
        let replies = cluster.canaries.replies(&before.id);
        Ok((!was_hit || Some(replies.epoch) > before.epoch).then_some(replies))
    })?;
    report.takeover(&replies);
    let how = match (replies.has_booted, was_hit) {
        (true, _) => "had to reboot",
        (false, true) => "continued on its standby without a reboot",
        (false, false) => "had already continued on its standby when the node stalled",
    };
    Ok(format!(
        "{VM} {how}: {} ms gap, {} of {} replies lost",
        replies.gap.as_millis(),
        replies.lost,
        replies.count
    ))
}

/// The later steps count VM processes and measure CPU load, which a new standby would disturb.
pub(super) fn delete(cluster: &mut Cluster, ask: usize) -> Result<(), CodedError> {
    ledger::delete(cluster, VM, ask)
}
