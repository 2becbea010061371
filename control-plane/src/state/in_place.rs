//! Begins in-place migrations, which move a VM to a new process on its own node (CLU-65).
//!
//! From there on they follow the rules of any live migration, with the node as both source and target.

use godwit_proto::cluster::{Guest, MigrationReason, ObjectRef};
use godwit_proto::id::{Epoch, GuestId, MigrationId, NodeId};
use godwit_proto::migrate::{Mode, Terms};

use super::guest_control::want_running;
use super::{Context, Refusal, State, VmAction};

/// Nothing is copied, so a migration that takes this long is stuck.
const TIMEOUT_MS: u64 = 60_000;

impl State {
    pub(super) fn prepare_in_place(
        &mut self,
        context: &Context<'_>,
        id: MigrationId,
        guest: GuestId,
    ) -> Result<ObjectRef, Refusal> {
        self.check_new_migration(id)?;
        let guest = self.guests.want(guest)?.clone();
        let (node, epoch) = self.check_in_place(&guest)?;
        let terms = Terms {
            mode: Some(Mode::Local),
            timeout_ms: Some(TIMEOUT_MS),
            urgent: true,
            ..Terms::default()
        };
        let how = (&MigrationReason::Asked, &terms, false);
        self.begin_migration(context, id, guest, (node, epoch, node), how)
    }

    /// Checks that a VM can move to a new process now, and returns its node and epoch.
    pub(crate) fn check_in_place(&self, guest: &Guest) -> Result<(NodeId, Epoch), Refusal> {
        self.check_conflicts(guest, VmAction::Upgrade)?;
        let (node, epoch) = want_running(guest)?;
        self.want_ready(node)?;
        self.check_migration_limits(node)?;
        self.check_replicas_can_migrate(guest, node)?;
        if let Some((found, fix)) = self.in_place_blocker(guest) {
            return Err(Refusal::guest_state(guest, found, fix));
        }
        Ok((node, epoch))
    }

    fn in_place_blocker(&self, guest: &Guest) -> Option<(&'static str, &'static str)> {
        // Until then, the old process may still write to the file directly, and would not hand the volume over.
        let mut mirrored = self
            .replicated_volumes(guest)
            .filter(|(_, found)| !found.is_plain());
        if mirrored.any(|(_, found)| !found.is_primary_confirmed()) {
            Some((
                "has not opened the replicas of a volume yet",
                "try again in a few seconds",
            ))
        } else if self.has_unconverted_volumes(guest) {
            Some((
                "has a volume of a released version",
                self.conversion_fix("migrate or restart the VM once"),
            ))
        } else {
            None
        }
    }
}
