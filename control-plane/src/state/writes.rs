//! Stores objects and events, and keeps the index, the journal and dependent objects consistent with them.

use godwit_proto::cluster::{
    Event, EventKind, Guest, Migration, Node, ObjectRef, Operation, limits,
};
use godwit_proto::id::{GuestId, NodeId};

use super::{Context, State, backup};

impl State {
    pub(super) fn changed(&mut self, context: &Context<'_>, object: ObjectRef) {
        // Operations know an object by its own ID, and watchers by its public one. Equal changes are merged.
        for object in [object, self.public_reference(object)] {
            self.journal.changed(context.revision, object, false);
        }
    }

    pub(super) fn deleted(&mut self, context: &Context<'_>, object: ObjectRef) {
        self.journal.changed(context.revision, object, true);
    }

    pub(super) fn happened(
        &mut self,
        context: &Context<'_>,
        object: ObjectRef,
        kind: EventKind,
        message: String,
    ) {
        self.journal.happened(Event {
            revision: context.revision,
            at: context.now,
            object: self.public_reference(object),
            kind,
            actor: context.actor.into(),
            message,
        });
    }

    /// Adds the event of an ordinary change. Returns `object`, which is the result of most commands.
    pub(super) fn updated(
        &mut self,
        context: &Context<'_>,
        object: ObjectRef,
        message: String,
    ) -> ObjectRef {
        self.happened(context, object, EventKind::Updated, message);
        object
    }

    pub(super) fn put_node(&mut self, context: &Context<'_>, mut node: Node) {
        node.meta.revision = context.revision;
        let residents = self.index.residents.get(&node.id).into_iter().flatten();
        let guests = residents.filter_map(|id| self.guests.find(*id));
        self.index.inventory.set_node(&node, guests);
        self.changed(context, ObjectRef::Node(node.id));
        self.nodes.put(node);
    }

    pub(super) fn put_guest(&mut self, context: &Context<'_>, mut guest: Guest) {
        guest.meta.revision = context.revision;
        backup::track_runs(&mut guest);
        self.settle_takeover(context, &mut guest);
        self.replicate_added_disks(context, &guest);
        let id = guest.id;
        self.tell_standby(context, id);
        let before: Vec<NodeId> = self.leave_hosts(id);
        self.unlist_arrived(&guest, &before);
        self.index.add_guest(&guest);
        let hosts = before.iter().copied().chain(guest.ownership.hosts());
        hosts.for_each(|node| self.index.tell(node, context.revision));
        self.changed(context, ObjectRef::Guest(id));
        self.guests.put(guest);
        self.tell_standby(context, id);
        self.update_replicas(context, id);
        self.end_drains(context, &before);
    }

    pub(super) fn remove_guest(&mut self, context: &Context<'_>, id: GuestId) {
        let before = self.leave_hosts(id);
        for node in &before {
            self.index.tell(*node, context.revision);
        }
        self.guests.remove(id);
        self.unlist_deleted(id);
        self.deleted(context, ObjectRef::Guest(id));
        self.end_drains(context, &before);
    }

    /// Removes a guest from the index. Returns the nodes that it was on.
    fn leave_hosts(&mut self, id: GuestId) -> Vec<NodeId> {
        let Some(guest) = self.guests.find(id) else {
            return Vec::new();
        };
        self.index.remove_guest(guest);
        guest.ownership.hosts().collect()
    }

    /// Ends the drains of those nodes that are empty now.
    pub(super) fn end_drains(&mut self, context: &Context<'_>, nodes: &[NodeId]) {
        for node in nodes {
            if !self.index.residents.contains_key(node)
                && self.served_by(*node).next().is_none()
                && !self.drain_awaits_volumes(*node)
            {
                self.end_drain_of_empty(context, *node);
            }
        }
    }

    pub(super) fn put_migration(&mut self, context: &Context<'_>, mut migration: Migration) {
        let id = migration.id;
        if let Some(before) = self.migrations.find(id) {
            self.index.remove_migration(before);
        }
        migration.meta.revision = context.revision;
        for node in [migration.source, migration.target] {
            self.index.tell(node, context.revision);
        }
        self.index.add_migration(&migration);
        self.changed(context, ObjectRef::Migration(id));
        self.record_rebalance_outcome(context, &migration);
        self.list_migration(&migration);
        self.migrations.put(migration);
        let finished = &self.index.finished_migrations;
        if finished.len() > limits::MAX_FINISHED_MIGRATIONS
            && let Some((_, oldest)) = finished.first().copied()
            && let Some(oldest) = self.migrations.remove(oldest)
        {
            self.index.remove_migration(&oldest);
            self.deleted(context, ObjectRef::Migration(oldest.id));
            self.end_drains(context, &[oldest.source]);
        }
    }

    pub(super) fn put_operation(&mut self, context: &Context<'_>, mut operation: Operation) {
        operation.meta.revision = context.revision;
        let id = operation.id;
        if operation.state.is_finished() {
            let finished = &mut self.index.finished_operations;
            finished.insert((context.revision, id));
            if finished.len() > limits::MAX_FINISHED_OPERATIONS
                && let Some((_, oldest)) = finished.pop_first()
            {
                self.operations.remove(oldest);
                self.deleted(context, ObjectRef::Operation(oldest));
            }
        }
        self.changed(context, ObjectRef::Operation(id));
        self.operations.put(operation);
    }
}
