//! VMs that flush an entry to a replicated disk for each request, and then reply. The observer's client talks to them over
//! their serial ports.

use godwit_client::Client;
use godwit_proto::api::{CreateGuest, CreateVolume, Guest, NewDisk, Volume};
use godwit_proto::codes::CodedError;

use super::cluster::Cluster;

/// After this many replies, a VM counts as serving its client.
pub(super) const ENOUGH_REPLIES: u64 = 10;

/// Creates the volume of the VM `name` on `node`. Returns the request that creates the VM.
pub(super) fn prepare(client: &Client, name: &str, node: &str) -> Result<CreateGuest, CodedError> {
    let volume = CreateVolume {
        node: Some(node.into()),
        replicas: Some(2),
        ..CreateVolume::new(name, "default", 1 << 20)
    };
    client.create(&volume).wait()?;
    let mut vm = CreateGuest {
        disks: vec![NewDisk::new(name)],
        memory_bytes: 32 << 20,
        node: Some(node.into()),
        ..CreateGuest::new(name)
    };
    vm.boot.cmdline = Some("ledger".into());
    Ok(vm)
}

/// Whether a VM replies from its current process, and its replicas are in sync.
pub(super) fn is_ready(cluster: &Cluster, vm: &Guest) -> Result<bool, CodedError> {
    let replies = cluster.canaries.replies(&vm.id);
    let is_replying = replies.count >= ENOUGH_REPLIES && Some(replies.epoch) == vm.epoch;
    Ok(is_replying && super::steps::is_in_sync(&cluster.client(0), &vm.name)?)
}

/// Deletes a VM and its volume via the node `ask`.
pub(super) fn delete(cluster: &mut Cluster, name: &str, ask: usize) -> Result<(), CodedError> {
    let client = cluster.client(ask);
    cluster.guests.retain(|other| other != name);
    cluster.force_off(&client, name, &format!("{name} has stopped"))?;
    client.delete::<Guest>(name).wait()?;
    client.delete::<Volume>(name).wait()?;
    Ok(())
}
