//! Words and caches what the loss of a node would do. The control plane computes that once for each revision of the state.

use std::sync::{Arc, Mutex, PoisonError};

use godwit_control_plane::plan::{self, Survival, survival};
use godwit_control_plane::state::State;
use godwit_proto::api::{Assessment, Protection};
use godwit_proto::cluster::{FailoverPolicy, Guest, RunIntent};
use godwit_proto::id::{GuestId, NodeId, Revision};
use godwit_system::size::bytes;

use crate::view::{named_guest, named_node};

/// The most VMs that a summary names.
const MAX_NAMED: usize = 5;

/// The latest result, and the revision that it is for.
type Cache<T> = Arc<Mutex<Option<(Revision, T)>>>;

#[derive(Clone, Default)]
pub(super) struct KnownSurvival {
    worst: Cache<Survival>,
    unprotected: Cache<Vec<GuestId>>,
    summary: Cache<Assessment>,
}

impl KnownSurvival {
    pub(super) fn of(&self, state: &State) -> Survival {
        cached(&self.worst, state, survival)
    }

    /// Whether the VMs would fail over, whichever node failed.
    pub(super) fn summary(&self, state: &State) -> Assessment {
        cached(&self.summary, state, |state| {
            let capacity = self.of(state);
            if capacity.worst.is_none() || !capacity.survives() {
                return capacity_summary(state, &capacity);
            }
            let hosts = state.hosts().map(|node| node.id);
            let hosts = hosts.filter(|node| state.holds_lease(*node));
            assess(state, &self.unprotected(state), hosts)
        })
    }

    /// Whether the VMs of `node` would fail over.
    pub(super) fn summary_of(&self, state: &State, node: NodeId) -> Assessment {
        let mut unprotected = self.unprotected(state);
        unprotected.retain(|id| started_on(state, node).any(|guest| guest.id == *id));
        assess(state, &unprotected, [node].into_iter())
    }

    /// The HA VMs that would not survive the loss of their node.
    pub(super) fn unprotected(&self, state: &State) -> Vec<GuestId> {
        let mut losses = plan::Protection::new(state);
        let is_unprotected = |guest: &&Guest| {
            guest.failover != FailoverPolicy::Never
                && protection(&mut losses, guest).is_some_and(|found| !found.survives_node_loss)
        };
        cached(&self.unprotected, state, |state| {
            state
                .guests()
                .filter(is_unprotected)
                .map(|guest| guest.id)
                .collect()
        })
    }
}

/// Whether a VM would survive the loss of its node; `None` unless it has one and should be running.
pub(super) fn protection(losses: &mut plan::Protection<'_>, guest: &Guest) -> Option<Protection> {
    let is_started = guest.intent == RunIntent::Running && guest.ownership.hosts().next().is_some();
    let summary = match is_started.then(|| losses.check(guest))? {
        Ok(()) if guest.standby().is_some_and(|standby| standby.is_armed) => Assessment::ok(
            "yes",
            "it would continue on its standby if its node failed now",
        ),
        Ok(()) => Assessment::ok("yes", "it would restart elsewhere if its node failed now"),
        Err(reason) => Assessment::warning("no", &reason),
    };
    Some(summary.into())
}

/// Whether the other nodes have the capacity for a failover. That alone is known of a state that is only planned.
pub(super) fn capacity_summary(state: &State, capacity: &Survival) -> Assessment {
    let Some(worst) = capacity.worst.map(|node| named_node(state, node).name) else {
        return Assessment::warning("not possible", "no node is ready");
    };
    if !capacity.survives() {
        let detail = format!(
            "if {worst} failed, there would be no capacity for {}: short by {} of memory",
            names(state, &capacity.homeless),
            bytes(capacity.missing_bytes)
        );
        return Assessment::warning("insufficient", &detail);
    }
    let has_ha_vms = state
        .guests()
        .any(|guest| guest.intent == RunIntent::Running && guest.failover != FailoverPolicy::Never);
    let detail = match (capacity.waiting.len(), has_ha_vms) {
        (0, true) => "the HA VMs of any one failed node fit elsewhere".into(),
        (0, false) => "no VM would be affected".into(),
        (waiting, _) => stay_down(&worst, waiting),
    };
    within_capacity(has_ha_vms, &detail)
}

/// Without HA VMs, "sufficient" would suggest that something fails over.
fn within_capacity(has_ha_vms: bool, detail: &str) -> Assessment {
    Assessment::ok(
        if has_ha_vms {
            "sufficient"
        } else {
            "no HA VMs"
        },
        detail,
    )
}

/// The loss of any one of `nodes`, whose `unprotected` HA VMs would not fail over.
fn assess(
    state: &State,
    unprotected: &[GuestId],
    nodes: impl Iterator<Item = NodeId>,
) -> Assessment {
    if let Some(first) = unprotected.first().and_then(|id| state.guest(*id)) {
        let reason = plan::survives_node_loss(state, first).err();
        let reason = reason.unwrap_or_default();
        let detail = match unprotected.len() {
            1 => format!("{} would not fail over: {reason}", first.meta.name),
            _ => format!(
                "{} would not fail over; {}: {reason}",
                names(state, unprotected),
                first.meta.name
            ),
        };
        return Assessment::warning("not possible", &detail);
    }
    let (mut has_ha_vms, mut worst) = (false, None);
    let last_replicas = plan::last_replicas(state);
    for node in nodes {
        if let Some(guests) = last_replicas.get(&node) {
            let (node, guests) = (named_node(state, node).name, names(state, guests));
            let detail = format!("if {node} failed, {guests} would have no working replica");
            return Assessment::warning("not possible", &detail);
        }
        let (ha, waiting): (Vec<_>, Vec<_>) =
            started_on(state, node).partition(|guest| guest.failover != FailoverPolicy::Never);
        has_ha_vms |= !ha.is_empty();
        worst = worst.max((!waiting.is_empty()).then_some((waiting.len(), node)));
    }
    let detail = match (worst, has_ha_vms) {
        (Some((waiting, node)), _) => stay_down(&named_node(state, node).name, waiting),
        (None, true) => "all running VMs would fail over".into(),
        (None, false) => "no VM would be affected".into(),
    };
    within_capacity(has_ha_vms, &detail)
}

fn started_on(state: &State, node: NodeId) -> impl Iterator<Item = &Guest> {
    state.guests_on(node).filter(move |guest| {
        guest.intent == RunIntent::Running && guest.ownership.hosts().next() == Some(node)
    })
}

fn stay_down(node: &str, count: usize) -> String {
    format!("if {node} failed, {count} of its VMs would be down until it returns")
}

fn names(state: &State, guests: &[GuestId]) -> String {
    let shown = guests.iter().take(MAX_NAMED);
    let mut shown = Vec::from_iter(shown.map(|id| named_guest(state, *id).name));
    shown.sort();
    match guests.len() - shown.len() {
        0 => shown.join(", "),
        more => format!("{} and {more} more", shown.join(", ")),
    }
}

fn cached<T: Clone>(cache: &Cache<T>, state: &State, compute: impl FnOnce(&State) -> T) -> T {
    let mut known = cache.lock().unwrap_or_else(PoisonError::into_inner);
    known.take_if(|(revision, _)| *revision != state.revision());
    let (_, value) = known.get_or_insert_with(|| (state.revision(), compute(state)));
    value.clone()
}
