//! Keeps the filters of this node's taps current: project isolation, security groups and VLANs.

use std::collections::{HashMap, HashSet};
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::{Duration, Instant};

use godwit_control_plane::state::{State, Watch};
use godwit_network::tap_filter::{self, Policy, Tracking};
use godwit_proto::cluster::{DesiredState, MachineNet, ObjectRef};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{Epoch, GuestId, Revision};
use godwit_raft::Replica;
use rustix::io::Errno;
use tokio::sync::watch;
use tokio::task::block_in_place;
use tokio::time::sleep_until;

use super::{Guests, ProcessKey, net};
use crate::host::poll::next_poll;
use crate::network::policies::{Policies, has_projects};
use crate::threads::locked;
use crate::vms::agent::AgentLoop;

/// The pause between two looks at a state that changes all the time.
const PAUSE: Duration = Duration::from_millis(20);
/// How often to retry if nothing changes.
const RETRY: Duration = Duration::from_millis(500);

/// How long the tap of a VM that has arrived also takes high ports for replies (FWL-14). An idle flow expires as soon.
const LEARNING_TIME: Duration = Duration::from_secs(120);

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
    /// The taps that have not seen all flows of their VM, each with the end of that; `None` until the VM has arrived.
    learning: HashMap<String, Option<Instant>>,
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
        let mut policy = policies.of(self.guest, self.name, net);
        taps.learn(
            tap,
            &mut policy,
            self.epoch
                .is_some_and(|epoch| policies.awaits(self.guest, epoch)),
        );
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
        if !self.is_complete
            || self
                .learning
                .values()
                .flatten()
                .any(|end| *end <= Instant::now())
        {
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

    /// Lets `policy` accept untracked replies while the tap `is_waiting` for its VM, and for a while after that or after
    /// tracking has begun.
    fn learn(&mut self, tap: &str, policy: &mut Policy, is_waiting: bool) {
        let old = self.applied.get(tap).and_then(Option::as_ref);
        let was_untracked =
            old.is_some_and(|old| old.rules.is_some() && old.tracking == Tracking::Off);
        let (now, known) = (Instant::now(), self.learning.remove(tap));
        let end = match known {
            _ if policy.tracking == Tracking::Off => return,
            _ if is_waiting => None,
            Some(Some(end)) if end > now => Some(end),
            Some(None) => Some(now + LEARNING_TIME),
            None if was_untracked => Some(now + LEARNING_TIME),
            _ => return,
        };
        self.learning.insert(tap.into(), end);
        policy.tracking = Tracking::Learning;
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
) -> impl Future<Output = ()> {
    guests.firewall.replica.get_or_init(|| replica.clone());
    async move {
        let mut changes = replica.changes();
        let mut seen = Revision::default();
        loop {
            block_in_place(|| {
                let taps = guests.firewall.taps();
                let is_outdated = replica.with_state(|state| {
                    taps.is_outdated(state, std::mem::replace(&mut seen, state.revision()))
                });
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
        let mut present = HashSet::new();
        for ProcessKey(id, epoch) in processes {
            let Some(guest) = guests.get(&id) else {
                continue;
            };
            let nets = &guest.machine.nets;
            for (spec, net) in net::specs(id, epoch, &guest.machine).into_iter().zip(nets) {
                let mut policy = policies.of(id, &guest.name, net);
                taps.learn(&spec.tap, &mut policy, policies.awaits(id, epoch));
                taps.update(&spec.tap, net, nets, policy);
                present.insert(spec.tap);
            }
        }
        taps.applied.retain(|tap, _| present.contains(tap));
        taps.learning.retain(|tap, _| present.contains(tap));
        if taps.is_complete {
            self.firewall.revision.send_replace(seen);
        }
    }
}
