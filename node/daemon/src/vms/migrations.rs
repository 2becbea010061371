//! What this node's agent reads from the cluster's state about migrations, and commits about them.

use std::sync::Arc;
use std::time::Duration;

use godwit_control_plane::agent::Launch;
use godwit_control_plane::controller;
use godwit_control_plane::ownership::Origin;
use godwit_control_plane::state::State;
use godwit_proto::cluster::{Command, MigrationCommand, MigrationReason};
use godwit_proto::id::{Epoch, GuestId, MigrationId, NodeId};
use godwit_proto::process::MigrateRequest;

use super::disk_copy;
use crate::consensus::cluster_log::ClusterLog;

/// The number of attempts to have a receipt committed, and the pause between them.
const RECEIPT_TRIES: u32 = 20;
const RECEIPT_PAUSE: Duration = Duration::from_millis(100);

/// The IDs under which a node may retain the memory of a guest: those of its migrations, and of its prepared copy.
pub(crate) fn of_guest(state: &State, guest: GuestId) -> Vec<MigrationId> {
    let of_guest = state.migrations().filter(|found| found.guest == guest);
    let prepared = state
        .guest(guest)
        .and_then(|guest| Some(state.prepared_vm(guest)?.memory?.copy.id));
    of_guest.map(|found| found.id).chain(prepared).collect()
}

/// A process that stands in for a guest on this node, without ever running it, and the IDs of the memory that it may take.
pub(crate) fn stand_in(state: &State, guest: GuestId) -> Option<(Launch, Vec<MigrationId>)> {
    let found = state.guest(guest)?;
    let launch = Launch {
        guest,
        name: found.meta.name.clone(),
        epoch: Epoch::new(0),
        leased: false,
        origin: Origin::Moved,
        lease_pool: None,
        lease: state.settings().lease,
        machine: controller::machine(state, found),
        exits_on_reset: false,
    };
    Some((launch, of_guest(state, guest)))
}

/// The request for the source's process to carry out a migration. `None` if the state does not have the migration.
pub(crate) fn request(state: &State, migration: MigrationId) -> Option<MigrateRequest> {
    let found = state.migration(migration)?;
    let mut terms = found.terms.clone();
    if let Some(disks) = state.copied_disks(found) {
        terms.timeout_ms = disk_copy::remaining_timeout_ms(&terms, disks);
    }
    Some(MigrateRequest {
        asked_by: found.asked_by.clone(),
        why: match found.reason {
            MigrationReason::Asked if found.is_in_place() => "in-place upgrade".into(),
            MigrationReason::Asked => String::new(),
            MigrationReason::Drain(_) => "node drain".into(),
            MigrationReason::Rebalance => "load rebalancing".into(),
            MigrationReason::HostFault => "host fault".into(),
            MigrationReason::PlacementRule => "placement rule".into(),
        },
        terms,
        ..MigrateRequest::default()
    })
}

/// The IDs of a VM's disks that a migration to `target` would not copy, because they are in sync there.
pub(crate) fn disks_in_sync(state: &State, guest: GuestId, target: NodeId) -> Vec<String> {
    let disks = state
        .guest(guest)
        .into_iter()
        .flat_map(|vm| &vm.template.volumes);
    let in_sync = disks.filter(|disk| {
        let volume = state.volume(disk.volume);
        volume.is_some_and(|volume| volume.current_nodes().any(|node| node == target))
    });
    in_sync.map(|disk| disk.id.clone()).collect()
}

/// Commits the receipt of a migration away from this node. That works only once the end of the migration is
/// committed.
pub(crate) async fn commit_receipt(log: Arc<ClusterLog>, migration: MigrationId, receipt: String) {
    let receipt = log
        .with_state(|state| state.copied_disks(state.migration(migration)?))
        .and_then(|disks| disk_copy::add_to_report(&receipt, disks))
        .unwrap_or(receipt);
    let mut last = None;
    for _ in 0..RECEIPT_TRIES {
        let note = MigrationCommand::NoteReceipt {
            migration,
            receipt: receipt.clone(),
        };
        match log.propose_as_node(Command::Migration(note)).await {
            Ok(_) => return,
            Err(error) => last = Some(error),
        }
        tokio::time::sleep(RECEIPT_PAUSE).await;
    }
    tracing::info!(error = ?last, %migration, "cannot commit a migration report to the cluster log; the report is lost");
}
