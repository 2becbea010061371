//! Chooses the voters: computes the next step from the current voters to the best ones.
//!
//! One, three or five members vote: as many as can, up to the configured maximum. A few more are
//! learners, and all other nodes are not members of the Raft group. An even number of voters
//! tolerates no more losses than the odd number below it, so it is never chosen. Voters are spread
//! over failure domains, and chosen only from members that are alive and have the log.
//!
//! [`next_step`] returns one change. The caller makes it and asks again. A change is one joint
//! commit, so a voter can be replaced in one step, and two voters are added or removed together.
//!
//! - A change that was begun is completed before anything else: the leader that began it may be
//!   gone.
//! - A node is a learner before it votes.
//! - No change leaves a majority of the new voters silent, and no change is proposed that the
//!   majority of the old voters cannot commit.
//! - A silent voter is replaced if a spare is available, and otherwise kept: with fewer voters the
//!   cluster would not tolerate more losses, unless two of five are silent.
//! - A leader hands over the lead before it loses its vote.
//!
//! This module is pure: the caller says which nodes are alive and have the log. It never removes a
//! node from the cluster: only an operator can decide that a node is gone for good.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use godwit_proto::id::NodeId;

/// The maximum number of voters. Each commit waits for a majority of them, so more would only cost
/// time.
pub const MAX_VOTERS: usize = 5;

/// The number of learners that are kept ready to replace a lost voter at once. The leader
/// replicates to each member, so all other nodes stay outside of the Raft group and fetch committed
/// entries.
pub const SPARES: usize = 4;
/// The maximum number of members when failure domains without a member are added.
const MAX_MEMBERS: usize = 16;

/// A node that was admitted to the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    /// The node's id.
    pub id: NodeId,
    /// The name of the group of nodes that fail together with this one. Empty if there is none.
    pub failure_domain: String,
    /// Whether the leader has heard from the node recently.
    pub is_alive: bool,
    /// Whether the node is leaving and should not vote any more.
    pub is_leaving: bool,
    /// Whether the node has the log, except for the last few entries.
    pub has_log: bool,
}

/// The facts that decide the next step.
#[derive(Clone, Copy, Debug)]
pub struct Situation<'a> {
    /// All admitted nodes. A voter that is not among them loses its vote.
    pub nodes: &'a [Node],
    /// The members of the Raft group: voters and learners.
    pub members: &'a BTreeSet<NodeId>,
    /// The current voters.
    pub voters: &'a BTreeSet<NodeId>,
    /// The leader, which is also the caller.
    pub leader: NodeId,
    /// The new set of voters, if a change of voters was begun and not completed.
    pub becoming: Option<&'a BTreeSet<NodeId>>,
    /// The configured maximum of voters, from 1 to [`MAX_VOTERS`]. An even number is rounded down.
    pub most: usize,
}

/// A change to the Raft group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Add these nodes as learners.
    AddLearners(BTreeSet<NodeId>),
    /// Make exactly these members the voters.
    SetVoters(BTreeSet<NodeId>),
    /// Hand the lead over to this voter, which then takes the next steps.
    TransferLeader(NodeId),
}

/// The next change, or `None` if there is nothing to improve or nothing can be done now.
#[must_use]
pub fn next_step(situation: &Situation<'_>) -> Option<Step> {
    if let Some(voters) = situation.becoming {
        return Some(Step::SetVoters(voters.clone()));
    }
    let newcomers = newcomers(situation);
    if !newcomers.is_empty() {
        return Some(Step::AddLearners(newcomers));
    }
    let board = Board::of(situation);
    if board.alive < majority(situation.voters.len()) {
        return None;
    }
    let voters = board.next_voters()?;
    // A leader that loses its vote hands over first. If no voter stays that could take over, it hands over afterward.
    let mut heirs = board.kept.intersection(&voters).copied();
    match heirs.next() {
        Some(heir) if !voters.contains(&situation.leader) => Some(Step::TransferLeader(heir)),
        _ => (voters != *situation.voters).then_some(Step::SetVoters(voters)),
    }
}

/// Nodes to add as learners, so that there are spares for lost voters and members in every failure
/// domain.
fn newcomers(situation: &Situation<'_>) -> BTreeSet<NodeId> {
    let usable = situation.nodes.iter().filter(|node| can_join(node));
    let (members, mut others): (Vec<&Node>, Vec<&Node>) =
        usable.partition(|node| situation.members.contains(&node.id));
    let learn = |node: &&&Node| !situation.voters.contains(&node.id);
    let mut spares = members.iter().filter(learn).count();
    let mut count = members.len();
    let mut domains: BTreeMap<&str, usize> = BTreeMap::new();
    for node in members {
        *domains.entry(&node.failure_domain).or_default() += 1;
    }
    let mut newcomers = BTreeSet::new();
    loop {
        let crowd = |node: &&Node| domains.get(node.failure_domain.as_str()).copied();
        let next = (others.iter().enumerate())
            .min_by_key(|(_, node)| (crowd(node).unwrap_or(0), node.id))
            .map(|(at, _)| at);
        let Some(next) = next.map(|at| others.swap_remove(at)) else {
            return newcomers;
        };
        let is_new_domain = !domains.contains_key(next.failure_domain.as_str());
        if spares >= SPARES && !(is_new_domain && count < MAX_MEMBERS) {
            return newcomers;
        }
        newcomers.insert(next.id);
        *domains.entry(&next.failure_domain).or_default() += 1;
        (spares, count) = (spares + 1, count + 1);
    }
}

/// The smallest majority of `count` voters.
const fn majority(count: usize) -> usize {
    count / 2 + 1
}

/// `count` if it is odd, otherwise the odd number below it.
const fn odd_below(count: usize) -> usize {
    count.saturating_sub(1) / 2 * 2 + 1
}

const fn can_join(node: &Node) -> bool {
    node.is_alive && !node.is_leaving
}

/// The voters and the candidates.
struct Board<'a> {
    leader: NodeId,
    domains: BTreeMap<NodeId, &'a str>,
    voters: &'a BTreeSet<NodeId>,
    /// Voters that are alive and stay.
    kept: BTreeSet<NodeId>,
    /// Voters that must lose their vote.
    leaving: BTreeSet<NodeId>,
    /// Voters that stay but are silent.
    silent: BTreeSet<NodeId>,
    /// Members that could vote but do not.
    spares: BTreeSet<NodeId>,
    /// The number of voters that are alive, including those that are leaving.
    alive: usize,
    most: usize,
}

impl<'a> Board<'a> {
    fn of(situation: &Situation<'a>) -> Self {
        let nodes = situation.nodes;
        let those = |is_so: &dyn Fn(&Node) -> bool| -> BTreeSet<NodeId> {
            nodes
                .iter()
                .filter(|node| is_so(node))
                .map(|node| node.id)
                .collect()
        };
        let votes = |node: &Node| situation.voters.contains(&node.id);
        let kept = those(&|node| votes(node) && can_join(node));
        let silent = those(&|node| votes(node) && !node.is_alive && !node.is_leaving);
        let staying: BTreeSet<NodeId> = kept.union(&silent).copied().collect();
        Self {
            leader: situation.leader,
            domains: nodes
                .iter()
                .map(|node| (node.id, node.failure_domain.as_str()))
                .collect(),
            voters: situation.voters,
            leaving: situation.voters.difference(&staying).copied().collect(),
            kept,
            silent,
            spares: those(&|node| {
                !votes(node)
                    && can_join(node)
                    && node.has_log
                    && situation.members.contains(&node.id)
            }),
            alive: those(&|node| votes(node) && node.is_alive).len(),
            most: odd_below(situation.most.clamp(1, MAX_VOTERS)),
        }
    }

    /// The voters after the next change.
    fn next_voters(&self) -> Option<BTreeSet<NodeId>> {
        let count = self.voters.len();
        let usable = self.kept.len() + self.spares.len();
        if usable == 0 {
            return None;
        }
        let goal = odd_below(usable.min(self.most));
        let is_sound = count % 2 == 1 && count <= self.most;
        if is_sound && let Some(swapped) = self.replace_one() {
            return Some(swapped);
        }
        if !is_sound || !self.leaving.is_empty() || self.is_better(goal) {
            return Some(self.choose(goal));
        }
        if goal > count {
            return Some(self.grow(count + 2));
        }
        Some(self.spread_better().unwrap_or_else(|| self.voters.clone()))
    }

    /// Whether `count` voters that are all alive tolerate more losses than the current voters.
    fn is_better(&self, count: usize) -> bool {
        let bears_now = self.alive.saturating_sub(majority(self.voters.len()));
        count < self.voters.len() && count - majority(count) > bears_now
    }

    /// The voters with one silent or leaving voter replaced.
    fn replace_one(&self) -> Option<BTreeSet<NodeId>> {
        // The leader is replaced last.
        let leaving = self.leaving.iter().filter(|id| **id != self.leader);
        let leads = self.leaving.get(&self.leader);
        let lost = *self.silent.iter().chain(leaving).chain(leads).next()?;
        let mut voters = self.voters.clone();
        voters.remove(&lost);
        let spare = self.best_spare(&voters)?;
        voters.insert(spare);
        Some(voters)
    }

    fn grow(&self, count: usize) -> BTreeSet<NodeId> {
        let mut voters = self.voters.clone();
        while voters.len() < count
            && let Some(spare) = self.best_spare(&voters)
        {
            voters.insert(spare);
        }
        voters
    }

    /// Chooses `count` voters that are alive and stay: first the leader, then current voters, then
    /// spares.
    fn choose(&self, count: usize) -> BTreeSet<NodeId> {
        let mut voters = BTreeSet::new();
        for group in [&BTreeSet::from([self.leader]), &self.kept, &self.spares] {
            let usable = |id: &NodeId| self.kept.contains(id) || self.spares.contains(id);
            let mut group: BTreeSet<NodeId> = group.iter().copied().filter(usable).collect();
            while voters.len() < count
                && let Some(next) = self.best(&voters, &group)
            {
                group.remove(&next);
                voters.insert(next);
            }
        }
        voters
    }

    /// The voters with one replaced, if that spreads them better over failure domains. The leader
    /// stays.
    fn spread_better(&self) -> Option<BTreeSet<NodeId>> {
        let now = self.crowding(self.voters);
        let others = self.kept.iter().filter(|id| **id != self.leader);
        let swaps = others.filter_map(|lost| {
            let mut voters = self.voters.clone();
            voters.remove(lost);
            let spare = self.best_spare(&voters)?;
            voters.insert(spare);
            Some((self.crowding(&voters), voters))
        });
        let (crowding, voters) = swaps.min()?;
        (crowding < now).then_some(voters)
    }

    fn best_spare(&self, beside: &BTreeSet<NodeId>) -> Option<NodeId> {
        self.best(beside, &self.spares)
    }

    /// The node of `group`, not in `beside` yet, that shares its failure domain with the fewest
    /// others.
    fn best(&self, beside: &BTreeSet<NodeId>, group: &BTreeSet<NodeId>) -> Option<NodeId> {
        let free = group.difference(beside).copied();
        free.min_by_key(|id| {
            let mut voters = beside.clone();
            voters.insert(*id);
            (self.crowding(&voters), *id)
        })
    }

    /// The number of pairs of voters that share a failure domain.
    fn crowding(&self, voters: &BTreeSet<NodeId>) -> usize {
        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        let domains = voters.iter().filter_map(|id| self.domains.get(id));
        for domain in domains.filter(|domain| !domain.is_empty()) {
            *counts.entry(domain).or_default() += 1;
        }
        counts.values().map(|count| count * (count - 1) / 2).sum()
    }
}
