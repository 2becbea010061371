//! Whether a VM would restart elsewhere if its node were lost right now.

use std::collections::BTreeMap;

use godwit_proto::cluster::{FailoverPolicy, Guest, Owner, RunIntent};
use godwit_proto::id::{GuestId, NodeId};

use super::horizon::Horizon;
use super::node_loss::Losses;
use crate::scheduler::{Demand, Purpose, Rejection, bindings, check, common_nodes};
use crate::state::State;

/// Checks whether a VM would restart on another node if its node were lost right now. Use [`Protection`] for many VMs.
///
/// # Errors
/// The reason why it would not, as a phrase.
pub fn survives_node_loss(state: &State, guest: &Guest) -> Result<(), String> {
    Protection::new(state).check(guest)
}

/// [`survives_node_loss`] for many VMs. It simulates the loss of each node only once.
#[derive(Debug)]
pub struct Protection<'a> {
    state: &'a State,
    unplaced: BTreeMap<NodeId, BTreeMap<GuestId, String>>,
}

impl<'a> Protection<'a> {
    /// Nothing is simulated yet.
    #[must_use]
    pub const fn new(state: &'a State) -> Self {
        Self {
            state,
            unplaced: BTreeMap::new(),
        }
    }

    /// See [`survives_node_loss`].
    ///
    /// # Errors
    /// The reason why the VM would not restart.
    pub fn check(&mut self, guest: &Guest) -> Result<(), String> {
        let state = self.state;
        if guest.failover == FailoverPolicy::Never {
            return Err("failover is not enabled".into());
        }
        let node = match (guest.intent, guest.ownership.owner) {
            (RunIntent::Running, Owner::Node { node, .. }) => node,
            (RunIntent::Running, Owner::Moving(handoff)) => handoff.source,
            _ => return Err("the VM is not running".into()),
        };
        if state.ha_pause().is_some() {
            return Err("HA is paused".into());
        }
        check_volumes(state, guest, node)?;
        if !keeps_quorum(state, node) {
            return Err("the cluster would lose its quorum; it needs three nodes that are up, and one may be a witness".into());
        }
        if guest.observed.generation < guest.leased_from {
            return Err("its node has not yet confirmed that failover is enabled".into());
        }
        let unplaced = self
            .unplaced
            .entry(node)
            .or_insert_with(|| unplaced(state, node));
        unplaced.get(&guest.id).cloned().map_or(Ok(()), Err)
    }
}

fn check_volumes(state: &State, guest: &Guest, lost: NodeId) -> Result<(), String> {
    let bindings = bindings(state, guest);
    let survives = |node: NodeId| node != lost && state.holds_lease(node);
    if bindings.is_empty() || common_nodes(&bindings).any(survives) {
        return Ok(());
    }
    if let Some(reason) = forbidden_elsewhere(state, guest, survives) {
        return Err(reason);
    }
    let single = bindings
        .iter()
        .find(|binding| !binding.nodes.iter().copied().any(survives));
    Err(
        match single.and_then(|binding| state.volume(binding.volume)) {
            Some(volume) => format!(
                "volume {} has no in-sync replica on another node that is up",
                volume.meta.name
            ),
            None => "no other node has in-sync replicas of all of its volumes".into(),
        },
    )
}

/// Says so if the VM's rules or labels exclude all `others`, which therefore get no replicas.
fn forbidden_elsewhere(
    state: &State,
    guest: &Guest,
    others: impl Fn(NodeId) -> bool,
) -> Option<String> {
    let demand = Demand::new(state, state.inventory(), guest, Purpose::Start).unbound();
    let mut reason = None;
    for node in state.hosts().filter(|node| others(node.id)) {
        let mut rejections = check(state, state.inventory(), &demand, node).into_iter();
        let rule = rejections.find(|one| {
            matches!(
                one,
                Rejection::Label { .. } | Rejection::NodeAffinity { .. }
            )
        })?;
        reason.get_or_insert_with(|| {
            format!("it may run on no other node; {}: {rule}", node.meta.name)
        });
    }
    reason
}

/// The state does not list the voters, so this assumes those that [`voters`](crate::voters) converges to: only the leader
/// below three nodes, and otherwise nodes that are up. Workers do not count.
fn keeps_quorum(state: &State, lost: NodeId) -> bool {
    let candidates = state.nodes().filter(|node| !node.id.is_worker());
    let others = candidates
        .clone()
        .filter(|node| node.id != lost && state.holds_lease(node.id));
    match candidates.take(3).count() {
        ..3 => state.leader().is_some_and(|leader| leader != lost),
        _ => others.take(2).count() == 2,
    }
}

/// The VMs of a node for which a failover would find no capacity, with the reason.
fn unplaced(state: &State, node: NodeId) -> BTreeMap<GuestId, String> {
    let (mut inventory, mut moved) = (state.inventory().clone(), BTreeMap::new());
    // The loss would abort the migrations from the node.
    for guest in state.guests_on(node) {
        if let Owner::Moving(handoff) = guest.ownership.owner
            && handoff.source == node
        {
            let mut back = guest.clone();
            back.ownership.owner = Owner::Node {
                node,
                epoch: handoff.epoch,
            };
            inventory.remove_guest(guest);
            inventory.add_guest(&back);
            moved.insert(guest.id, back);
        }
    }
    let mut reasons = BTreeMap::new();
    Losses::new(state, inventory, &moved, Horizon::default()).explained(
        node,
        |inventory, demand, guest| {
            let others = state
                .nodes()
                .filter(|other| other.id != node && demand.has_volumes_on(other.id));
            let rejected = others.map(|other| (other, check(state, inventory, demand, other)));
            let closest = rejected
                .min_by_key(|(other, rejections)| (!inventory.is_open(other.id), rejections.len()));
            let detail = closest.and_then(|(other, rejections)| {
                Some(format!(
                    "; node {}: {}",
                    other.meta.name,
                    rejections.first()?
                ))
            });
            reasons.insert(
                guest.id,
                format!("no other node could run it{}", detail.unwrap_or_default()),
            );
        },
    );
    reasons
}
