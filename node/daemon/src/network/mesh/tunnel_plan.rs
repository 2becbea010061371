//! Decides which tunnels of the forwarder to open and to close.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use godwit_network::forwarder::TunnelStatus;
use godwit_proto::id::NodeId;

/// With more peers, a tunnel is opened only when there is traffic for it.
const EAGER_PEERS: usize = 64;
/// The time for both ends to learn the same state, and to confirm a new tunnel.
const SETTLE_TIME: Duration = Duration::from_secs(10);
/// The age at which a tunnel that does not work is replaced. The other end may have lost it.
const RETRY_AGE: Duration = Duration::from_secs(30);
const RENEWAL_AGE: Duration = Duration::from_secs(1800);
/// The age at which a tunnel of a superseded certificate ends without a replacement, like a stream between daemons.
const SUPERSEDED_AGE: Duration = Duration::from_secs(3600);

#[derive(Debug, Default)]
pub(super) struct TunnelPlan {
    pub(super) open: Vec<NodeId>,
    pub(super) close: Vec<u64>,
    /// The nodes with a working tunnel.
    pub(super) direct: BTreeSet<NodeId>,
    /// The nodes whose daemon has just agreed to a tunnel that does not work.
    pub(super) blocked: Vec<NodeId>,
}

/// `peers` are the members that share the network with this node, with their current [`TunnelStatus::generations`].
/// `relayed` are those whose frames the daemon has carried lately.
pub(super) fn plan(
    tunnels: &[TunnelStatus],
    peers: &BTreeMap<NodeId, [u32; 2]>,
    relayed: &BTreeSet<NodeId>,
) -> TunnelPlan {
    let mut plan = TunnelPlan::default();
    let mut by_node = BTreeMap::<_, Vec<_>>::new();
    for tunnel in tunnels {
        by_node.entry(tunnel.node).or_default().push(tunnel);
        if !peers.contains_key(&tunnel.node) && tunnel.age >= SETTLE_TIME {
            plan.close.push(tunnel.id);
        }
    }
    for (node, generations) in peers {
        let tunnels = by_node.remove(node).unwrap_or_default();
        let is_current = |tunnel: &TunnelStatus| {
            tunnel.generations == *generations
                && tunnel.age < RENEWAL_AGE
                && (tunnel.is_up || tunnel.age < RETRY_AGE)
        };
        let is_needed = peers.len() <= EAGER_PEERS || relayed.contains(node) || !tunnels.is_empty();
        if is_needed && !tunnels.iter().any(|tunnel| is_current(tunnel)) {
            plan.open.push(*node);
        }
        let mut settled = tunnels
            .iter()
            .filter(|tunnel| is_current(tunnel) && tunnel.age >= SETTLE_TIME);
        if tunnels.iter().any(|tunnel| tunnel.is_up) {
            plan.direct.insert(*node);
        } else if settled.clone().count() > 0 {
            plan.blocked.push(*node);
        }
        let has_replacement = settled.any(|tunnel| tunnel.is_up);
        let ended = tunnels.iter().filter(|tunnel| {
            let is_revoked = tunnel.generations != *generations && tunnel.age >= SUPERSEDED_AGE;
            is_revoked || has_replacement && !is_current(tunnel)
        });
        plan.close.extend(ended.map(|tunnel| tunnel.id));
    }
    plan
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::node;

    /// A tunnel to node 1, whose ID is its age in seconds.
    fn tunnel((age, generation, is_up): (u64, u32, bool)) -> TunnelStatus {
        TunnelStatus {
            id: age,
            node: node(1),
            generations: [0, generation],
            age: Duration::from_secs(age),
            is_up,
        }
    }

    #[test]
    fn a_tunnel_is_closed_only_after_its_replacement_works_or_its_certificate_is_superseded() {
        for (tunnels, opens, closed, is_blocked) in [
            (vec![], true, vec![], false),
            (vec![(20, 1, true), (21, 1, true)], false, vec![], false),
            // The other daemon is down.
            (vec![(90_000, 1, true)], true, vec![], false),
            (vec![(1900, 1, true), (5, 1, true)], false, vec![], false),
            (vec![(1900, 1, true), (15, 1, false)], false, vec![], false),
            (
                vec![(1900, 1, true), (15, 1, true)],
                false,
                vec![1900],
                false,
            ),
            // A renewed certificate.
            (vec![(60, 0, true)], true, vec![], false),
            (vec![(60, 0, true), (15, 1, true)], false, vec![60], false),
            (vec![(3600, 0, true)], true, vec![3600], false),
            // A firewall.
            (vec![(5, 1, false)], false, vec![], false),
            (vec![(15, 1, false)], false, vec![], true),
            (vec![(30, 1, false)], true, vec![], false),
        ] {
            let tunnels: Vec<_> = tunnels.into_iter().map(tunnel).collect();
            let plan = plan(&tunnels, &[(node(1), [0, 1])].into(), &BTreeSet::new());
            assert_eq!(
                (!plan.open.is_empty(), plan.close, !plan.blocked.is_empty()),
                (opens, closed, is_blocked),
                "{tunnels:?}"
            );
        }
    }

    #[test]
    fn a_removed_node_loses_its_tunnel_and_a_large_cluster_opens_them_on_demand() {
        let peers = (2..100).map(|number| (node(number), [0, 0])).collect();
        let plan = plan(&[tunnel((15, 0, true))], &peers, &[node(1), node(7)].into());
        assert_eq!((plan.open, plan.close), (vec![node(7)], vec![15]));
    }
}
