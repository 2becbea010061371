//! Keeps the replicas of a volume consistent with its VM's owner and migration (`docs/spec/replication.md`).
//!
//! Every change of a volume's replicas ends in [`State::put_replication`], which derives the writer and removes the replicas
//! that are no longer needed. So the commands about VMs and migrations need no rules about replicas.

mod takeover;

use godwit_proto::cluster::{
    EventKind, FailoverPolicy, Guest, Migration, MigrationPhase, ObjectRef, Owner, PoolKind,
    ReplicaId, Replication, SyncState, Volume, VolumeReplica, VolumeWriter, Window,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{Epoch, GuestId, NodeId, Timestamp, VolumeId};

use super::ownership::take_back;
use super::{Context, Refusal, State, truncate_error};

impl State {
    /// The volumes of a VM that can have replicas.
    pub fn replicated_volumes<'a>(
        &'a self,
        guest: &'a Guest,
    ) -> impl Iterator<Item = (&'a Volume, &'a Replication)> {
        let volumes = self.volumes_of(&guest.template);
        volumes.filter_map(|volume| Some((volume, volume.replication.as_deref()?)))
    }

    /// The unfinished migration of a VM, live or offline.
    #[must_use]
    pub fn migration_of(&self, guest: &Guest) -> Option<&Migration> {
        match guest.ownership.owner {
            Owner::Moving(handoff) => self.migration(handoff.migration),
            _ => self.offline_migration_of(guest.id),
        }
    }

    /// Whether a migration is waiting for its target's replicas to be in sync, and scrubbed if it verifies. Memory is copied afterwards.
    #[must_use]
    pub fn is_copying_disks(&self, migration: &Migration) -> bool {
        let guest = self.guest(migration.guest).into_iter();
        let mut volumes = guest.flat_map(|guest| self.replicated_volumes(guest));
        migration.phase == MigrationPhase::Prepared
            && volumes.any(|(_, found)| {
                !found
                    .on(migration.target)
                    .is_some_and(VolumeReplica::is_usable)
                    || migration.terms.verify && found.scrub.is_requested
            })
    }

    /// Checks that the volumes of a VM allow a migration to `target`.
    pub(crate) fn check_replicas_can_migrate(
        &self,
        guest: &Guest,
        target: NodeId,
    ) -> Result<(), Refusal> {
        if crate::health::hanging_pool(self, guest, PoolKind::Shared).is_some() {
            return Err(Refusal::guest_state(
                guest,
                "uses a shared pool that is hanging on its node",
                "repair the pool, or power the node off",
            ));
        }
        let is_mixed = self.has_unconverted_volumes(guest);
        for (volume, replication) in self.replicated_volumes(guest) {
            let name = &volume.meta.name;
            let ends = replication
                .primary()
                .filter(|primary| primary.is_in_sync())
                .into_iter()
                .chain(replication.on(target));
            let problem = ends
                .filter_map(|replica| Some((replica.node, replica.problem.as_ref()?)))
                .next();
            let (found, fix) = if is_mixed {
                (
                    "has a volume that its node has not converted since the upgrade".into(),
                    "try again in a few seconds",
                )
            } else if let Some((node, problem)) = problem {
                (
                    format!(
                        "uses volume {name}, which is unavailable on {}: {}",
                        self.name_of(node),
                        problem.reason
                    ),
                    "",
                )
            } else if replication.is_detached()
                && !replication
                    .on(target)
                    .is_some_and(VolumeReplica::is_in_sync)
            {
                (
                    format!(
                        "runs without its local replica of volume {name}, which therefore cannot be copied to {}",
                        self.name_of(target)
                    ),
                    "migrate it to a node whose replica is in sync",
                )
            } else if crate::health::hanging_pool(self, guest, PoolKind::Local) == Some(volume.pool)
                && !replication
                    .on(target)
                    .is_some_and(VolumeReplica::is_in_sync)
            {
                (
                    format!(
                        "uses volume {name}, which cannot be copied because its pool is hanging"
                    ),
                    "repair the pool's disk, or migrate the VM to a node whose replica is in sync",
                )
            } else if replication.on(target).is_none()
                && replication.replicas.len() >= Replication::MAX_REPLICAS
            {
                (
                    format!("uses volume {name}, which has too many replicas"),
                    "wait for its resyncs to finish",
                )
            } else {
                continue;
            };
            return Err(Refusal::guest_state(guest, &found, fix));
        }
        Ok(())
    }

    /// How to get a volume converted. Below level 5, a refusal must keep its `released` text, although migrating no longer helps.
    pub(super) fn conversion_fix(&self, released: &'static str) -> &'static str {
        match self.has_level_5() {
            true => "stop its VM and start it again, and check that its node is up",
            false => released,
        }
    }

    pub(super) fn has_unconverted_volumes(&self, guest: &Guest) -> bool {
        let mut volumes = self.volumes_of(&guest.template);
        volumes.any(|volume| volume.node.is_some() && volume.replication.is_none())
    }

    /// Gives the disks that a VM is gaining as many replicas as all of its present ones have.
    pub(super) fn replicate_added_disks(&mut self, context: &Context<'_>, next: &Guest) {
        let before = self.guest(next.id).filter(|before| {
            self.has_level_4() && before.template.volumes != next.template.volumes
        });
        let Some(before) = before else { return };
        let disks = before
            .template
            .volumes
            .iter()
            .filter(|disk| !disk.read_only);
        let counts =
            disks.filter_map(|disk| Some(self.volume(disk.volume)?.replication.as_ref()?.wanted));
        let wanted = counts.min().unwrap_or(1);
        let added = self.replicated_volumes(next).filter_map(|(volume, found)| {
            let is_added = before
                .template
                .volumes
                .iter()
                .all(|disk| disk.volume != volume.id);
            let possible = (found.wanted + 1..=wanted)
                .rfind(|count| self.check_replica_count(found.pool, *count).is_ok());
            Some((volume.id, possible.filter(|_| is_added)?))
        });
        for (volume, wanted) in added.collect::<Vec<_>>() {
            self.raise_replica_count(context, volume, wanted);
        }
    }

    /// Updates the volumes of a VM whose owner, policy or migration has changed.
    pub(super) fn update_replicas(&mut self, context: &Context<'_>, guest: GuestId) {
        self.change_replicas(context, guest, |_| {});
    }

    pub(super) fn change_replicas(
        &mut self,
        context: &Context<'_>,
        guest: GuestId,
        change: impl Fn(&mut Replication),
    ) {
        let volumes = self
            .guest(guest)
            .into_iter()
            .flat_map(|guest| self.replicated_volumes(guest));
        let volumes: Vec<_> = volumes
            .map(|(volume, found)| (volume.id, found.clone()))
            .collect();
        for (id, mut replication) in volumes {
            change(&mut replication);
            self.put_replication(context, id, replication);
        }
    }

    /// Stores the replicas of a volume, with everything that follows from them.
    pub(super) fn put_replication(
        &mut self,
        context: &Context<'_>,
        id: VolumeId,
        mut replication: Replication,
    ) {
        let Some(mut volume) = self.volume(id).cloned() else {
            return;
        };
        let guest = volume.attached.and_then(|guest| self.guest(guest));
        let owner = guest.map_or(Owner::Nobody, |guest| guest.ownership.owner);
        let target = match owner {
            Owner::Moving(handoff) => Some(handoff.target),
            _ => guest
                .and_then(|guest| self.offline_migration_of(guest.id))
                .map(|found| found.target),
        };
        if guest.is_some_and(|guest| guest.failover != FailoverPolicy::Never) {
            replication.wanted = replication.wanted.max(2);
        }
        if let Some(target) = target.filter(|target| replication.on(*target).is_none()) {
            let primary = replication.writer.replica;
            add(self, &mut replication, target, context.now).replaces = Some(primary);
        }
        // A preparation keeps its replicas as a migration does, also while the VM is upgraded in place.
        let prepared = guest
            .filter(|guest| self.migration_of(guest).is_none_or(Migration::is_in_place))
            .and_then(|guest| self.prepared_target(guest))
            .filter(|node| {
                replication
                    .on(*node)
                    .is_some_and(|one| one.replaces.is_some())
            });
        let target = prepared.or(target);
        if !replication.is_plain() {
            follow_owner(&mut replication, owner);
            if crate::volumes::exposes_seeds(&volume, &replication) {
                self.remove_seeded(&mut replication);
            }
            drop_lost(&mut replication, context.now);
            retire_after_migration(&mut replication, target);
            super::replica_removal::inherit_disputes(&mut replication);
            self.remove_unneeded(&volume, &mut replication, target);
        }
        let (term, is_open) = (replication.writer.term, replication.is_primary_confirmed());
        replication
            .rewind
            .take_if(|rewind| is_open || rewind.term != term);
        // A scrub ends with the last replica that it could compare, unless it began without one.
        let was_single = volume
            .replication
            .as_deref()
            .is_some_and(Replication::is_single);
        replication.scrub.is_requested &= replication.replicas.len() > 1
            || replication.scrub.uses_digests && was_single && replication.is_single();
        replication.scrub.uses_digests &= replication.scrub.is_requested;
        if replication.scrub.found_bytes.is_some() {
            // A replica that is removed before the scrub ends may have the good version.
            for replica in &mut replication.removed {
                replica.is_disputed = true;
            }
            if !replication.scrub.is_requested {
                replication.scrub.found_bytes = None;
            }
        }
        // No scrub could clear this any more.
        if (replication.wanted, replication.replicas.len()) == (1, 1) {
            replication.scrub.conflict_bytes = 0;
        }
        let before = volume.replication.take();
        if before.as_deref() == Some(&replication) && !volume.erasing {
            return;
        }
        if before
            .as_deref()
            .is_some_and(|before| membership(before) != membership(&replication))
        {
            replication.version += 1;
        }
        let all = before.as_deref().into_iter().chain([&replication]);
        let replicas = all.flat_map(|found| found.replicas.iter().chain(&found.removed));
        let nodes: Vec<NodeId> = replicas
            .map(|replica| replica.node)
            .filter(|node| self.node(*node).is_some())
            .collect();
        if let Some(primary) = replication.primary() {
            (volume.node, volume.pool) = (Some(primary.node), primary.pool);
        }
        let raised = Some(replication.wanted).filter(|wanted| {
            before
                .as_ref()
                .is_some_and(|before| before.wanted < *wanted)
        });
        volume.replication = Some(Box::new(replication.clone()));
        self.list_sharing(&mut volume, before.as_deref(), &replication);
        volume.meta.revision = context.revision;
        self.volumes.put(volume);
        self.changed(context, ObjectRef::Volume(id));
        for node in &nodes {
            self.index.tell(*node, context.revision);
        }
        if let Some(wanted) = raised {
            self.replicate_snapshots(context, id, wanted);
        }
        self.end_drains(context, &nodes);
    }

    /// Gives a new volume the writer that keeps the digests of its source while a VM uses it (DIG-02). One with more replicas
    /// gets that anyway.
    pub(super) fn keep_digests(&mut self, context: &Context<'_>, id: VolumeId) {
        let found = self
            .volume(id)
            .and_then(|volume| volume.replication.clone());
        if let Some(mut found) = found.filter(|found| found.is_single() && self.has_level_5()) {
            found.add_metadata();
            self.put_replication(context, id, *found);
        }
    }

    /// Whether the writer has opened the primary, and its node is up.
    #[must_use]
    pub fn is_primary_working(&self, replication: &Replication) -> bool {
        replication.is_primary_confirmed()
            && replication
                .primary()
                .is_some_and(|primary| self.holds_lease(primary.node))
    }

    /// Completes the offline migration of a VM if all of its volumes are in sync on the target.
    pub(super) fn finish_offline_migration(&mut self, context: &Context<'_>, guest: GuestId) {
        let (Some(migration), Some(guest)) = (self.offline_migration_of(guest), self.guest(guest))
        else {
            return;
        };
        if self.is_copying_disks(migration) || self.has_unconverted_volumes(guest) {
            return;
        }
        let (mut migration, guest) = (migration.clone(), guest.clone());
        let (object, target) = (ObjectRef::Migration(migration.id), migration.target);
        self.change_replicas(context, guest.id, |replication| {
            if let Some(replica) = replication.on(target).map(|replica| replica.id) {
                replication.writer = next_writer(replication, replica, None);
            }
        });
        migration.phase = MigrationPhase::Completed { at: context.now };
        migration.token = None;
        let message = format!(
            "migrated stopped VM {} to {}",
            guest.meta.name,
            self.name_of(target)
        );
        self.put_migration(context, migration);
        self.happened(context, object, EventKind::MigrationCompleted, message);
        self.put_guest(context, guest);
    }

    /// Aborts the migration that needs a volume's replica on `node`, unless the VM may have been handed over.
    pub(super) fn abort_for_replica(
        &mut self,
        context: &Context<'_>,
        volume: &Volume,
        node: NodeId,
        reason: &str,
        fix: &str,
    ) {
        let Some(mut guest) = volume.attached.and_then(|guest| self.guest(guest)).cloned() else {
            return;
        };
        let needs = |found: &&Migration| {
            found.phase == MigrationPhase::Prepared && [found.source, found.target].contains(&node)
        };
        let Some(id) = self
            .migration_of(&guest)
            .filter(needs)
            .map(|found| found.id)
        else {
            return;
        };
        let text = format!(
            "the copy of volume {} failed on {}: {reason}",
            volume.meta.name,
            self.name_of(node)
        );
        let error = CodedError::new(ErrorCode::Disk, text).with_fix(fix);
        if let Owner::Moving(handoff) = guest.ownership.owner {
            take_back(&mut guest, handoff);
        }
        self.abort_migration(context, id, truncate_error(error));
        self.put_guest(context, guest);
    }

    /// The volumes that are in sync on `node`, and on no other node that is up.
    pub fn last_copies_on(&self, node: NodeId) -> impl Iterator<Item = &Volume> {
        self.volumes()
            .filter(move |volume| match volume.mirrored() {
                _ if volume.erasing => false,
                None => volume.node == Some(node),
                Some(found) => {
                    found.in_sync().any(|replica| replica.node == node)
                        && found.in_sync().all(|replica| {
                            replica.node == node || !self.is_replica_working(replica)
                        })
                }
            })
    }

    /// Forgets the replicas of a node that was removed. A volume's last in-sync replica stays in the list, so that no stale one
    /// is used without [`ReplicaChange::Recover`](godwit_proto::cluster::ReplicaChange::Recover).
    pub(super) fn forget_replicas_of(&mut self, context: &Context<'_>, node: NodeId) {
        let volumes = self
            .volumes()
            .filter_map(|volume| Some((volume.id, volume.mirrored()?.clone())));
        for (id, mut replication) in volumes.collect::<Vec<_>>() {
            let others = replication.in_sync().filter(|replica| replica.node != node);
            let other = others
                .max_by_key(|replica| (replica.is_usable(), self.holds_lease(replica.node)))
                .map(|replica| replica.id);
            if let Some(other) = other
                && replication
                    .primary()
                    .is_some_and(|primary| primary.node == node)
            {
                replication.writer = next_writer(&mut replication, other, None);
            }
            let primary = replication.writer.replica;
            // With a detached primary, the last one may be another.
            let last = replication.in_sync().next().map(|one| one.id);
            let last = last.filter(|_| other.is_none() && replication.is_detached());
            replication.replicas.retain(|replica| {
                replica.node != node || replica.id == primary || Some(replica.id) == last
            });
            self.put_replication(context, id, replication);
        }
    }
}

/// What a writer must have seen for its proposals to be accepted.
pub(super) fn membership(replication: &Replication) -> impl PartialEq + use<> {
    let replicas: Vec<_> = replication
        .replicas
        .iter()
        .map(|replica| (replica.id, replica.sync))
        .collect();
    let terms: Vec<_> = replication.writers().map(|writer| writer.term).collect();
    (replicas, terms, replication.is_handover_open)
}

pub(super) fn add<'a>(
    state: &State,
    replication: &'a mut Replication,
    node: NodeId,
    now: Timestamp,
) -> &'a mut VolumeReplica {
    // The primary may already differ from another complete replica, which its copy must not help to outvote.
    let complete = replication
        .replicas
        .iter()
        .filter(|replica| replica.sync != SyncState::New);
    let source = replication
        .primary()
        .filter(|_| state.has_level_4() && complete.count() > 1)
        .map(VolumeReplica::origin);
    replication.last_replica += 1;
    replication.replicas.push_mut(VolumeReplica {
        source,
        ..VolumeReplica::new(replication.last_replica, node, replication.pool, now)
    })
}

/// Assigns a new term.
pub(super) const fn next_writer(
    replication: &mut Replication,
    replica: ReplicaId,
    epoch: Option<Epoch>,
) -> VolumeWriter {
    replication.last_term += 1;
    VolumeWriter {
        term: replication.last_term,
        replica,
        epoch,
        certificate: None,
    }
}

/// Gives the right to write to the VM's owner, and reserves a term for the next one (REP-02).
fn follow_owner(replication: &mut Replication, owner: Owner) {
    let (node, epoch) = match owner {
        Owner::Nobody => (replication.primary().map(|primary| primary.node), None),
        Owner::Node { node, epoch } => (Some(node), Some(epoch)),
        Owner::Moving(handoff) => (Some(handoff.source), Some(handoff.epoch)),
    };
    let best = node
        .and_then(|node| replication.on(node))
        .filter(|replica| replica.is_in_sync());
    // Only a running VM can do without its primary (REP-33).
    let other = || replication.in_sync().max_by_key(|one| one.is_usable());
    let best = best.or_else(|| other().filter(|_| epoch.is_none()));
    let best = best.map(|replica| replica.id);
    if let Some(successor) = replication
        .successor
        .filter(|next| next.epoch == epoch && replication.writer.epoch != epoch)
    {
        replication.writer = successor;
    } else if let Some(best) = best
        && (replication.writer.epoch != epoch
            || epoch.is_none() && best != replication.writer.replica)
    {
        replication.writer = next_writer(replication, best, epoch);
    }
    let (next, is_open) = match owner {
        Owner::Moving(handoff) => {
            let replica = replication.on(handoff.target);
            (
                replica.map(|replica| (replica.id, Some(handoff.successor))),
                handoff.window == Window::Open,
            )
        }
        // A running VM switches to its node's replica in the new pool. It may have done so already, so only it can cancel that.
        _ => {
            let pending = replication
                .successor
                .filter(|next| next.epoch == epoch && *next != replication.writer);
            let next = pending
                .map(|next| next.replica)
                .or(best)
                .filter(|next| *next != replication.writer.replica);
            (next.map(|next| (next, epoch)), true)
        }
    };
    if replication
        .successor
        .map(|found| (found.replica, found.epoch))
        != next
    {
        replication.successor =
            next.map(|(replica, epoch)| next_writer(replication, replica, epoch));
    }
    replication.is_handover_open = is_open && next.is_some();
}

/// Takes lost replicas out of the in-sync set once no writer uses them (REP-11).
fn drop_lost(replication: &mut Replication, now: Timestamp) {
    let mut used: Vec<_> = replication.writers().map(|writer| writer.replica).collect();
    if replication.is_detached() {
        // The in-sync set must not become empty.
        used.extend(
            replication
                .in_sync()
                .max_by_key(|one| one.is_usable())
                .map(|one| one.id),
        );
    }
    for replica in &mut replication.replicas {
        let is_lost = replica
            .problem
            .as_ref()
            .is_some_and(|problem| problem.is_lost);
        if is_lost && replica.is_in_sync() && !used.contains(&replica.id) {
            (replica.sync, replica.since) = (SyncState::Stale, now);
        }
    }
}

/// Retires the source's replica after a migration that completed, and the target's after one that failed.
fn retire_after_migration(replication: &mut Replication, target: Option<NodeId>) {
    let VolumeWriter {
        replica: primary,
        term,
        ..
    } = replication.writer;
    let is_abandoned = replication
        .in_sync()
        .any(|replica| replica.replaces == Some(primary) && Some(replica.node) != target);
    let added = replication
        .replicas
        .iter_mut()
        .filter(|replica| Some(replica.node) != target);
    let retiring: Vec<ReplicaId> = added
        .filter_map(|replica| {
            replica.replaces.take().map(|source| {
                if replica.id == primary {
                    source
                } else {
                    replica.id
                }
            })
        })
        .collect();
    for replica in &mut replication.replicas {
        let is_replaced =
            replica.id != primary && (replica.is_retiring || retiring.contains(&replica.id));
        replica.is_discarded &= replica.id != primary;
        replica.is_retiring = is_replaced || replica.pool != replication.pool;
        // The source may have died and still hold its lease. The target's copy stays until the writer reports again (REP-09).
        if is_abandoned && replica.id == primary {
            replica.term = replica.term.min(term - 1);
        }
    }
}
