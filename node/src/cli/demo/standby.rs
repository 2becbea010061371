//! A VM with a standby on the node that the demo kills. The observer's client talks to it over its serial port.

use std::time::{Duration, Instant};

use godwit_client::StopMode;
use godwit_proto::api::{
    CreateGuest, CreateVolume, Failover, Guest, NewDisk, StandbyCondition, Volume,
};
use godwit_proto::codes::CodedError;

use super::cluster::Cluster;
use super::report::Report;

const VM: &str = "ledger";
/// On an overloaded machine, each new standby may be dropped as too slow. The VM then restarts like the others.
const ARMING_TIMEOUT: Duration = Duration::from_secs(15);
const ENOUGH_REPLIES: u64 = 10;

/// Creates the VM on `node`, and waits for its standby. Returns the VM as it is then.
pub(super) fn create(
    cluster: &mut Cluster,
    node: &str,
    report: &Report,
) -> Result<Guest, CodedError> {
    let client = cluster.client(0);
    let volume = CreateVolume {
        node: Some(node.into()),
        replicas: Some(2),
        ..CreateVolume::new(VM, "default", 1 << 20)
    };
    client.create(&volume).wait()?;
    let mut vm = CreateGuest {
        disks: vec![NewDisk::new(VM)],
        memory_bytes: 32 << 20,
        node: Some(node.into()),
        failover: Failover::Restart { priority: 0 },
        standby: true,
        ..CreateGuest::new(VM)
    };
    vm.boot.cmdline = Some("ledger".into());
    client.create(&vm).wait()?;
    cluster.guests.push(VM.into());
    let created = Instant::now();
    let vm = cluster.until("ledger replies", |cluster| {
        let vm = client.show::<Guest>(VM).wait()?;
        let is_ready = armed_node(&vm).is_some() || created.elapsed() > ARMING_TIMEOUT;
        let replies = cluster.canaries.replies(&vm.id);
        let is_replying = replies.count >= ENOUGH_REPLIES && Some(replies.epoch) == vm.epoch;
        Ok((is_ready && is_replying && super::steps::is_in_sync(&client, VM)?).then_some(vm))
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
    let client = cluster.client(ask);
    cluster.guests.retain(|name| name != VM);
    client.stop_guest(VM, StopMode::Force).wait()?;
    cluster.until("ledger has stopped", |_| {
        Ok(client
            .show::<Guest>(VM)
            .wait()?
            .node
            .is_none()
            .then_some(()))
    })?;
    client.delete::<Guest>(VM).wait()?;
    client.delete::<Volume>(VM).wait()?;
    Ok(())
}
