//! The records of retained copies (`docs/spec/retention.md`). Each lasts until its node reports that the file is gone.

use std::collections::BTreeSet;

use godwit_proto::api::RetentionReason;
use godwit_proto::cluster::{
    CopyDamage, EventKind, Object, ObjectRef, ReplicaId, Replication, RetainedCopy,
    RetentionChange, RetentionPhase, Volume, VolumeContent, VolumeDamage, VolumeReplica,
};
use godwit_proto::id::{NodeId, RetainedCopyId, VolumeId};

use super::backup::derive_id;
use super::resource::new_meta;
use super::{Context, Refusal, State};
use crate::volumes::{has_expired, is_expendable, retention_of};

/// How many rollbacks, and how many stale replicas, are retained for a volume. The quota does not limit them.
const MAX_VERSIONS: usize = 3;

impl State {
    /// All retained copies, by ID.
    pub fn retained_copies(&self) -> impl Iterator<Item = &RetainedCopy> {
        self.objects()
    }

    /// The retained copies of the volume with this public ID.
    pub fn retained_of(&self, volume: VolumeId) -> impl Iterator<Item = &RetainedCopy> {
        let all = (volume, RetainedCopyId::from_bytes([0; 16]))
            ..=(volume, RetainedCopyId::from_bytes([0xff; 16]));
        self.index
            .retained
            .range(all)
            .filter_map(|(_, id)| self.object::<RetainedCopy>(*id))
    }

    /// The node that restores and deletes the file of a copy.
    #[must_use]
    pub fn node_of_retained(&self, copy: &RetainedCopy) -> Option<NodeId> {
        copy.node.or_else(|| self.node_with_pool(copy.pool))
    }

    pub(super) fn change_retained(
        &mut self,
        context: &Context<'_>,
        id: RetainedCopyId,
        change: &RetentionChange,
    ) -> Result<ObjectRef, Refusal> {
        let copy = self.table::<RetainedCopy>().want(id)?.clone();
        let object = ObjectRef::RetainedCopy(id);
        match (change, copy.phase) {
            (RetentionChange::Restore(volume, name), RetentionPhase::Kept) => {
                return self.restore_retained(context, copy, *volume, name);
            }
            (RetentionChange::Restore(..), _) => {
                return Err(self.in_use(object, "another restore or a deletion".into()));
            }
            (RetentionChange::Delete, phase) => {
                if let RetentionPhase::Restoring(volume) = phase {
                    self.discard_volume(context, volume);
                }
                self.put_retained(context, copy, RetentionPhase::Deleting);
            }
            (RetentionChange::Expire, _) if has_expired(self, &copy, context.now) => {
                self.put_retained(context, copy, RetentionPhase::Deleting);
            }
            (RetentionChange::Restored, RetentionPhase::Restoring(volume)) => {
                self.forget_retained(context, &copy, "was restored");
                self.keep_digests(context, volume);
            }
            (RetentionChange::Gone, RetentionPhase::Deleting) => {
                self.forget_retained(context, &copy, "was deleted");
            }
            (RetentionChange::Gone, _) => self.lose_retained(
                context,
                &copy,
                "was deleted to free space, or its file is missing",
            ),
            (&RetentionChange::Damaged(CopyDamage { offset, bytes }), RetentionPhase::Kept) => {
                if copy.damage.is_none() {
                    let message = format!(
                        "retained copy {} is damaged within {bytes} bytes, first at offset {offset}; check the disk",
                        copy.meta.name
                    );
                    self.updated(context, ObjectRef::Volume(copy.volume), message);
                    let damage = Some(VolumeDamage {
                        bytes,
                        offset,
                        found: context.now,
                    });
                    self.put_retained(
                        context,
                        RetainedCopy { damage, ..copy },
                        RetentionPhase::Kept,
                    );
                }
            }
            (
                RetentionChange::Expire | RetentionChange::Restored | RetentionChange::Damaged(_),
                _,
            ) => {
                return Err(Refusal::invalid("report", "does not fit the retained copy"));
            }
        }
        Ok(object)
    }

    /// Replaces a volume that a rollback has detached with a record for each of its files.
    pub(super) fn retain_volume(&mut self, context: &Context<'_>, volume: &Volume) {
        self.volumes.remove(volume.id);
        self.changed(context, ObjectRef::Volume(volume.id));
        self.add_retained(context, volume, None, Some(RetentionReason::Rollback));
        let Some(found) = volume.mirrored() else {
            return;
        };
        // A replica has no files until those of its predecessor in the pool are gone.
        let mut places = BTreeSet::new();
        for replica in found
            .primary()
            .into_iter()
            .chain(&found.removed)
            .chain(&found.replicas)
        {
            if places.insert((replica.node, replica.pool)) && replica.id != found.writer.replica {
                let current = replica.is_in_sync().then_some(RetentionReason::Rollback);
                self.add_retained(
                    context,
                    volume,
                    Some(replica),
                    retention_of(replica).or(current),
                );
            }
        }
        for (node, _) in places {
            if self.node(node).is_some() {
                self.index.tell(node, context.revision);
                self.end_drains(context, &[node]);
            }
        }
    }

    /// Records the file that the node of a removed replica has set aside, if any.
    pub(super) fn retain_replica(&mut self, context: &Context<'_>, volume: &Volume, id: ReplicaId) {
        if let Some(replica) = removed(volume).find(|replica| replica.id == id)
            && let Some(reason) = retention_of(replica)
        {
            self.add_retained(
                context,
                volume,
                Some(replica),
                (!volume.erasing).then_some(reason),
            );
        }
    }

    /// Has the replicas of an erased volume deleted when their nodes return.
    pub(super) fn delete_leftovers(&mut self, context: &Context<'_>, volume: &Volume) {
        if volume.erasing && self.has_level_4() {
            for replica in removed(volume) {
                self.add_retained(context, volume, Some(replica), None);
            }
        }
    }

    /// Has the selected copies deleted, except those that are being restored.
    pub(super) fn delete_retained(
        &mut self,
        context: &Context<'_>,
        selects: impl Fn(&RetainedCopy) -> bool,
    ) {
        let found = self
            .retained_copies()
            .filter(|copy| copy.phase == RetentionPhase::Kept && selects(copy));
        for copy in Vec::from_iter(found.cloned()) {
            self.put_retained(context, copy, RetentionPhase::Deleting);
        }
    }

    /// Forgets the copies on a node, or in a pool, that leaves the cluster.
    pub(super) fn abandon_retained(
        &mut self,
        context: &Context<'_>,
        selects: impl Fn(&RetainedCopy) -> bool,
    ) {
        for copy in Vec::from_iter(self.retained_copies().filter(|copy| selects(copy)).cloned()) {
            let text = format!(
                "has left the cluster with its node or pool; delete the files {}* there",
                copy.file
            );
            self.lose_retained(context, &copy, &text);
        }
    }

    /// `replica` is `None` for the primary. Without a `reason`, the record only has the file deleted.
    fn add_retained(
        &mut self,
        context: &Context<'_>,
        volume: &Volume,
        replica: Option<&VolumeReplica>,
        reason: Option<RetentionReason>,
    ) {
        let suffix = replica.map_or_else(String::new, |replica| format!("-{}", replica.id));
        let name = format!("{}.{}{suffix}", volume.meta.name, context.revision.get());
        let copy = RetainedCopy {
            id: RetainedCopyId::from_bytes(derive_id(&[volume.id.as_bytes(), name.as_bytes()])),
            meta: new_meta(context, &name),
            volume: volume.public_id(),
            file: volume.id,
            replica: replica.map(|replica| replica.id),
            pool: replica.map_or(volume.pool, |replica| replica.pool),
            node: replica.map(|replica| replica.node).or(volume.node),
            size_bytes: volume.size_bytes,
            reason: reason.unwrap_or(RetentionReason::Stale),
            phase: reason.map_or(RetentionPhase::Deleting, |_| RetentionPhase::Kept),
            damage: volume.damage(),
        };
        if copy.node.is_some_and(|node| self.node(node).is_none()) {
            return;
        }
        let key = (copy.volume, copy.id);
        if let Err(refusal) = self.create_object(context, copy) {
            let message = format!(
                "an old file {} of volume {} stays in its pool: {refusal}",
                volume.id, volume.meta.name
            );
            self.happened(
                context,
                ObjectRef::Volume(volume.public_id()),
                EventKind::Failed,
                message,
            );
        } else {
            self.index.retained.insert(key);
        }
        let is_alike =
            |copy: &RetainedCopy| copy.volume == volume.public_id() && Some(copy.reason) == reason;
        let alike = self
            .retained_of(volume.public_id())
            .filter(|copy| is_alike(copy) && is_expendable(self, copy));
        let versions: BTreeSet<_> = alike.map(|copy| copy.meta.revision).collect();
        if let Some(surplus) = versions.into_iter().nth_back(MAX_VERSIONS) {
            self.delete_retained(context, |copy| {
                is_alike(copy) && copy.meta.revision <= surplus
            });
        }
    }

    /// The copy holds the new volume until its node has renamed the file.
    fn restore_retained(
        &mut self,
        context: &Context<'_>,
        copy: RetainedCopy,
        id: VolumeId,
        name: &str,
    ) -> Result<ObjectRef, Refusal> {
        let volume = Volume {
            id,
            meta: new_meta(context, name),
            pool: copy.pool,
            node: copy.node,
            size_bytes: copy.size_bytes,
            growth: None,
            attached: None,
            erasing: false,
            content: Some(VolumeContent { is_blank: false }),
            replication: copy.node.map(|node| {
                Box::new(Replication {
                    damage: copy.damage,
                    ..Replication::new(node, copy.pool, 1, context.now)
                })
            }),
            holder: Some(ObjectRef::RetainedCopy(copy.id)),
            inherited_id: None,
            restored_from: None,
            backup: None,
            sharing: Vec::new(),
        };
        if volume.project() != copy.project() {
            return Err(Refusal::invalid(
                "name",
                "must be in the project of the retained copy",
            ));
        }
        let node = self
            .node_of_retained(&copy)
            .ok_or_else(|| Refusal::invalid("pool", "is not available on any node"))?;
        self.want_ready(node)?;
        self.check_new_volume(&volume)?;
        let object = self.create_object(context, volume)?;
        self.put_retained(context, copy, RetentionPhase::Restoring(id));
        Ok(object)
    }

    fn put_retained(
        &mut self,
        context: &Context<'_>,
        mut copy: RetainedCopy,
        phase: RetentionPhase,
    ) {
        (copy.phase, copy.meta.revision) = (phase, context.revision);
        self.put_object(context, copy);
    }

    /// Also removes the volume of an unfinished restore, which has no file.
    fn lose_retained(&mut self, context: &Context<'_>, copy: &RetainedCopy, text: &str) {
        self.forget_retained(context, copy, text);
        if let RetentionPhase::Restoring(volume) = copy.phase {
            // It exists, and nothing uses it.
            let _ = self.delete_volume(context, volume);
        }
    }

    fn forget_retained(&mut self, context: &Context<'_>, copy: &RetainedCopy, text: &str) {
        if let RetentionPhase::Restoring(id) = copy.phase
            && let Some(mut volume) = self.volume(id).cloned()
        {
            (volume.holder, volume.meta.revision) = (None, context.revision);
            self.volumes.put(volume);
            self.changed(context, ObjectRef::Volume(id));
        }
        self.table_mut::<RetainedCopy>().remove(copy.id);
        self.index.retained.remove(&(copy.volume, copy.id));
        self.deleted(context, ObjectRef::RetainedCopy(copy.id));
        // Members of a project see no events of deleted objects.
        let message = format!("retained copy {} {text}", copy.meta.name);
        self.updated(context, ObjectRef::Volume(copy.volume), message);
    }
}

fn removed(volume: &Volume) -> impl Iterator<Item = &VolumeReplica> {
    volume
        .mirrored()
        .into_iter()
        .flat_map(|found| &found.removed)
}
