//! Plans the replicas of local volumes: which to add, promote and remove.
//!
//! The volumes of a VM are planned together, because it can only start on a node that has all of them. Each round selects the
//! nodes that should have a volume's replicas, adds what is missing there, and retires the rest once the selected ones are in
//! sync. A round changes each volume at most once.

mod primaries;
mod selection;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use godwit_proto::cluster::{
    FailoverPolicy, Guest, Job, ObjectRef, Owner, ReplicaChange, ReplicaCommand, ReplicaId,
    Replication, RunIntent, SyncState, VmSnapshot, Volume, VolumeReplica,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{GuestId, NodeId, VolumeId};

use crate::scheduler::{LocalVolume, Purpose, Space};
use crate::state::{State, millis_between};
use crate::volumes::{is_needed_as_base, later_versions, replicas_of, shares_blocks};
use selection::Load;

/// The most full copies that repairs run from or to one node at a time.
pub const MAX_COPIES_PER_NODE: usize = 2;
/// How long a snapshot waits for the copy of a later version that has not begun, in milliseconds.
const SEED_WAIT_MS: u64 = 360_000;

/// What the planner needs to know besides the state.
#[derive(Clone, Debug, Default)]
pub struct ReplicaFacts {
    /// The replicas that have been absent or failing for so long that they are to be replaced.
    pub overdue: BTreeSet<(VolumeId, ReplicaId)>,
    /// The volumes that get no new replica in this round.
    pub postponed: BTreeSet<VolumeId>,
    /// For a dry run: a node whose replicas are to move, as if its VMs had left.
    pub vacated: Option<NodeId>,
}

/// One round of changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicaPlan {
    /// The commands to propose.
    pub commands: Vec<ReplicaCommand>,
    /// The volumes that cannot get their replicas in sync on the selected nodes, with the reason.
    pub blocked: BTreeMap<VolumeId, CodedError>,
    /// The volumes of snapshots that can leave a drained node only after the disks of this VM.
    pub followers: BTreeMap<VolumeId, GuestId>,
}

impl ReplicaPlan {
    /// Gives each follower the reason why a disk of its VM is blocked, if one is.
    pub(crate) fn block_followers(&mut self, state: &State) {
        for (follower, guest) in &self.followers {
            let cause = state.guest(*guest).and_then(|guest| {
                state
                    .replicated_volumes(guest)
                    .find_map(|(disk, _)| self.blocked.get(&disk.id).cloned())
            });
            if let Some(cause) = cause {
                self.blocked
                    .entry(*follower)
                    .or_insert_with(|| cause.causing("the disks of its VM must move first"));
            }
        }
    }
}

type Member<'a> = (&'a Volume, &'a Replication);

/// The local volumes of a VM, a snapshot or a job, or one volume that is not attached.
struct Group<'a> {
    guest: Option<&'a Guest>,
    /// The only nodes that should have the volumes, if they are a snapshot's or a job's and can follow its VM (BAK-06).
    homes: Option<Vec<NodeId>>,
    /// Whether the VM cannot start until its volumes are copied. Absent replicas are then replaced without the usual wait.
    is_stranded: bool,
    /// Each volume follows the nodes of those before it, so the large ones are not copied to join the small ones.
    volumes: Vec<Member<'a>>,
}

struct Planner<'a> {
    state: &'a State,
    facts: &'a ReplicaFacts,
    space: Space,
    load: Load,
    /// The volumes that get a new replica in this round, or as soon as it is their turn.
    queued: BTreeSet<VolumeId>,
    plan: ReplicaPlan,
}

/// Plans the next changes of all replicas. Pools that are not measured in `space` count as having enough.
#[must_use]
pub fn replicas(state: &State, space: &Space, facts: &ReplicaFacts) -> ReplicaPlan {
    let (mut groups, mut guests, mut holders) = (Vec::new(), BTreeSet::new(), BTreeSet::new());
    let mut raised = Vec::new();
    for volume in state.volumes().filter(|volume| !volume.erasing) {
        let Some(replication) = volume.replication.as_deref() else {
            continue;
        };
        if let Some(wanted) = state
            .replicas_for_lost_disk(volume)
            .filter(|_| facts.vacated.is_none())
        {
            raised.push(ReplicaCommand {
                volume: volume.id,
                change: ReplicaChange::SetWanted(wanted),
            });
            continue;
        }
        let (held, homes): (Vec<_>, _) = match volume.holder {
            Some(ObjectRef::Snapshot(id))
                if let Some(snapshot) = state.object::<VmSnapshot>(id) =>
            {
                (snapshot.volumes().collect(), state.snapshot_homes(snapshot))
            }
            Some(ObjectRef::Job(id))
                if let Some(job) = state.object::<Job>(id)
                    && job.is_written
                    && replication.wanted > 1 =>
            {
                (job.volumes.clone(), state.job_homes(job))
            }
            Some(_) => continue,
            None => (Vec::new(), None),
        };
        let is_leaving = |node| {
            facts.vacated == Some(node)
                || state.drain_moving_replicas(node).is_some()
                || homes.as_ref().is_some_and(|homes| !homes.contains(&node))
        };
        if (replication.wanted, replication.replicas.len()) == (1, 1)
            && !replication.is_moving()
            && !volume.node.is_some_and(is_leaving)
        {
            continue;
        }
        let guest = volume.attached.and_then(|guest| state.guest(guest));
        let mut volumes = match (guest, held.first()) {
            (None, None) => vec![(volume, replication)],
            (Some(guest), _) if guests.insert(guest.id) => {
                state.replicated_volumes(guest).collect()
            }
            (None, Some(first)) if holders.insert(*first) => {
                let volumes = held.iter().filter_map(|id| state.volume(*id));
                volumes
                    .filter_map(|volume| Some((volume, volume.replication.as_deref()?)))
                    .collect()
            }
            _ => continue,
        };
        volumes
            .sort_by_key(|(volume, found)| (found.wanted, Reverse(volume.size_bytes), volume.id));
        groups.push(Group {
            guest,
            homes,
            is_stranded: guest.is_some_and(|guest| is_stranded(state, guest, &volumes)),
            volumes,
        });
    }
    // The other volumes of those snapshots are planned in the next round, together with these.
    groups.retain(|group| {
        group
            .volumes
            .iter()
            .all(|(volume, _)| raised.iter().all(|one| one.volume != volume.id))
    });
    let plan = ReplicaPlan {
        commands: raised,
        ..ReplicaPlan::default()
    };
    if groups.is_empty() {
        return plan;
    }
    // Copies are limited, so the volumes that are closest to being lost go first.
    groups.sort_by_cached_key(|group| {
        let working = |(_, found): &Member<'_>| {
            found
                .in_sync()
                .filter(|one| state.is_replica_working(one))
                .count()
        };
        // Snapshots follow the disks, the newest first (REP-25).
        let age = group
            .volumes
            .first()
            .and_then(|(volume, _)| match volume.holder {
                Some(ObjectRef::Snapshot(id)) => {
                    Some(Reverse((state.object::<VmSnapshot>(id)?.meta.created, id)))
                }
                _ => None,
            });
        (group.volumes.iter().map(working).min(), age)
    });
    let mut planner = Planner {
        state,
        facts,
        space: space.with_copies(state),
        load: Load::of(state, &groups),
        queued: BTreeSet::new(),
        plan,
    };
    for group in &groups {
        let is_migrating = group
            .guest
            .is_some_and(|guest| state.migration_of(guest).is_some());
        let is_promoting = facts.vacated.is_none() && planner.promote(group, is_migrating);
        // The state gives up such replicas as soon as there is something to plan.
        let is_prepared = group
            .guest
            .is_some_and(|guest| state.has_prepared_replica(guest));
        if !is_promoting && !is_migrating && !is_prepared {
            planner.reconcile(group);
        }
    }
    planner.plan.block_followers(state);
    planner.plan
}

fn is_stranded(state: &State, guest: &Guest, volumes: &[Member<'_>]) -> bool {
    let can_start_on = |node: NodeId| {
        volumes
            .iter()
            .all(|(_, found)| state.working_nodes(found).any(|other| other == node))
            && (guest.intent == RunIntent::Stopped
                || guest.failover == FailoverPolicy::Never
                || state.check_fits(guest, node, Purpose::Start).is_ok())
    };
    guest.ownership.owner == Owner::Nobody
        && volumes
            .first()
            .is_some_and(|(_, found)| !state.working_nodes(found).any(can_start_on))
        && super::failover::could_start_after_copy(state, guest)
}

/// Why a replica is absent or failing, if it is.
pub(crate) fn replica_fault<'a>(state: &State, replica: &'a VolumeReplica) -> Option<&'a str> {
    let problem = replica
        .problem
        .as_ref()
        .map(|problem| problem.reason.as_str());
    match state.holds_lease(replica.node) {
        true => problem.or(replica.error.as_deref()),
        false => Some("its node is down"),
    }
}

impl Planner<'_> {
    fn reconcile(&mut self, group: &Group<'_>) {
        let state = self.state;
        let (mut shared, mut surplus, mut is_unsettled) = (Vec::new(), Vec::new(), false);
        for &(volume, replication) in &group.volumes {
            if let Some(primary) = replication
                .primary()
                .filter(|one| !state.is_replica_working(one))
            {
                let fix = "restore that replica, or use another one with `godwit volume recover`";
                self.block(volume, primary, fix);
                is_unsettled = true;
                self.cancel_copy((volume, replication), primary);
                continue;
            }
            let nodes = self.select(group, (volume, replication), &shared);
            shared.extend(&nodes);
            let selected: Vec<_> = nodes
                .iter()
                .filter_map(|node| lasting_on(replication, *node))
                .collect();
            for replica in &selected {
                self.block(
                    volume,
                    replica,
                    "restore that replica, or replace it with `godwit volume discard-replica`",
                );
                is_unsettled |=
                    replica.sync == SyncState::New && replica_fault(state, replica).is_none();
            }
            let mut removable = replication.replicas.iter().filter(|replica| {
                replication
                    .writers()
                    .all(|writer| writer.replica != replica.id)
                    && (replica.sync == SyncState::New
                        || state.is_primary_working(replication)
                            && !state.awaits_confirmation(replication))
            });
            let lost = removable.clone().find(|one| {
                one.is_discarded || one.problem.as_ref().is_some_and(|problem| problem.is_lost)
            });
            let working = selected
                .iter()
                .filter(|replica| state.is_replica_working(replica));
            if let Some(lost) = lost {
                self.change(volume, ReplicaChange::Discard(lost.id));
            } else if let Some(node) = nodes
                .iter()
                .find(|node| lasting_on(replication, **node).is_none())
            {
                is_unsettled = true;
                self.add(group, (volume, replication), *node);
            } else if working.count() >= replication.wanted.into() {
                // This includes replicas that are already retiring: only a command makes the state check them again.
                let extra =
                    removable.find(|replica| selected.iter().all(|kept| kept.id != replica.id));
                let extra = extra.filter(|one| {
                    !(self.is_vacated(group, one.node) && is_needed_as_base(state, volume, one))
                });
                surplus.extend(extra.map(|replica| (volume, replica.id)));
            }
        }
        // The VM can fail over to the old node until the new one has all of its volumes.
        for (volume, replica) in surplus.into_iter().filter(|_| !is_unsettled) {
            self.change(volume, ReplicaChange::Retire(replica));
        }
    }

    /// Gives up an unneeded copy of a primary that cannot be used: an enlarged file is usable again once it is the only replica.
    /// The copy of a lost primary continues, because its VM may still have the file open.
    fn cancel_copy(&mut self, (volume, replication): Member<'_>, primary: &VolumeReplica) {
        let copy = replication
            .replicas
            .iter()
            .find(|one| one.sync == SyncState::New);
        if let (Some(copy), Some(problem)) = (copy, &primary.problem)
            && !problem.is_lost
            && replication.wanted == 1
            && replication.in_sync().count() == 1
        {
            self.change(
                volume,
                match replication.is_moving() {
                    true => ReplicaChange::MovePool(primary.pool),
                    false => ReplicaChange::Discard(copy.id),
                },
            );
        }
    }

    fn add(&mut self, group: &Group<'_>, (volume, replication): Member<'_>, node: NodeId) {
        if self.facts.postponed.contains(&volume.id) {
            return;
        }
        if replica_on(replication, node).is_none() {
            // A new VM or a job does not wait for the repairs of others, and a dry run counts the space of all copies.
            let is_exempt = replication.is_plain() && replication.wanted > 1
                || matches!(volume.holder, Some(ObjectRef::Job(_)))
                || self.facts.vacated.is_some();
            let mut ends = volume.node.into_iter().chain([node]);
            self.queued.insert(volume.id);
            if !is_exempt && ends.any(|end| self.load.copies(end) >= MAX_COPIES_PER_NODE)
                || self.facts.vacated.is_none()
                    && shares_blocks(self.state, node, replication.pool)
                    && self.awaits_seed(volume, node)
            {
                return;
            }
            self.load.count_copy(volume, node);
            self.load.count_replica(self.state, group, volume, node);
            self.space.plan(
                LocalVolume::seeded(self.state, volume, node).as_slice(),
                node,
            );
        }
        self.change(volume, ReplicaChange::Add(node));
    }

    /// Whether a later version of a snapshot's disk is on its way. A copy that stalls gets a fault, which ends the wait.
    fn awaits_seed(&self, volume: &Volume, node: NodeId) -> bool {
        let now = self.state.now().as_millis();
        later_versions(self.state, volume).any(|later| {
            let primary = later.mirrored().and_then(Replication::primary);
            self.queued.contains(&later.id)
                || self.may_be_drained_to(later, node)
                || primary.is_some_and(|one| self.state.is_replica_working(one))
                    && replicas_of(later).any(|one| {
                        (one.node, one.sync) == (node, SyncState::New)
                            && replica_fault(self.state, one).is_none()
                            && (one.server.is_some()
                                || now.saturating_sub(one.since.as_millis()) < SEED_WAIT_MS)
                    })
        })
    }

    /// Whether a drain has yet to replace a replica of `volume`, possibly on `node`. A volume is not planned while its VM
    /// migrates, and a migration has its own time limit.
    fn may_be_drained_to(&self, volume: &Volume, node: NodeId) -> bool {
        let state = self.state;
        let Some(drain) = replicas_of(volume).find_map(|one| state.drain_moving_replicas(one.node))
        else {
            return false;
        };
        if self.plan.blocked.contains_key(&volume.id)
            || replicas_of(volume).any(|one| one.node == node)
        {
            return false;
        }
        let guest = volume.attached.and_then(|guest| state.guest(guest));
        let staying = replicas_of(volume)
            .filter(|one| state.drain_moving_replicas(one.node).is_none())
            .count();
        let wanted = volume.replication.as_ref().map_or(1, |found| found.wanted);
        let waited_ms = millis_between(drain.meta.created, state.now());
        guest.is_some_and(|guest| state.migration_of(guest).is_some())
            || staying < usize::from(wanted) && waited_ms < SEED_WAIT_MS
    }

    fn change(&mut self, volume: &Volume, change: ReplicaChange) {
        self.plan.commands.push(ReplicaCommand {
            volume: volume.id,
            change,
        });
    }

    /// Records the fault of a replica that the volume depends on, if it has one.
    fn block(&mut self, volume: &Volume, replica: &VolumeReplica, fix: &str) {
        if let Some(fault) = replica_fault(self.state, replica) {
            let node = self
                .state
                .node(replica.node)
                .map_or("(removed)", |node| &node.meta.name);
            let text = format!(
                "the replica of volume {} on node {node} is unavailable: {fault}",
                volume.meta.name
            );
            let error = CodedError::new(ErrorCode::Disk, text).with_fix(fix);
            self.plan.blocked.entry(volume.id).or_insert(error);
        }
    }

    /// Whether a drain moves the group's replicas off `node`. If it migrates the VM, that comes first.
    fn is_vacated(&self, group: &Group<'_>, node: NodeId) -> bool {
        self.facts.vacated == Some(node)
            || group
                .homes
                .as_ref()
                .is_some_and(|homes| !homes.contains(&node))
            || self.state.drain_moving_replicas(node).is_some_and(|drain| {
                !group.guest.is_some_and(|guest| {
                    self.state.volume_node(guest) == Some(node)
                        && (drain.stopped_vms || guest.ownership.owner != Owner::Nobody)
                })
            })
    }
}

/// The replica on `node` in the pool that the volume should be in.
fn replica_on(replication: &Replication, node: NodeId) -> Option<&VolumeReplica> {
    replication
        .replicas
        .iter()
        .find(|replica| (replica.node, replica.pool) == (node, replication.pool))
}

/// As [`replica_on`], unless that replica is retiring.
fn lasting_on(replication: &Replication, node: NodeId) -> Option<&VolumeReplica> {
    replica_on(replication, node).filter(|replica| !replica.is_retiring)
}
