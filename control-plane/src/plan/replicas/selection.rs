//! Selects the nodes that should have the replicas of a volume.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use godwit_proto::cluster::{
    FailoverPolicy, Fault, Guest, Node, ObjectRef, OperationState, Owner, Replication, SyncState,
    VmSnapshot, Volume,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{NodeId, Timestamp};

use super::{Group, Member, Planner, replica_fault, replica_on};
use crate::health;
use crate::plan::standby::standby_demand;
use crate::scheduler::{Amount, Demand, LocalVolume, Purpose, Rejection, check, check_node};
use crate::state::{State, as_restarted, millis_between};
use crate::volumes::{relatives, replicas_of, shares_blocks};

/// The most nodes whose rejections an error lists.
const MAX_CAUSES: usize = 8;
/// How long a volume or a replica counts as just created, in milliseconds. It only affects preferences and pacing.
const RECENT_MS: u64 = 60_000;

/// What replicas demand of each node.
#[derive(Default)]
pub(super) struct Load {
    copies: BTreeMap<NodeId, usize>,
    /// The groups with a replica on each node.
    groups: BTreeMap<NodeId, usize>,
    /// The VMs that may fail over from the first node to the second.
    standby: BTreeMap<(Option<NodeId>, NodeId), Amount>,
}

/// What a node has of a volume, the best first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Holding {
    Working,
    Behind,
    Incomplete,
    /// A replica that is retiring, or that a paused drain will move. It is kept rather than starting a new copy.
    Leaving,
    Nothing,
}

/// The criteria for a node, the most important first. The lowest rank is the best.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    is_secondary: bool,
    is_overdue: bool,
    is_apart_from_group: bool,
    prevents_failover: bool,
    /// Whether the VM needs a node for its standby, and this is none. A standby must be where the replicas are.
    prevents_standby: bool,
    holding: Holding,
    volumes_of_group: Reverse<usize>,
    cannot_run_vm: bool,
    shares_domain: bool,
    lacks_failover_capacity: bool,
    is_emulated: bool,
    /// Whether a new replica would find no relative to share blocks with.
    lacks_relative: bool,
    groups: usize,
    node: NodeId,
}

impl Load {
    pub(super) fn of(state: &State, groups: &[Group<'_>]) -> Self {
        let mut load = Self::default();
        for group in groups {
            for (volume, replication) in &group.volumes {
                let source = replication
                    .primary()
                    .filter(|primary| state.is_replica_working(primary));
                for replica in &replication.replicas {
                    load.count_replica(state, group, volume, replica.node);
                    // A copy that cannot advance, for example because an upload never finished, must not block others.
                    let can_advance = source
                        .is_some_and(|source| source.is_created || is_recent(state, replica.since));
                    if replica.sync == SyncState::New
                        && can_advance
                        && replica_fault(state, replica).is_none()
                    {
                        load.count_copy(volume, replica.node);
                    }
                }
            }
        }
        load
    }

    pub(super) fn copies(&self, node: NodeId) -> usize {
        self.copies.get(&node).copied().unwrap_or(0)
    }

    pub(super) fn count_copy(&mut self, volume: &Volume, target: NodeId) {
        for node in volume
            .node
            .filter(|source| *source != target)
            .into_iter()
            .chain([target])
        {
            *self.copies.entry(node).or_default() += 1;
        }
    }

    pub(super) fn count_replica(
        &mut self,
        state: &State,
        group: &Group<'_>,
        volume: &Volume,
        node: NodeId,
    ) {
        // Volumes that are created in a row are probably for one VM, and should not repel each other.
        let awaits_vm = group.guest.is_none() && is_recent(state, volume.meta.created);
        if awaits_vm
            || group
                .volumes
                .last()
                .is_none_or(|(last, _)| last.id != volume.id)
        {
            return;
        }
        *self.groups.entry(node).or_default() += 1;
        if let Some(guest) = group
            .guest
            .filter(|guest| guest.failover != FailoverPolicy::Never)
        {
            let standby = self.standby.entry((volume.node, node)).or_default();
            *standby = standby.plus(Amount::of_guest(&guest.template));
        }
    }
}

impl Planner<'_> {
    /// The nodes for the replicas of a volume. `shared` has those of the group's earlier volumes. If there are too few, the
    /// volume is recorded as blocked.
    pub(super) fn select(
        &mut self,
        group: &Group<'_>,
        member: Member<'_>,
        shared: &[NodeId],
    ) -> Vec<NodeId> {
        let (state, (volume, replication)) = (self.state, member);
        let wanted = usize::from(replication.wanted);
        let restarted = group.guest.map(as_restarted);
        let demand = restarted
            .as_ref()
            .map(|guest| Demand::new(state, state.inventory(), guest, Purpose::Start).unbound());
        let against_vm = |node| {
            demand.as_ref().map_or_else(Vec::new, |demand| {
                check(state, state.inventory(), demand, node)
            })
        };

        let prevents_standby = rejects_standby(state, group.guest, member);

        let existing = replication
            .replicas
            .iter()
            .filter(|one| one.pool == replication.pool && !self.is_vacated(group, one.node));
        let mut ranks: Vec<Rank> = existing
            .filter_map(|replica| state.node(replica.node))
            .map(|node| Rank {
                prevents_standby: prevents_standby(node),
                ..self.rank(group, member, shared, node, &against_vm(node))
            })
            .collect();
        let mut good = ranks
            .iter()
            .filter(|rank| !rank.is_overdue && !rank.prevents_failover);
        let is_complete = good.clone().count() >= wanted
            && good.any(|rank| !rank.prevents_standby)
            && shared
                .iter()
                .chain(&volume.node)
                .all(|node| replica_on(replication, *node).is_some());
        // One slot stays free for a migration.
        let has_slot = replication.replicas.len() + 1 < Replication::MAX_REPLICAS;
        let mut rejected = Vec::new();
        if !is_complete && has_slot {
            let others = state.nodes().filter(|node| {
                replica_on(replication, node.id).is_none() && !self.is_vacated(group, node.id)
            });
            let relatives = relatives(state, volume);
            for node in others {
                let against_vm = against_vm(node);
                let mut copies = relatives.iter().copied().flat_map(replicas_of);
                let rank = Rank {
                    prevents_standby: prevents_standby(node),
                    lacks_relative: !shares_blocks(state, node.id, replication.pool)
                        || copies.all(|one| one.node != node.id),
                    ..self.rank(group, member, shared, node, &against_vm)
                };
                let mut rejections = self.check_storage(group, member, node);
                // A node with a fault is no better than the replica that it would replace.
                if replication.replicas.len() >= wanted {
                    let faults = against_vm
                        .iter()
                        .filter(|one| matches!(one, Rejection::Unhealthy { .. }));
                    rejections.extend(faults.cloned());
                }
                rejections.extend(against_vm.into_iter().filter(|one| {
                    rank.prevents_failover && (group.is_stranded || is_permanent(one))
                }));
                match rejections.into_iter().next() {
                    None => ranks.push(rank),
                    Some(rejection) => rejected.push((node, rejection)),
                }
            }
        }

        let nodes = choose(state, ranks, wanted);
        if nodes.len() < wanted {
            self.record_no_node(group, member, &rejected);
        }
        nodes
    }

    /// A snapshot may only go where its VM's disks are, so it has no candidate until those have left a drained node.
    fn record_no_node(
        &mut self,
        group: &Group<'_>,
        member: Member<'_>,
        rejected: &[(&Node, Rejection)],
    ) {
        let (state, (volume, _)) = (self.state, member);
        if rejected.is_empty()
            && group
                .homes
                .iter()
                .flatten()
                .any(|home| self.is_vacated(group, *home))
            && let Some(ObjectRef::Snapshot(id)) = volume.holder
            && let Some(snapshot) = state.object::<VmSnapshot>(id)
        {
            self.plan.followers.insert(volume.id, snapshot.guest);
        } else {
            self.plan
                .blocked
                .insert(volume.id, no_node(member, rejected));
        }
    }

    fn rank(
        &self,
        group: &Group<'_>,
        (volume, replication): Member<'_>,
        shared: &[NodeId],
        node: &Node,
        against_vm: &[Rejection],
    ) -> Rank {
        let (state, node) = (self.state, node.id);
        let is_secondary = volume.node != Some(node);
        let of_group = group
            .volumes
            .iter()
            .filter_map(|(other, found)| Some((other.id, found.on(node)?.id)));
        let failover = group
            .guest
            .filter(|guest| is_secondary && guest.failover != FailoverPolicy::Never);
        let free = state.inventory().free(node).unwrap_or_default();
        let standby = self
            .load
            .standby
            .get(&(volume.node, node))
            .copied()
            .unwrap_or_default();
        let needed = failover
            .filter(|guest| guest.standby().is_none_or(|own| own.node != node))
            .map(|guest| standby.plus(Amount::of_guest(&guest.template)))
            .unwrap_or_default();
        let is_paused = state
            .drain_of(node)
            .is_some_and(|drain| drain.move_replicas && drain.state == OperationState::Paused);
        Rank {
            is_secondary,
            // One failing replica makes the node useless for the whole VM.
            is_overdue: of_group
                .clone()
                .any(|key| self.facts.overdue.contains(&key))
                || group.is_stranded && !state.holds_lease(node),
            is_apart_from_group: !shared.contains(&node),
            prevents_failover: failover.is_some()
                && against_vm
                    .iter()
                    .any(|one| group.is_stranded || is_permanent(one)),
            prevents_standby: false,
            holding: match replica_on(replication, node) {
                None => Holding::Nothing,
                Some(replica) if replica.is_retiring || is_paused => Holding::Leaving,
                Some(replica) if state.is_replica_working(replica) => Holding::Working,
                Some(replica) if replica.sync == SyncState::New => Holding::Incomplete,
                Some(_) => Holding::Behind,
            },
            volumes_of_group: Reverse(of_group.count()),
            cannot_run_vm: !against_vm.is_empty(),
            shares_domain: false,
            lacks_failover_capacity: needed.memory_mib > free.memory_mib
                || needed.cpu_milli > free.cpu_milli,
            is_emulated: state.inventory().is_in_software(node),
            lacks_relative: false,
            groups: self.load.groups.get(&node).copied().unwrap_or(0),
            node,
        }
    }

    /// Why `node` cannot store a new replica of the volume, and of those that will follow it there.
    fn check_storage(
        &self,
        group: &Group<'_>,
        (volume, _): Member<'_>,
        node: &Node,
    ) -> Vec<Rejection> {
        // A move to another pool needs a replica beside the primary, even on a cordoned node. A job's copy goes where the VM's is.
        let follows_vm = matches!(volume.holder, Some(ObjectRef::Job(_)))
            && group
                .homes
                .as_ref()
                .is_some_and(|homes| homes.contains(&node.id));
        let mut rejections = if volume.node == Some(node.id) || follows_vm {
            Vec::new()
        } else {
            check_node(node)
        };
        let following = group
            .volumes
            .iter()
            .skip_while(|(other, _)| other.id != volume.id);
        let copied: Vec<_> = following
            .filter(|(_, found)| replica_on(found, node.id).is_none())
            .filter_map(|(other, _)| LocalVolume::seeded(self.state, other, node.id))
            .collect();
        let missing = copied
            .iter()
            .filter(|one| !node.pools.contains(&one.pool))
            .filter_map(|one| self.state.pool(one.pool));
        rejections.extend(missing.map(|pool| Rejection::PoolUnreachable {
            pool: pool.meta.name.clone(),
        }));
        let fault = copied
            .iter()
            .find_map(|one| health::pool_fault(self.state, node.id, one.pool))
            .or_else(|| self.state.is_silent(node.id).then_some(Fault::Silent));
        rejections.extend(fault.map(|fault| Rejection::Unhealthy {
            fault: health::summary(self.state, fault),
        }));
        rejections.extend(self.space.rejections(self.state, &copied, node.id));
        rejections
    }
}

/// The best `wanted` nodes. Each choice changes what the next one needs.
fn choose(state: &State, mut ranks: Vec<Rank>, wanted: usize) -> Vec<NodeId> {
    let domain = |node| {
        state
            .node(node)
            .map(|node| &node.failure_domain)
            .filter(|name| !name.is_empty())
    };
    let mut nodes = Vec::new();
    while nodes.len() < wanted
        && let Some(best) = ranks.iter().min().copied()
    {
        nodes.push(best.node);
        ranks.retain(|rank| rank.node != best.node);
        for rank in &mut ranks {
            rank.shares_domain |=
                domain(best.node).is_some() && domain(rank.node) == domain(best.node);
            rank.prevents_standby &= best.prevents_standby;
        }
    }
    nodes
}

/// Tells whether a replica on a node would leave `guest` without the standby that it wants. Outages and maintenance do not
/// count, because they have their own waits before a disk is copied.
fn rejects_standby<'a>(
    state: &'a State,
    guest: Option<&'a Guest>,
    (volume, replication): Member<'a>,
) -> impl Fn(&Node) -> bool {
    let guest =
        guest.filter(|guest| guest.wants_standby() && guest.ownership.owner != Owner::Nobody);
    let demand = guest.map(|guest| standby_demand(state, state.inventory(), guest).unbound());
    move |node| {
        let Some((guest, demand)) = guest.zip(demand.as_ref()) else {
            return false;
        };
        if let Some(standby) = guest.standby() {
            return standby.node != node.id;
        }
        let is_behind = replica_on(replication, node.id)
            .is_some_and(|one| one.sync != SyncState::New && !state.is_replica_working(one));
        volume.node == Some(node.id)
            || !is_behind
                && check(state, state.inventory(), demand, node)
                    .iter()
                    .any(|one| {
                        !matches!(
                            one,
                            Rejection::NotReady { .. }
                                | Rejection::Cordoned { .. }
                                | Rejection::Draining
                                | Rejection::Unhealthy { .. }
                                | Rejection::MigrationLimit { .. }
                        )
                    })
    }
}

/// Whether a rejection is a property of the node, and does not depend on its state or on other VMs.
const fn is_permanent(rejection: &Rejection) -> bool {
    matches!(
        rejection,
        Rejection::CpuFeatures { .. }
            | Rejection::CpuLevel { .. }
            | Rejection::SoftwareVcpus { .. }
            | Rejection::NoTpm
            | Rejection::NoSecureBoot
            | Rejection::NoHyperv
            | Rejection::Label { .. }
            | Rejection::PoolUnreachable { .. }
            | Rejection::NoNetwork { .. }
            | Rejection::NodeAffinity { .. }
    )
}

fn is_recent(state: &State, time: Timestamp) -> bool {
    millis_between(time, state.now()) < RECENT_MS
}

fn no_node((volume, replication): Member<'_>, rejected: &[(&Node, Rejection)]) -> CodedError {
    let text = format!(
        "no other node can store a replica of volume {}",
        volume.meta.name
    );
    let mut error = CodedError::new(ErrorCode::Unschedulable, text);
    let causes = rejected.iter().take(MAX_CAUSES);
    error.causes = causes
        .map(|(node, rejection)| format!("{}: {rejection}", node.meta.name))
        .collect();
    let mut with_pools = rejected.iter().filter(|(node, _)| !node.pools.is_empty());
    let remedy = with_pools.find_map(|(node, rejection)| rejection.remedy(&node.meta.name));
    let remedy = remedy.unwrap_or_else(|| "add a node".into());
    error.with_fix(match replication.wanted {
        1 => remedy,
        _ => format!("{remedy}, or keep fewer replicas with `godwit volume set --replicas`"),
    })
}
