//! Data that is derived from the rest of the state.

use std::collections::{BTreeMap, BTreeSet};

use godwit_proto::cluster::{
    Credential, Guest, Identity, Job, Migration, ObjectRef, OperationRecord, OperationType,
    RetainedCopy, Settings,
};
use godwit_proto::id::{
    GuestId, IdentityId, JobId, MigrationId, NodeId, OperationId, RetainedCopyId, Revision,
    VolumeId,
};

use super::State;
use crate::scheduler::Inventory;

/// Data derived from the rest of the state, and updated with each change.
#[derive(Clone, Debug)]
pub(super) struct Index {
    pub(super) inventory: Inventory,
    /// The guests with an allocation on each node that has any.
    pub(super) residents: BTreeMap<NodeId, BTreeSet<GuestId>>,
    /// The VMs that want or have a standby.
    pub(super) standby_guests: BTreeSet<GuestId>,
    /// The revision at which each node's desired state last changed.
    pub(super) told: BTreeMap<NodeId, Revision>,
    /// The same for all nodes that are not in `told`.
    pub(super) told_before: Revision,
    /// Migrations whose guests may still need memory from the source, by source.
    pub(super) serving: BTreeSet<(NodeId, MigrationId)>,
    /// The offline migrations in progress, by VM.
    pub(super) offline: BTreeMap<GuestId, MigrationId>,
    /// Finished migrations, the oldest first.
    pub(super) finished_migrations: BTreeSet<(Revision, MigrationId)>,
    /// Finished drains, the oldest first.
    pub(super) finished_operations: BTreeSet<(Revision, OperationId)>,
    /// The unfinished jobs of each VM.
    pub(super) jobs: BTreeSet<(GuestId, JobId)>,
    /// The records of the operations in progress, by subject.
    pub(super) open_records: BTreeMap<(ObjectRef, OperationType), OperationId>,
    /// The other records, the oldest first. The second set has the routine ones.
    pub(super) ended_records: [BTreeSet<(Revision, OperationId)>; 2],
    /// The retained copies, by the public ID of their volume.
    pub(super) retained: BTreeSet<(VolumeId, RetainedCopyId)>,
    pub(super) identities: BTreeMap<Credential, IdentityId>,
}

impl Index {
    /// Derives the index from the rest of the state.
    pub(super) fn build(state: &State) -> Self {
        let mut index = Self::empty(state.settings(), state.revision());
        let identities = state.objects::<Identity>();
        index
            .identities
            .extend(identities.map(|one| (one.credential.clone(), one.id)));
        for node in state.nodes() {
            index.inventory.set_node(node, std::iter::empty());
        }
        for baseline in state.baselines() {
            index.inventory.add_baseline(baseline, state.nodes());
        }
        for rule in state.rules() {
            index.inventory.add_rule(rule, std::iter::empty());
        }
        for guest in state.guests() {
            index.add_guest(guest);
        }
        for migration in state.migrations() {
            index.add_migration(migration);
        }
        for operation in state.operations().filter(|o| o.state.is_finished()) {
            let finished = (operation.meta.revision, operation.id);
            index.finished_operations.insert(finished);
        }
        for job in state.objects() {
            index.set_job(job);
        }
        for record in state.objects() {
            index.add_record(record);
        }
        for copy in state.objects::<RetainedCopy>() {
            index.retained.insert((copy.volume, copy.id));
        }
        index
    }

    pub(super) fn empty(settings: &Settings, told_before: Revision) -> Self {
        Self {
            inventory: Inventory::new(settings),
            residents: BTreeMap::new(),
            standby_guests: BTreeSet::new(),
            told: BTreeMap::new(),
            told_before,
            serving: BTreeSet::new(),
            offline: BTreeMap::new(),
            finished_migrations: BTreeSet::new(),
            finished_operations: BTreeSet::new(),
            jobs: BTreeSet::new(),
            open_records: BTreeMap::new(),
            ended_records: Default::default(),
            retained: BTreeSet::new(),
            identities: BTreeMap::new(),
        }
    }

    pub(super) fn describe(&self) -> Vec<String> {
        let mut lines = self.inventory.describe();
        for (node, guests) in &self.residents {
            lines.push(format!("guests of {node}: {guests:?}"));
        }
        lines.push(format!("{:?}", self.standby_guests));
        lines.push(format!("{:?}", self.serving));
        lines.push(format!("{:?}", self.offline));
        lines.push(format!("{:?}", self.finished_migrations));
        lines.push(format!("{:?}", self.finished_operations));
        lines.push(format!("{:?}", self.identities));
        lines.push(format!("{:?}", self.retained));
        lines.push(format!(
            "{:?}",
            (&self.jobs, &self.open_records, &self.ended_records)
        ));
        lines
    }

    pub(super) fn set_job(&mut self, job: &Job) {
        if let Some(guest) = job.task.guest() {
            match job.phase.is_finished() {
                true => self.jobs.remove(&(guest, job.id)),
                false => self.jobs.insert((guest, job.id)),
            };
        }
    }

    pub(super) fn add_record(&mut self, record: &OperationRecord) {
        if record.ended.is_some() {
            self.ended_records[usize::from(record.kind.is_routine())]
                .insert((record.meta.revision, record.id));
        } else {
            self.open_records
                .insert((record.subject, record.kind), record.id);
        }
    }

    pub(super) fn add_migration(&mut self, migration: &Migration) {
        if migration.memory_follows {
            self.serving.insert((migration.source, migration.id));
        }
        if migration.phase.is_finished() {
            let finished = (migration.meta.revision, migration.id);
            self.finished_migrations.insert(finished);
        } else if migration.offline {
            self.offline.insert(migration.guest, migration.id);
            self.inventory
                .count_offline_migration([migration.source, migration.target], 1);
        }
    }

    pub(super) fn remove_migration(&mut self, migration: &Migration) {
        if migration.offline && !migration.phase.is_finished() {
            self.offline.remove(&migration.guest);
            self.inventory
                .count_offline_migration([migration.source, migration.target], -1);
        }
        self.serving.remove(&(migration.source, migration.id));
        let finished = (migration.meta.revision, migration.id);
        self.finished_migrations.remove(&finished);
    }

    pub(super) fn tell(&mut self, node: NodeId, revision: Revision) {
        self.told.insert(node, revision);
    }

    pub(super) fn add_guest(&mut self, guest: &Guest) {
        self.inventory.add_guest(guest);
        if guest.wants_standby() || guest.controls.standby.current.is_some() {
            self.standby_guests.insert(guest.id);
        }
        for node in guest.ownership.hosts() {
            self.residents.entry(node).or_default().insert(guest.id);
        }
    }

    pub(super) fn remove_guest(&mut self, guest: &Guest) {
        self.inventory.remove_guest(guest);
        self.standby_guests.remove(&guest.id);
        for node in guest.ownership.hosts() {
            if let Some(guests) = self.residents.get_mut(&node) {
                guests.remove(&guest.id);
                if guests.is_empty() {
                    self.residents.remove(&node);
                }
            }
        }
    }
}
