//! Keeps the filters of this node's taps current: project isolation, security groups and VLANs.

use std::collections::{HashMap, HashSet};
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::{Duration, Instant};

use godwit_control_plane::state::{State, Watch};
use godwit_network::tap_filter::{self, Flows, Policy, Tracking};
use godwit_peers::peers::Peers;
use godwit_proto::cluster::{DesiredState, MachineNet, ObjectRef};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{Epoch, GuestId, Revision};
use godwit_proto::peer::FlowQuery;
use godwit_raft::Replica;
use rustix::io::Errno;
use tokio::sync::watch;
use tokio::task::block_in_place;
use tokio::time::sleep_until;

use super::flow_transfer::{self, Cluster, FlowTables, NicKey, Runner};
use super::{Guests, ProcessKey, net};
use crate::host::poll::next_poll;
use crate::network::policies::{Policies, has_projects};
use crate::threads::locked;
use crate::vms::agent::AgentLoop;

/// The pause between two looks at a state that changes all the time.
const PAUSE: Duration = Duration::from_millis(20);
/// How often to retry if nothing changes.
const RETRY: Duration = Duration::from_millis(500);

/// The policies of this node's taps.
#[derive(Default)]
pub(super) struct Firewall {
    replica: OnceLock<Replica>,
    /// Locked from before the state is read until a policy is applied, so that none replaces a newer one.
    taps: Mutex<Taps>,
    revision: watch::Sender<Revision>,
    pub(super) addresses: super::seen_addresses::SeenAddresses,
}

#[derive(Default)]
struct Taps {
    /// `None` after a failure.
    applied: HashMap<String, Option<Policy>>,
    /// The revision that the replica must reach. After a restart, it is older than the filters that the taps have.
    floor: Option<Revision>,
    /// Whether the last refresh has covered every tap.
    is_complete: bool,
    /// The taps that began to track the flows of a running VM, each with the time by which it has seen all (FWL-10).
    learning: HashMap<String, Instant>,
    flows: FlowTables,
    /// Those of the last refresh.
    processes: Vec<ProcessKey>,
}

/// The VM for which a tap is created.
#[derive(Clone, Copy)]
pub(super) struct TapOwner<'a> {
    pub(super) firewall: &'a Firewall,
    pub(super) guest: GuestId,
    /// The epoch of its process; `None` for a NIC that is new to the VM.
    pub(super) epoch: Option<Epoch>,
    pub(super) name: &'a str,
}

impl TapOwner<'_> {
    /// Applies the policy of `net` to its new tap, and returns whether that restricts anything.
    pub(super) fn restrict(self, tap: &str, net: &MachineNet) -> Result<bool, CodedError> {
        let mut taps = self.firewall.taps();
        let policies = self.firewall.replica.get().map(|replica| {
            replica
                .with_state(|state| Policies::new(state, taps.trusts(state).then_some(self.guest)))
        });
        let mut policies = policies.unwrap_or_default();
        let policy = policies.of(self.guest, self.name, net);
        let is_restricted = policy.restricts();
        taps.is_complete = false;
        // A refresh may have found the tap already.
        let old = taps
            .applied
            .insert(tap.into(), None)
            .is_none()
            .then(Policy::default);
        policy.apply(tap, net.mac, old.as_ref()).map_err(|error| {
            let text = format!(
                "NIC {}: cannot apply its isolation, security groups or VLAN: {error}",
                net.id
            );
            CodedError::new(ErrorCode::Tap, text)
                .with_fix("load the kernel modules sch_ingress and cls_bpf on the node; a VLAN or a security group also needs Linux 5.8 with the bpf system call")
        })?;
        taps.applied.insert(tap.into(), Some(policy));
        if let Some(epoch) = self.epoch {
            let source = policies.source(self.guest, epoch);
            taps.share_flows((self.guest, epoch, net.mac), tap, source, true);
        }
        Ok(is_restricted)
    }
}

impl Firewall {
    /// The MTU that the NICs of a NAT network are told.
    pub(super) fn nat_mtu(&self, net: &MachineNet) -> u16 {
        let options = self.replica.get().and_then(|replica| {
            replica.with_state(|state| {
                let found = state
                    .networks()
                    .find(|network| network.bridge == net.bridge && network.subnet == net.subnet);
                found.map(|network| network.nat)
            })
        });
        options.unwrap_or_default().effective_mtu()
    }

    fn taps(&self) -> MutexGuard<'_, Taps> {
        locked(&self.taps)
    }
}

impl Taps {
    fn trusts(&self, state: &State) -> bool {
        self.floor.is_some_and(|floor| state.revision() >= floor)
    }

    /// Whether the changes after `seen` can affect a tap.
    fn is_outdated(&self, state: &State, seen: Revision) -> bool {
        if !self.is_complete || self.learning.values().any(|end| *end <= Instant::now()) {
            return true;
        }
        let matters = |object| {
            matches!(
                object,
                ObjectRef::Guest(_) | ObjectRef::SecurityGroup(_) | ObjectRef::Network(_)
            )
        };
        let has_changed = || match state.changes_since(seen, usize::MAX) {
            Watch::Changes { changes, .. } => changes.iter().any(|change| matters(change.object)),
            Watch::Resync { .. } => true,
        };
        let mut applied = self.applied.values();
        let is_untracked =
            |policy: &Policy| policy.rules.is_some() && policy.tracking == Tracking::Off;
        state.has_level_5() && applied.clone().flatten().any(is_untracked)
            || !self.applied.is_empty()
                && has_changed()
                && (applied.any(|policy| policy.as_ref().is_none_or(Policy::restricts))
                    || state.security_groups().next().is_some()
                    || state
                        .networks()
                        .any(godwit_proto::cluster::Network::is_separate)
                    || has_projects(state))
    }

    /// Lets `policy` go on accepting untracked replies for a while after tracking has begun.
    fn learn(&mut self, tap: &str, policy: &mut Policy) {
        let old = self.applied.get(tap).and_then(Option::as_ref);
        let was_untracked =
            old.is_some_and(|old| old.rules.is_some() && old.tracking == Tracking::Off);
        let (now, known) = (Instant::now(), self.learning.remove(tap));
        let end = known.or(was_untracked.then(|| now + Flows::TIMEOUT));
        if let Some(end) = end.filter(|end| *end > now && policy.tracking != Tracking::Off) {
            self.learning.insert(tap.into(), end);
            policy.tracking = Tracking::Learning;
        }
    }

    /// Offers the flows of a tap to other nodes, and fetches those of `source`. Returns whether it tracks any.
    fn share_flows(
        &mut self,
        key: NicKey,
        tap: &str,
        source: Option<Runner>,
        has_changed: bool,
    ) -> bool {
        let is_tracked = self.directions(tap).is_some_and(|[inbound, _]| inbound);
        if is_tracked {
            self.flows.update(key, tap, source, has_changed);
        }
        is_tracked
    }

    /// Which of a tap's directions have a table of flows.
    fn directions(&self, tap: &str) -> Option<[bool; 2]> {
        let policy = self.applied.get(tap)?.as_ref()?;
        (policy.tracking != Tracking::Off)
            .then(|| [policy.rules.is_some(), policy.outbound.is_some()])
    }

    fn update(&mut self, tap: &str, net: &MachineNet, all: &[MachineNet], policy: Policy) {
        let known = self.applied.remove(tap);
        let old = known.as_ref().and_then(Option::as_ref);
        let apply = || -> io::Result<()> {
            if policy.restricts()
                && old.is_none_or(|old| !old.restricts())
                && tap_filter::remove_old_filter(tap)?
            {
                net::filter(tap, net, all).map_err(|error| io::Error::other(error.to_string()))?;
            }
            policy.apply(tap, net.mac, old)
        };
        match apply() {
            Ok(()) => {
                self.applied.insert(tap.into(), Some(policy));
            }
            // The tap is gone, or gets its policy when it is created.
            Err(error) if Errno::from_io_error(&error) == Some(Errno::NODEV) => {}
            Err(error) => {
                if known != Some(None) {
                    tracing::error!(%error, tap, "cannot update the isolation and security groups of a VM; retrying");
                }
                self.applied.insert(tap.into(), None);
                self.is_complete = false;
            }
        }
    }
}

/// Follows the state as long as the daemon runs. Taps keep their filters while no daemon runs.
pub(crate) fn run(
    guests: Arc<Guests>,
    agent: Arc<AgentLoop>,
    replica: Replica,
    peers: Peers,
) -> impl Future<Output = ()> {
    guests.firewall.taps().flows.cluster = Some(Cluster {
        replica: replica.clone(),
        peers,
        runtime: tokio::runtime::Handle::current(),
    });
    guests.firewall.replica.get_or_init(|| replica.clone());
    async move {
        let mut changes = replica.changes();
        let mut seen = Revision::default();
        loop {
            block_in_place(|| {
                let mut taps = guests.firewall.taps();
                taps.flows.expire();
                let is_outdated = replica.with_state(|state| {
                    taps.is_outdated(state, std::mem::replace(&mut seen, state.revision()))
                });
                // A tap's flows come and go with its process, which the state does not show.
                let is_outdated = is_outdated
                    || !taps.flows.is_empty() && !guests.processes().keys().eq(&taps.processes);
                drop(taps);
                if is_outdated {
                    guests.refresh_firewall(&agent, &replica, seen);
                } else {
                    guests.firewall.revision.send_replace(seen);
                }
            });
            let next_look = tokio::time::Instant::now() + PAUSE;
            tokio::select! {
                () = next_poll(RETRY) => {}
                changed = changes.changed() => if changed.is_err() { return },
            }
            if tokio::time::Instant::now() < next_look {
                sleep_until(next_look).await;
            }
        }
    }
}

impl Guests {
    /// The revision that the filters of all taps have reached. It is 0 until the replica has caught up with the leader.
    pub(crate) fn filter_revision(&self) -> watch::Receiver<Revision> {
        self.firewall.revision.subscribe()
    }

    /// The UDP flows of a NIC, for the node that waits for its VM. It blocks.
    pub(crate) fn export_flows(&self, query: &FlowQuery) -> Result<String, CodedError> {
        let flows = self.firewall.taps().flows.find(query);
        flow_transfer::export(flows, query)
    }

    fn refresh_firewall(&self, agent: &AgentLoop, replica: &Replica, seen: Revision) {
        let mut taps = self.firewall.taps();
        taps.is_complete = false;
        // The NICs are taken from what the agent has acted on, because the replica can lag behind that.
        let Some(DesiredState {
            revision, guests, ..
        }) = agent.desired_state()
        else {
            return;
        };
        taps.floor.get_or_insert(revision);
        let guests: HashMap<_, _> = guests.iter().map(|guest| (guest.id, guest)).collect();
        let found = replica.with_state(|state| {
            taps.trusts(state)
                .then(|| Policies::new(state, guests.keys().copied()))
        });
        let Some(mut policies) = found else {
            return;
        };
        taps.is_complete = true;
        let processes: Vec<_> = self.processes().keys().copied().collect();
        taps.processes.clone_from(&processes);
        let (mut present, mut tracked) = (HashSet::new(), HashSet::new());
        for ProcessKey(id, epoch) in processes {
            let Some(guest) = guests.get(&id) else {
                continue;
            };
            let nets = &guest.machine.nets;
            for (spec, net) in net::specs(id, epoch, &guest.machine).into_iter().zip(nets) {
                let mut policy = policies.of(id, &guest.name, net);
                taps.learn(&spec.tap, &mut policy);
                let before = taps.directions(&spec.tap);
                taps.update(&spec.tap, net, nets, policy);
                let (source, has_changed) = (
                    policies.source(id, epoch),
                    before != taps.directions(&spec.tap),
                );
                if taps.share_flows((id, epoch, net.mac), &spec.tap, source, has_changed) {
                    tracked.insert(spec.tap.clone());
                }
                present.insert(spec.tap);
            }
        }
        taps.applied.retain(|tap, _| present.contains(tap));
        taps.learning.retain(|tap, _| present.contains(tap));
        taps.flows.retain(|tap| tracked.contains(tap));
        if taps.is_complete {
            self.firewall.revision.send_replace(seen);
        }
    }
}
