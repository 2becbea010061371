//! Resizes a VM after the migration that its new size needs (HOT-22).

use godwit_proto::cluster::{
    EventKind, Guest, GuestControl, Migration, MigrationPhase, MigrationResize, NewSize, ObjectRef,
    OperationType,
};
use godwit_proto::codes::CodedError;
use godwit_proto::id::{GuestId, MigrationId, NodeId, OperationId};

use super::{Context, Refusal, State, truncate_error};
use crate::scheduler::Purpose;

impl State {
    /// Checks that a VM could have `size` if it were on `target` now.
    pub(super) fn check_size_on(
        &self,
        guest: &Guest,
        size: &NewSize,
        target: NodeId,
    ) -> Result<(), Refusal> {
        self.check_can_change(guest)?;
        let mut wanted = size.wanted(guest);
        wanted.hardware.headroom = None;
        self.check_template(guest.id, &wanted, guest.failover)?;
        self.check_resize(guest.id, &wanted)?;
        self.check_fits(&size.peak(guest), target, Purpose::Move)
    }

    /// The migrations of which only the resize is left, with their operations.
    pub(super) fn resizing_migrations(&self) -> impl Iterator<Item = (OperationId, &Migration)> {
        let key = |byte| {
            (
                ObjectRef::Migration(MigrationId::from_bytes([byte; 16])),
                OperationType::Migration,
            )
        };
        let open = self.index.open_records.range(key(0)..=key(0xff));
        open.filter_map(|((subject, _), operation)| {
            let ObjectRef::Migration(id) = subject else {
                return None;
            };
            let found = self
                .migration(*id)
                .filter(|found| found.resize.is_some() && !found.memory_follows)?;
            matches!(found.phase, MigrationPhase::Completed { .. }).then_some((*operation, found))
        })
    }

    /// True only within the entry that ends the VM's migration, until the resize has begun.
    pub(super) fn is_resize_due(&self, guest: GuestId) -> bool {
        self.resizing_migrations().any(|(_, found)| {
            found.guest == guest
                && matches!(found.resize.as_deref(), Some(MigrationResize::Planned(_)))
        })
    }

    /// Runs after each command, because several can end a migration or a hardware change.
    pub(super) fn resize_migrated_vms(&mut self, context: &Context<'_>) {
        let due: Vec<_> = self
            .resizing_migrations()
            .map(|(_, found)| (found.id, found.guest, found.resize.clone()))
            .collect();
        for (id, guest, resize) in due {
            if let Some(MigrationResize::Planned(size)) = resize.as_deref() {
                if let Err(refusal) = self.begin_vm_resize(context, guest, size) {
                    self.fail_vm_resize(context, id, guest, refusal.to_coded_error());
                    continue;
                }
                self.set_migration_resize(context, id, Some(MigrationResize::Applying));
            }
            let outcome = self.guests.want(guest).map(|vm| self.hardware_outcome(vm));
            match outcome {
                Ok(None) => {}
                Ok(Some(Ok(()))) => self.set_migration_resize(context, id, None),
                Ok(Some(Err(error))) => self.fail_vm_resize(context, id, guest, error),
                Err(refusal) => self.fail_vm_resize(context, id, guest, refusal.to_coded_error()),
            }
        }
    }

    pub(super) fn set_migration_resize(
        &mut self,
        context: &Context<'_>,
        id: MigrationId,
        resize: Option<MigrationResize>,
    ) {
        if let Some(mut migration) = self.migration(id).cloned() {
            migration.resize = resize.map(Box::new);
            self.put_migration(context, migration);
        }
    }

    /// Other VMs may have taken the quota or the capacity during the migration.
    fn begin_vm_resize(
        &mut self,
        context: &Context<'_>,
        guest: GuestId,
        size: &NewSize,
    ) -> Result<(), Refusal> {
        let wanted = Box::new(size.wanted(self.guests.want(guest)?));
        self.check_resize(guest, &wanted)?;
        let change = GuestControl::Change {
            wanted,
            use_reserve: false,
        };
        self.control(context, guest, &change, None).map(drop)
    }

    fn fail_vm_resize(
        &mut self,
        context: &Context<'_>,
        id: MigrationId,
        guest: GuestId,
        error: CodedError,
    ) {
        let summary = format!(
            "{} was migrated, but not resized",
            self.called(ObjectRef::Guest(guest))
        );
        let message = format!("{summary}: {}", error.message);
        // As an event of the VM, it would count as a crash.
        self.happened(
            context,
            ObjectRef::Migration(id),
            EventKind::Failed,
            message,
        );
        let error = truncate_error(error.causing(summary));
        self.set_migration_resize(context, id, Some(MigrationResize::Failed(error)));
    }
}
