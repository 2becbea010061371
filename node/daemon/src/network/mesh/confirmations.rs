//! Notices the changes that other nodes' tap filters must know, and asks those nodes to confirm them (FWD-08).

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::time::Duration;
use std::{fs, io};

use godwit_control_plane::state::State;
use godwit_network::mesh::{Holds, Places};
use godwit_peers::peers::Peers;
use godwit_proto::id::{NodeId, Revision};
use godwit_proto::peer::PeerRequest;
use godwit_raft::Replica;
use serde::{Deserialize, Serialize};
use tokio::task::{JoinSet, block_in_place};
use tokio::time::{sleep, timeout};

use crate::network::kernel_tunnel::Status;
use crate::network::nat::addresses;
use crate::network::policies::{has_projects, project_of};
use crate::rpc::peer::{ask_for_document, peer_of};

const CONFIRM_WITHIN: Duration = Duration::from_secs(2);
const FIRST_PAUSE: Duration = Duration::from_millis(5);
/// In a cluster up to this size, all nodes are asked in advance, so that no migration waits for it.
const EAGER_NODES: usize = 16;
const FILE: &str = "confirmations.json";

/// For each address, hashes of its VM's identity, and of its labels and groups.
type Hashes = BTreeMap<Ipv4Addr, [u64; 2]>;

/// What tap filters depend on.
pub(super) struct FilterInputs {
    hashes: Hashes,
    revision: Revision,
    /// Whether anything is filtered, and traffic can outlive a daemon.
    is_enforced: bool,
}

impl FilterInputs {
    pub(super) fn of(state: &State) -> Self {
        let hasher = BuildHasherDefault::<DefaultHasher>::default();
        let has_groups = state.security_groups().next().is_some();
        let mut all = Hashes::new();
        for guest in state.guests() {
            for (mac, address) in addresses(state, guest) {
                let mut groups = Vec::new();
                if has_groups {
                    groups.extend(
                        state
                            .security_groups_of(guest)
                            .map(|group| (group.id, group.meta.revision)),
                    );
                }
                let owner = hasher.hash_one((guest.id, project_of(guest), mac));
                let policy = hasher.hash_one((guest.labels().iter().collect::<Vec<_>>(), groups));
                all.insert(address, [owner, policy]);
            }
        }
        Self {
            hashes: all,
            revision: state.revision(),
            is_enforced: state.has_level_4() && (has_groups || has_projects(state)),
        }
    }
}

/// What the next daemon needs, so that it neither lifts a hold nor interrupts other VMs. Without it, all VMs count as new.
#[derive(Default, Serialize, Deserialize)]
struct Record {
    hashes: Hashes,
    /// Counts changes. Revisions would not do, because a restart or a recovery can take them back.
    count: u64,
    /// The revision of the last change.
    revision: Revision,
    holds: Holds,
}

impl Record {
    /// Returns whether there is a change to store.
    fn observe(&mut self, inputs: FilterInputs) -> bool {
        let old = std::mem::replace(&mut self.hashes, inputs.hashes);
        if !inputs.is_enforced && inputs.revision >= self.revision {
            return !std::mem::take(&mut self.holds).changes.is_empty();
        }
        if old == self.hashes {
            return false;
        }
        self.count += 1;
        self.revision = self.revision.max(inputs.revision);
        self.holds
            .changes
            .retain(|address, _| self.hashes.contains_key(address));
        for (address, new) in &self.hashes {
            let old = old.get(address);
            if old != Some(new) {
                let changed = self.holds.changes.entry(*address).or_default();
                changed.policy = self.count;
                if old.is_none_or(|old| old[0] != new[0]) {
                    changed.owner = self.count;
                }
            }
        }
        true
    }

    /// The nodes that have yet to confirm a change of their VMs or this node's.
    fn unconfirmed(&self, places: &Places) -> BTreeSet<NodeId> {
        let mut latest = BTreeMap::<NodeId, u64>::new();
        for vm in places.guests() {
            if let Some(changed) = self.holds.changes.get(&vm.address) {
                for node in vm.at.iter().chain(&vm.next).chain(&vm.homes) {
                    let change = latest.entry(*node).or_default();
                    *change = changed.policy.max(*change);
                }
            }
        }
        let of = |node: &NodeId| latest.get(node).copied().unwrap_or(0);
        let common = match places.nodes().len() <= EAGER_NODES {
            true => latest.values().copied().max(),
            false => places.here().iter().map(of).max(),
        };
        let others = places
            .nodes()
            .keys()
            .filter(|node| !places.here().contains(node));
        others
            .copied()
            .filter(|node| !self.holds.knows(*node, of(node).max(common.unwrap_or(0))))
            .collect()
    }
}

pub(super) struct Confirmations {
    dir: PathBuf,
    replica: Replica,
    peers: Peers,
    record: Record,
    is_dirty: bool,
    /// Each returns the change that its node has confirmed.
    requests: JoinSet<(NodeId, Option<u64>)>,
}

impl Confirmations {
    pub(super) fn load(dir: PathBuf, replica: Replica, peers: Peers) -> Self {
        let json = fs::read(dir.join(FILE)).unwrap_or_default();
        let mut record: Record = serde_json::from_slice(&json).unwrap_or_default();
        record.holds.asked.clear();
        Self {
            dir,
            replica,
            peers,
            record,
            is_dirty: false,
            requests: JoinSet::new(),
        }
    }

    /// Adds the holds to `places`, which are from the same state as `inputs`.
    pub(super) fn restrict(&mut self, places: Places, inputs: FilterInputs) -> Places {
        let current = inputs.revision;
        self.is_dirty |= self.record.observe(inputs);
        let (count, revision) = (self.record.count, self.record.revision.min(current));
        for node in self.record.unconfirmed(&places) {
            if self.record.holds.asked.insert(node) {
                let confirmed = confirm(self.replica.clone(), self.peers.clone(), node, revision);
                self.requests.spawn(async move {
                    let is_confirmed = timeout(CONFIRM_WITHIN, confirmed).await.is_ok();
                    (node, is_confirmed.then_some(count))
                });
            }
        }
        if std::mem::take(&mut self.is_dirty)
            && let Err(error) = block_in_place(|| self.store())
        {
            tracing::warn!(%error, dir = %self.dir.display(), "cannot write {FILE}; a restart of the daemon may interrupt VM traffic");
            let _ = fs::remove_file(self.dir.join(FILE));
        }
        places.with_holds(self.record.holds.clone())
    }

    /// Waits until a node has confirmed or is overdue. It is safe to cancel.
    pub(super) async fn changed(&mut self) {
        let Some(first) = self.requests.join_next().await else {
            return std::future::pending().await;
        };
        let others = std::iter::from_fn(|| self.requests.try_join_next());
        let holds = &mut self.record.holds;
        for (node, confirmed) in std::iter::once(first).chain(others).flatten() {
            holds.asked.remove(&node);
            if let Some(change) = confirmed {
                holds.confirmed.insert(node, change);
                holds.overdue.remove(&node);
                self.is_dirty = true;
            } else if holds.overdue.insert(node) {
                tracing::info!(%node, "a node has not confirmed its filters; new and changed VMs have no traffic with it until it does");
                self.is_dirty = true;
            }
        }
    }

    /// No tunnel outlasts a power cut, so the file is not synced.
    fn store(&self) -> io::Result<()> {
        if !self.dir.exists() {
            fs::create_dir(&self.dir)?;
        }
        let new = self.dir.join(FILE).with_extension("new");
        fs::write(&new, serde_json::to_vec(&self.record)?)?;
        fs::rename(new, self.dir.join(FILE))
    }
}

/// Returns once the filters of `node` are as recent as `revision`.
async fn confirm(replica: Replica, peers: Peers, node: NodeId, revision: Revision) {
    let (mut pause, request) = (FIRST_PAUSE, PeerRequest::KernelTunnel);
    loop {
        let peer = replica.with_state(|state| peer_of(state, node));
        if let Ok(peer) = peer
            && let Ok(Status { filters, .. }) =
                ask_for_document(&peers, &peer, &request, CONFIRM_WITHIN / 2).await
            && filters >= revision
        {
            return;
        }
        sleep(pause).await;
        pause += pause / 2;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_changed_vm_is_held_until_a_node_confirms_even_across_a_restart() {
        let node = NodeId::from_bytes([1; 16]);
        let vms = [2, 3, 4].map(|number| Ipv4Addr::new(10, 86, 0, number));
        let inputs = |revision, hashes: [[u64; 2]; 3]| FilterInputs {
            hashes: vms.into_iter().zip(hashes).collect(),
            revision: Revision::new(revision),
            is_enforced: true,
        };
        let held = |record: &Record| vms.map(|vm| record.holds.blocks(node, vm));
        let mut record = Record::default();
        record.observe(inputs(1, [[0, 0]; 3]));
        assert_eq!(held(&record), [true; 3]);
        record.holds.confirmed.insert(node, record.count);
        // Unchanged, a reused address, and a changed group.
        let changed = [[0, 0], [1, 0], [0, 1]];
        record.observe(inputs(2, changed));
        record.holds.asked.insert(node);
        assert_eq!(held(&record), [false, true, false]);
        record.holds.overdue.insert(node);
        record = serde_json::from_slice(&serde_json::to_vec(&record).unwrap()).unwrap();
        for (revision, hashes) in [(1, [[0, 0]; 3]), (2, changed)] {
            record.observe(inputs(revision, hashes));
            assert_eq!(held(&record), [false, true, true]);
        }
        record.holds.confirmed.insert(node, record.count);
        assert_eq!(held(&record), [false; 3]);
    }
}
