//! Opens and closes the records of operations, in the log entry that changes their subjects (OPS-01). No command does that
//! itself, so none can forget it.

use std::collections::BTreeSet;

use godwit_proto::cluster::{
    Guest, Job, Migration, Node, Object, ObjectRef, Operation, OperationRecord, OperationType,
    Rebalance, Volume, limits, project_name,
};
use godwit_proto::id::{JobId, NodeId, OperationId};
use xxhash_rust::xxh3::xxh3_128;

use super::lifecycle::Beginning;
use crate::state::resource::new_meta;
use crate::state::{Context, State, truncate_error};

impl State {
    /// The operations that have not ended, by subject.
    pub fn open_records(&self) -> impl Iterator<Item = &OperationRecord> {
        self.index
            .open_records
            .values()
            .filter_map(|id| self.object::<OperationRecord>(*id))
    }

    /// The operation of this type that is in progress on `subject`.
    #[must_use]
    pub fn open_record(&self, subject: ObjectRef, kind: OperationType) -> Option<&OperationRecord> {
        self.object::<OperationRecord>(*self.index.open_records.get(&(subject, kind))?)
    }

    /// Updates the records of everything that the current entry has changed.
    pub(in crate::state) fn track_operations(&mut self, context: &Context<'_>) {
        if self.has_level_4() {
            let mut changed: BTreeSet<ObjectRef> =
                self.journal.changed_at(context.revision).collect();
            // A node's restore ends with a change of one of its VMs.
            let key = |byte| {
                (
                    ObjectRef::Node(NodeId::from_bytes([byte; 16])),
                    OperationType::NodeRestore,
                )
            };
            let restores = self.index.open_records.range(key(0)..=key(0xff));
            changed.extend(restores.map(|((node, _), _)| *node));
            // So does a rollback that resumes its VM.
            if changed.iter().any(|one| matches!(one, ObjectRef::Guest(_))) {
                let key = |byte| {
                    (
                        ObjectRef::Job(JobId::from_bytes([byte; 16])),
                        OperationType::Rollback,
                    )
                };
                let jobs = self.index.open_records.range(key(0)..=key(0xff));
                let rollbacks = jobs.filter(|((_, kind), _)| *kind == OperationType::Rollback);
                changed.extend(rollbacks.map(|((job, _), _)| *job));
            }
            for subject in changed {
                self.track(context, subject);
            }
        }
    }

    /// Creates the records of the operations that are in progress when the feature level rises.
    pub(in crate::state) fn adopt_operations(&mut self, context: &Context<'_>) {
        fn all<T: Object>(state: &State) -> Vec<ObjectRef> {
            state
                .objects::<T>()
                .map(|object| T::REFERENCE(object.id()))
                .collect()
        }
        let context = Context {
            actor: "",
            ..*context
        };
        // Parents come first.
        for subjects in [
            all::<Operation>,
            all::<Rebalance>,
            all::<Migration>,
            all::<Job>,
            all::<Guest>,
            all::<Volume>,
            all::<Node>,
        ] {
            for subject in subjects(self) {
                self.track(&context, subject);
            }
        }
        self.track(&context, ObjectRef::Settings);
    }

    fn track(&mut self, context: &Context<'_>, subject: ObjectRef) {
        let open = self
            .index
            .open_records
            .range((subject, OperationType::ALL[0])..);
        let ended: Vec<OperationRecord> = open
            .take_while(|((of, _), _)| *of == subject)
            .filter_map(|(_, id)| self.with_outcome(context, self.object::<OperationRecord>(*id)?))
            .collect();
        for record in ended {
            self.put_record(context, record);
        }
        for beginning in self.beginnings(context, subject) {
            if self.open_record(subject, beginning.kind).is_some() {
                continue;
            }
            let is_new = beginning.own.is_none_or(|(id, created)| {
                created == context.now && self.object::<OperationRecord>(id).is_none()
            });
            let record = self.new_record(context, subject, beginning);
            match self.with_outcome(context, &record) {
                None => self.put_record(context, record),
                // Such as the drain of an empty node.
                Some(ended) if is_new => self.put_record(context, ended),
                Some(_) => {}
            }
        }
    }

    fn with_outcome(
        &self,
        context: &Context<'_>,
        record: &OperationRecord,
    ) -> Option<OperationRecord> {
        let error = self.outcome(record)?.err();
        let skipped = match (record.kind, record.subject) {
            (OperationType::NodeRestore, ObjectRef::Node(node)) if error.is_none() => {
                self.skipped_vms(node)
            }
            _ => None,
        };
        Some(OperationRecord {
            ended: Some(context.now),
            skipped,
            error: error.map(|error| Box::new(truncate_error(error))),
            ..record.clone()
        })
    }

    fn new_record(
        &self,
        context: &Context<'_>,
        subject: ObjectRef,
        beginning: Beginning,
    ) -> OperationRecord {
        let Beginning {
            kind,
            own,
            name,
            objects,
            parent,
        } = beginning;
        let derived = || {
            let seed = format!(
                "{} {} {}",
                context.revision.get(),
                kind.name(),
                subject.id().unwrap_or_default()
            );
            OperationId::from_bytes(xxh3_128(seed.as_bytes()).to_be_bytes())
        };
        let mut meta = new_meta(context, &name);
        meta.created = own.map_or(context.now, |(_, created)| created);
        let shared = own
            .map(|(id, _)| id)
            .filter(|id| self.object::<OperationRecord>(*id).is_none());
        OperationRecord {
            id: shared.unwrap_or_else(derived),
            meta,
            kind,
            subject,
            objects,
            is_in_project: self.project_of(subject).is_some(),
            parent,
            requester: context.actor.into(),
            ended: None,
            error: None,
            skipped: None,
        }
    }

    fn put_record(&mut self, context: &Context<'_>, mut record: OperationRecord) {
        record.meta.revision = context.revision;
        self.index
            .open_records
            .remove(&(record.subject, record.kind));
        self.index.add_record(&record);
        self.changed(context, ObjectRef::OperationRecord(record.id));
        // Each restart of a node causes many routine operations, which must not displace the others.
        let is_routine = record.kind.is_routine();
        let limit = match is_routine {
            true => limits::MAX_FINISHED_ROUTINE_RECORDS,
            false => limits::MAX_FINISHED_RECORDS,
        };
        self.table_mut().put(record);
        let ended = &mut self.index.ended_records[usize::from(is_routine)];
        if ended.len() > limit
            && let Some((_, oldest)) = ended.pop_first()
        {
            self.table_mut::<OperationRecord>().remove(oldest);
            self.deleted(context, ObjectRef::OperationRecord(oldest));
        }
    }
}

/// The name of an operation on the VM or volume `object`, in that one's project: `reboot-web`.
pub(super) fn record_name(kind: OperationType, object: &str) -> String {
    let (project, name) = project_name::split(object);
    project_name::join(project, &format!("{}-{name}", kind.name()))
}
