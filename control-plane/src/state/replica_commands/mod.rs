//! Commands that change the replicas of a volume (`docs/spec/replication.md`).

mod damage;
mod reports;

use std::net::SocketAddr;

use godwit_proto::cluster::{
    FailoverPolicy, Guest, Job, ObjectRef, ObservedState, Owner, PoolKind, ReplicaChange,
    ReplicaCommand, ReplicaId, ReplicaProblem, Replication, SyncState, Volume, VolumeContent,
    VolumeReplica,
};
use godwit_proto::id::{Epoch, NodeId, PoolId, Timestamp};

use super::replica_removal::{awaits_comparison, remove, repeat_comparison};
use super::replication::{add, next_writer};
use super::{Context, Refusal, State, VmAction, check, may_be_created_blank};

const CHECK_NODE: &str = "check that node's pool and network, then try again";
const CANNOT_SCRUB: &str =
    "cannot be scrubbed safely by its VM's process, which an older version has started";
const RENEW_PROCESS: &str = "migrate the VM without --verify, restart it, or upgrade it in place";
const RESOLVE_DISPUTE: &str = "remove the damaged replica with `godwit volume discard-replica`";

/// A change in progress, on a copy of the replicas.
struct Edit<'a> {
    state: &'a State,
    volume: &'a Volume,
    guest: Option<&'a Guest>,
    now: Timestamp,
    replication: Replication,
    /// The text of the event, after the volume's name.
    event: Option<String>,
    /// The node whose replica has failed, the cause and the fix.
    failure: Option<(NodeId, String, &'static str)>,
}

/// A copy of a volume that a job is still writing would count as in sync without the later writes.
fn is_held_against(state: &State, volume: &Volume, change: &ReplicaChange) -> bool {
    let Some(ObjectRef::Job(job)) = volume.holder else {
        return matches!(volume.holder, Some(ObjectRef::RetainedCopy(_)));
    };
    match change {
        ReplicaChange::Erased(_) => false,
        ReplicaChange::SetWanted(_) | ReplicaChange::MovePool(_) | ReplicaChange::Recover(_) => {
            true
        }
        _ => !state.object::<Job>(job).is_some_and(|job| job.is_written),
    }
}

impl State {
    pub(super) fn apply_replica(
        &mut self,
        context: &Context<'_>,
        command: &ReplicaCommand,
    ) -> Result<ObjectRef, Refusal> {
        let volume = self.volumes.want(command.volume)?.clone();
        let replication = match (&volume.replication, &command.change) {
            (_, change) if volume.erasing && !matches!(change, ReplicaChange::Erased(_)) => {
                return Err(Refusal::volume_state(&volume, "is being deleted", ""));
            }
            (_, change) if is_held_against(self, &volume, change) => {
                return Err(Refusal::volume_state(
                    &volume,
                    "is being written by a job",
                    "wait for the job to finish",
                ));
            }
            (_, ReplicaChange::Shared(id, error)) => {
                return self.end_sharing(context, volume, *id, error.as_deref());
            }
            (Some(replication), _) => (**replication).clone(),
            (None, _) if volume.backup.is_some() => {
                return Err(Refusal::volume_state(
                    &volume,
                    "presents a backup, and has no data of its own",
                    "",
                ));
            }
            (None, _) if volume.node.is_none() => {
                return Err(Refusal::volume_state(
                    &volume,
                    "is not in a local pool",
                    "only volumes in local pools have replicas",
                ));
            }
            (None, ReplicaChange::Adopt(node, epoch)) => {
                return self.adopt_volume(context, volume, *node, *epoch);
            }
            (None, _) => {
                let fix = self.conversion_fix(
                    "migrate or restart its VM once, and check that its node is up",
                );
                return Err(Refusal::volume_state(
                    &volume,
                    "has not been converted since the upgrade",
                    fix,
                ));
            }
        };
        let guest = volume.attached.and_then(|guest| self.guest(guest));
        let mut edit = Edit {
            state: self,
            volume: &volume,
            guest,
            now: context.now,
            replication,
            event: None,
            failure: None,
        };
        edit.apply(&command.change)?;
        let Edit {
            replication,
            event,
            failure,
            ..
        } = edit;
        let object = ObjectRef::Volume(volume.id);
        if let (ReplicaChange::Recover(_), Some(mut guest)) = (&command.change, guest.cloned()) {
            super::backup::end_tracking(&mut guest);
            guest.ownership.lingers |=
                guest.ownership.owner != Owner::Nobody && self.has_disk_lease(&guest);
            self.release(context, &guest, ObservedState::Stopped);
        }
        // An incremental backup would keep the damaged blocks of the previous one. A canceled scrub does not report its repairs.
        let scrubs = volume.mirrored().map_or(0, |before| before.scrub.count);
        let has_repaired = replication.scrub.count > scrubs && replication.scrub.repaired_bytes > 0;
        if self.has_level_4()
            && (has_repaired || command.change == ReplicaChange::CancelScrub)
            && let Some(mut guest) = volume.attached.and_then(|id| self.guest(id)).cloned()
        {
            super::backup::end_tracking(&mut guest);
            self.guests.put(guest);
        }
        if let ReplicaChange::Erased(id) = command.change {
            self.retain_replica(context, &volume, id);
        }
        let before = volume.mirrored().into_iter().flat_map(|it| &it.replicas);
        let mut prepared = before.filter(|one| self.is_prepared_replica(&volume, one));
        let loses_copy = prepared.any(|one| {
            replication.replica(one.id).is_none()
                || matches!(command.change, ReplicaChange::Yield(id, _) if id == one.id)
        });
        self.put_replication(context, volume.id, replication);
        // Otherwise the preparation would add it again.
        if let (true, Some(guest), Some(text)) = (loses_copy, volume.attached, &event)
            && let Some(guest) = self.guest(guest).cloned()
        {
            let reason = format!("volume {}: {text}", volume.meta.name);
            self.give_up_copies(context, &guest, &reason);
        }
        if let Some(text) = event {
            self.updated(
                context,
                object,
                format!("volume {}: {text}", volume.meta.name),
            );
        }
        if let Some((node, reason, fix)) = failure {
            self.abort_for_replica(context, &volume, node, &reason, fix);
        }
        if let Some(guest) = volume.attached {
            self.finish_offline_migration(context, guest);
        }
        Ok(object)
    }

    /// Checks that `pool` can hold `wanted` replicas of a volume.
    ///
    /// # Errors
    /// The number is out of range, or too few nodes have the pool.
    pub fn check_replica_count(&self, pool: PoolId, wanted: u8) -> Result<(), Refusal> {
        let pool = self.pools.want(pool)?;
        let nodes = self
            .nodes()
            .filter(|node| node.pools.contains(&pool.id))
            .count();
        let name = &pool.meta.name;
        let problem = if pool.kind != PoolKind::Local {
            format!("are only possible in a local pool, and pool {name} is not local")
        } else if !(1..=Replication::MAX_WANTED).contains(&wanted) {
            format!("must be 1 to {}", Replication::MAX_WANTED)
        } else if usize::from(wanted) > nodes.max(1) {
            format!(
                "need one node each: {wanted} are required, and pool {name} is available on {nodes}; add a node"
            )
        } else {
            return Ok(());
        };
        Err(Refusal::invalid("replicas", problem))
    }

    fn adopt_volume(
        &mut self,
        context: &Context<'_>,
        mut volume: Volume,
        node: NodeId,
        epoch: Option<Epoch>,
    ) -> Result<ObjectRef, Refusal> {
        let ownership = volume
            .attached
            .and_then(|guest| self.guest(guest))
            .map(|guest| guest.ownership);
        let expected = epoch.map_or(Owner::Nobody, |epoch| Owner::Node { node, epoch });
        if volume.node != Some(node)
            || ownership.map_or(Owner::Nobody, |found| found.owner) != expected
        {
            return Err(outdated(&volume));
        }
        let next_start = epoch.unwrap_or(
            ownership
                .map(|found| found.highest)
                .unwrap_or_default()
                .next(),
        );
        volume.content = Some(VolumeContent {
            is_blank: may_be_created_blank(&volume, next_start),
        });
        let (id, pool) = (volume.id, volume.pool);
        self.volumes.put(volume);
        self.put_replication(context, id, Replication::new(node, pool, 1, context.now));
        Ok(ObjectRef::Volume(id))
    }
}

impl Edit<'_> {
    fn apply(&mut self, change: &ReplicaChange) -> Result<(), Refusal> {
        match change {
            ReplicaChange::SetWanted(wanted) => self.set_wanted(*wanted)?,
            ReplicaChange::MovePool(pool) => self.move_pool(*pool)?,
            ReplicaChange::Recover(id) => self.recover(*id)?,
            ReplicaChange::Scrub => self.request_scrub()?,
            ReplicaChange::CancelScrub => self.cancel_scrub()?,
            ReplicaChange::ClearDamage => self.clear_damage()?,
            ReplicaChange::AddMetadata => {
                self.check_conflicts()?;
                self.replication.add_metadata();
            }
            &ReplicaChange::Mismatch {
                replica,
                offset,
                lost_bytes,
            } => {
                self.replica(replica)?;
                self.note_mismatch(replica, offset, lost_bytes);
            }
            &ReplicaChange::Yield(id, bytes) => {
                let replica = self.replica(id)?.clone();
                let is_new = replica.sync == SyncState::New;
                let is_prepared = self.state.is_prepared_replica(self.volume, &replica);
                self.require_current(is_prepared || is_new && replica.replaces.is_none())?;
                self.note(
                    id,
                    "has given up its space, because the pool is nearly full",
                );
                // One with data retires when its preparation gives it up, and leaves through the gate (REP-09).
                if is_new {
                    // Doubling bounds the attempts, and all that they write.
                    self.replication.copy_bytes =
                        bytes.saturating_mul(2).max(self.replication.copy_bytes);
                    remove(&mut self.replication, id, false);
                }
            }
            ReplicaChange::Add(node) => {
                self.add(*node)?;
                self.event = Some(format!("adding a replica on {}", self.state.name_of(*node)));
            }
            ReplicaChange::Retire(id) => {
                self.require_unused(*id)?;
                self.replica(*id)?.is_retiring = true;
                self.note(*id, "will be removed");
            }
            ReplicaChange::Discard(id) => {
                self.require_unused(*id)?;
                let is_new = self.replica(*id)?.sync == SyncState::New;
                let is_safe = is_new || self.state.is_primary_working(&self.replication);
                self.require(
                    is_safe,
                    "may need this replica, because its primary is unavailable",
                    "restore the primary first",
                )?;
                self.note(*id, "was discarded");
                match is_new || !self.state.has_level_4() {
                    true => remove(&mut self.replication, *id, false),
                    false => self.replica(*id)?.is_discarded = true,
                }
            }
            ReplicaChange::Confirm(id, version) => {
                self.require_current(*version == self.replication.version)?;
                self.require_current(!awaits_comparison(&self.replication))?;
                self.replication.unconfirmed.retain(|other| other != id);
            }
            ReplicaChange::Promote(id) => {
                let is_usable = self.replica(*id)?.is_usable();
                self.require_current(is_usable && self.owner() == Owner::Nobody)?;
                self.replication.writer = next_writer(&mut self.replication, *id, None);
            }
            ReplicaChange::Adopt(..) | ReplicaChange::Shared(..) => {
                return Err(outdated(self.volume));
            }
            ReplicaChange::Available(id, server) => {
                if server.as_ref().is_some_and(|server| {
                    server.address.len() > 64 || server.address.parse::<SocketAddr>().is_err()
                }) {
                    return Err(Refusal::invalid(
                        "address",
                        "must be an IP address and a port",
                    ));
                }
                if self.state.has_level_4()
                    && self.replication.primary().is_some_and(|primary| {
                        primary.id == *id && primary.is_created && primary.server != *server
                    })
                {
                    repeat_comparison(&mut self.replication);
                }
                let replica = self.replica(*id)?;
                (replica.is_created, replica.problem, replica.server) =
                    (true, None, server.clone());
            }
            ReplicaChange::Unavailable(id, problem) => self.unavailable(*id, problem)?,
            ReplicaChange::Erased(id) => {
                self.replication.removed.retain(|replica| replica.id != *id);
            }
            ReplicaChange::Report(term, report) => self.report(*term, report)?,
        }
        Ok(())
    }

    fn set_wanted(&mut self, wanted: u8) -> Result<(), Refusal> {
        self.state
            .check_replica_count(self.replication.pool, wanted)?;
        let has_failover = self
            .guest
            .is_some_and(|guest| guest.failover != FailoverPolicy::Never);
        let fix = "disable failover first with `godwit vm set --failover never`";
        self.require(
            wanted > 1 || !has_failover,
            "needs two replicas, because its VM has failover enabled",
            fix,
        )?;
        if wanted < self.replication.wanted {
            check_undisputed(self.volume)?;
        }
        self.replication.wanted = wanted;
        self.event = Some(format!("the number of replicas is now {wanted}"));
        Ok(())
    }

    fn move_pool(&mut self, id: PoolId) -> Result<(), Refusal> {
        let pool = self.state.pools.want(id)?;
        self.require(
            pool.kind == PoolKind::Local,
            "can only move to a local pool",
            "choose a local pool",
        )?;
        self.require(
            id != self.replication.pool,
            "is already in that pool, or moving to it",
            "",
        )?;
        self.check_conflicts()?;
        if id != self.volume.pool {
            if let Some(guest) = self.guest {
                self.state.check_conflicts(guest, VmAction::MoveDisk)?;
            }
            check_undisputed(self.volume)?;
        }
        self.replication.pool = id;
        let mut nodes: Vec<NodeId> = self
            .replication
            .in_sync()
            .map(|replica| replica.node)
            .collect();
        nodes.sort_unstable();
        nodes.dedup();
        for node in nodes {
            match self
                .replication
                .replicas
                .iter_mut()
                .find(|replica| (replica.node, replica.pool) == (node, id))
            {
                Some(replica) => replica.is_retiring = false,
                None => self.add(node)?,
            }
        }
        self.event = Some(format!("moving to pool {}", pool.meta.name));
        Ok(())
    }

    fn add(&mut self, id: NodeId) -> Result<(), Refusal> {
        // The target of an in-place migration writes to a plain volume directly, which a new replica would miss.
        if self.replication.is_plain() {
            self.check_conflicts()?;
        }
        let (node, pool) = (
            self.state.nodes.want(id)?,
            self.state.pools.want(self.replication.pool)?,
        );
        if !node.pools.contains(&pool.id) {
            return Err(Refusal::invalid(
                "node",
                format!(
                    "{} has no access to pool {}",
                    node.meta.name, pool.meta.name
                ),
            ));
        }
        let mut existing = self.replication.replicas.iter_mut();
        if let Some(replica) =
            existing.find(|one| one.is_retiring && (one.node, one.pool) == (id, pool.id))
        {
            replica.is_retiring = false;
            return Ok(());
        }
        let replicas = &self.replication.replicas;
        let is_new = replicas
            .iter()
            .all(|replica| (replica.node, replica.pool) != (id, pool.id));
        self.require(is_new, "already has a replica on that node", "")?;
        self.require(
            replicas.len() < Replication::MAX_REPLICAS,
            "has too many replicas",
            "wait for its resyncs to finish",
        )?;
        add(self.state, &mut self.replication, id, self.now);
        Ok(())
    }

    /// REP-10.
    fn recover(&mut self, id: ReplicaId) -> Result<(), Refusal> {
        self.check_conflicts()?;
        let chosen = self.replica(id)?.clone();
        self.require(
            chosen.sync != SyncState::New,
            "was never copied completely to that node",
            "choose another replica",
        )?;
        self.require(
            self.state.holds_lease(chosen.node),
            "cannot be recovered on a node that is down",
            "start that node",
        )?;
        let works =
            |replica: &VolumeReplica| replica.is_usable() && self.state.holds_lease(replica.node);
        self.require(
            !self.replication.in_sync().any(works),
            "has a working replica that is in sync",
            "no recovery is needed",
        )?;
        if let Some(guest) = self.guest.filter(|_| self.owner() != Owner::Nobody) {
            self.state.check_fenced(guest)?;
        }
        self.replication
            .replicas
            .retain(|replica| self.state.node(replica.node).is_some());
        for replica in &mut self.replication.replicas {
            if replica.id == id {
                // Its node accepts whatever file it finds.
                *replica = VolumeReplica {
                    sync: SyncState::InSync,
                    ..VolumeReplica::new(id, chosen.node, chosen.pool, self.now)
                };
            } else if replica.is_in_sync() {
                (replica.sync, replica.since) = (SyncState::Stale, self.now);
                // It has the newer writes, so it is retained instead of resynced, and must not yield to its replacement.
                replica.is_disputed |= self.state.has_level_4();
                replica.is_discarded |= self.state.has_level_4();
            }
        }
        // Releasing the VM, in the same entry, may use up a term and a version.
        self.replication.last_term += 1;
        self.replication.version += 1;
        self.replication.writer = next_writer(&mut self.replication, id, None);
        self.note(
            id,
            "was forced to be the current one; newer writes are lost",
        );
        Ok(())
    }

    fn unavailable(&mut self, id: ReplicaId, problem: &ReplicaProblem) -> Result<(), Refusal> {
        check::text("reason", &problem.reason)?;
        let (now, must_stay) = (self.now, self.is_writing(id) || self.is_last_in_sync(id));
        let replica = self.replica(id)?;
        (replica.problem, replica.server, replica.resync_percent) =
            (Some(problem.clone()), None, None);
        if problem.is_lost && replica.is_in_sync() && !must_stay {
            (replica.sync, replica.since) = (SyncState::Stale, now);
        }
        self.failure = Some((replica.node, problem.reason.clone(), CHECK_NODE));
        if self.replication.is_detached() && self.replication.writer.replica == id {
            self.spare_migration();
        }
        // Invalidates an admission that is in flight.
        self.replication.version += 1;
        self.note(id, &format!("is unavailable: {}", problem.reason));
        Ok(())
    }

    /// Whether a VM may be reading from this replica.
    fn is_writing(&self, id: ReplicaId) -> bool {
        let Replication {
            writer,
            successor,
            is_handover_open,
            ..
        } = self.replication;
        writer.replica == id || is_handover_open && successor.is_some_and(|next| next.replica == id)
    }

    /// That is the primary, unless it is detached.
    fn is_last_in_sync(&self, id: ReplicaId) -> bool {
        self.replication.in_sync().all(|replica| replica.id == id)
    }

    fn owner(&self) -> Owner {
        self.guest
            .map_or(Owner::Nobody, |guest| guest.ownership.owner)
    }

    fn replica(&mut self, id: ReplicaId) -> Result<&mut VolumeReplica, Refusal> {
        let found = self
            .replication
            .replicas
            .iter_mut()
            .find(|replica| replica.id == id);
        found.ok_or_else(|| outdated(self.volume))
    }

    fn note(&mut self, id: ReplicaId, text: &str) {
        let node = self
            .replication
            .replica(id)
            .map(|replica| self.state.name_of(replica.node));
        self.event = node.map(|node| format!("the replica on {node} {text}"));
    }

    fn require_unused(&self, id: ReplicaId) -> Result<(), Refusal> {
        self.require(
            !self.is_writing(id),
            "uses this replica as its primary",
            "migrate its VM to another node first",
        )?;
        self.check_conflicts()
    }

    fn check_conflicts(&self) -> Result<(), Refusal> {
        self.guest.map_or(Ok(()), |guest| {
            self.state.check_conflicts(guest, VmAction::EditReplicas)
        })
    }

    fn require_current(&self, is_current: bool) -> Result<(), Refusal> {
        is_current
            .then_some(())
            .ok_or_else(|| outdated(self.volume))
    }

    fn require(&self, holds: bool, found: &'static str, fix: &'static str) -> Result<(), Refusal> {
        holds
            .then_some(())
            .ok_or_else(|| Refusal::volume_state(self.volume, found, fix))
    }
}

/// Rejects what would settle a dispute for the primary, which may be the damaged side.
pub(super) fn check_undisputed(volume: &Volume) -> Result<(), Refusal> {
    match volume.mirrored().is_some_and(Replication::has_dispute) {
        true => Err(Refusal::volume_state(
            volume,
            "has replicas that differ",
            RESOLVE_DISPUTE,
        )),
        false => Ok(()),
    }
}

fn outdated(volume: &Volume) -> Refusal {
    Refusal::volume_state(
        volume,
        "has changed since this request was made",
        "try again",
    )
}
