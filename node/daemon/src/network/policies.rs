//! What the cluster's state means for the taps of some VMs (`docs/spec/firewall.md`).

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use godwit_control_plane::state::State;
use godwit_network::tap_filter::{Isolation, Policy, Rules, Separation, Source, Subnet, Tracking};
use godwit_network::{BRIDGE, Range};
use godwit_proto::cluster::{
    Guest, Labels, MachineNet, NatScope, Network, SecurityGroup, Traffic, TrafficSource,
    project_name,
};
use godwit_proto::id::{Epoch, GuestId, NodeId, SecurityGroupId};

use super::nat::addresses;

/// The inbound rules of a NIC, and its outbound ones if it has any.
type Directions = (Arc<Rules>, Option<Arc<Rules>>);

/// A copy of what matters, so that selectors are evaluated without the state's lock.
#[derive(Default)]
pub(crate) struct Policies {
    has_projects: bool,
    has_groups: bool,
    has_outbound_rules: bool,
    /// An older version could not remove the filters that track flows.
    can_track: bool,
    /// The subnets, if any is separate.
    scopes: BTreeMap<Range, NatScope>,
    /// The subnets with running VMs, whose own filters cover the moment of their start. Another may be part of a host's LAN.
    used: BTreeSet<Range>,
    /// The numbers of all NICs on the shared NAT networks.
    taken: BTreeSet<u16>,
    projects: HashMap<String, Project>,
    groups: HashMap<SecurityGroupId, SecurityGroup>,
    /// The VMs that the state knows, with their groups.
    known: HashMap<GuestId, Vec<SecurityGroupId>>,
    /// The node and the epoch of each one's owner.
    owners: HashMap<GuestId, (NodeId, Epoch)>,
    /// The rules of each combination of groups, on a NAT subnet or on a bridge.
    rules: HashMap<(Vec<SecurityGroupId>, Option<Range>), Directions>,
    subnets: BTreeMap<Range, Subnet>,
}

#[derive(Default)]
struct Project {
    /// The numbers of its NICs in each subnet.
    numbers: BTreeMap<Range, Arc<BTreeSet<u16>>>,
    vms: Vec<(Labels, Vec<[u8; 6]>)>,
}

/// Whether any VM is outside `default`.
pub(crate) fn has_projects(state: &State) -> bool {
    state
        .guests()
        .any(|guest| project_of(guest) != project_name::DEFAULT)
}

pub(crate) fn project_of(guest: &Guest) -> &str {
    project_name::project(&guest.meta.name)
}

impl Policies {
    /// Prepares the policies of `guests`. All others count as unknown.
    pub(crate) fn new(state: &State, guests: impl IntoIterator<Item = GuestId>) -> Self {
        let separate = state.networks().filter(|network| network.is_separate());
        let mut found = Self {
            has_projects: has_projects(state),
            has_groups: state.security_groups().next().is_some(),
            has_outbound_rules: state.security_groups().any(has_outbound_rule),
            can_track: state.has_level_5(),
            scopes: separate
                .map(|network| (Range::of_network(network), network.nat.scope))
                .collect(),
            ..Self::default()
        };
        let shared = Range::of(state.networks());
        if !found.scopes.is_empty() {
            found.scopes.insert(shared, NatScope::Shared);
            let running = state
                .guests()
                .filter(|vm| vm.ownership.hosts().next().is_some());
            let ids = BTreeSet::from_iter(
                running
                    .flat_map(|vm| &vm.template.networks)
                    .map(|nic| nic.network),
            );
            let used = ids
                .into_iter()
                .filter_map(|id| state.network(id))
                .filter(|network| network.is_separate());
            found.used = used.map(Range::of_network).chain([shared]).collect();
        }
        if !found.has_projects && !found.has_groups {
            return found;
        }
        for guest in guests.into_iter().filter_map(|id| state.guest(id)) {
            let ids = found.known.entry(guest.id).or_default();
            for group in state.security_groups_of(guest) {
                ids.push(group.id);
                found
                    .groups
                    .entry(group.id)
                    .or_insert_with(|| group.clone());
            }
            found.projects.entry(project_of(guest).into()).or_default();
            let owner = guest.ownership.runners().next();
            found.owners.extend(owner.map(|owner| (guest.id, owner)));
        }
        for guest in state.guests() {
            let mut project = found.projects.get_mut(project_of(guest));
            for (_, address) in addresses(state, guest) {
                let range = found
                    .scopes
                    .keys()
                    .copied()
                    .find(|range| range.contains(address))
                    .unwrap_or(shared);
                let number = (address.to_bits() & !range.mask().to_bits()) as u16;
                found.taken.extend((range == shared).then_some(number));
                if let Some(project) = &mut project {
                    Arc::make_mut(project.numbers.entry(range).or_default()).insert(number);
                }
            }
            if let Some(project) = project.filter(|_| !found.groups.is_empty()) {
                let macs = guest.template.networks.iter().map(|nic| nic.mac);
                project
                    .vms
                    .push((guest.labels().into_owned(), macs.collect()));
            }
        }
        found
    }

    /// The owner of a VM, if its process with this epoch still waits for it.
    pub(crate) fn source(&self, guest: GuestId, epoch: Epoch) -> Option<(NodeId, Epoch)> {
        self.owners
            .get(&guest)
            .copied()
            .filter(|owner| owner.1 < epoch)
    }

    /// The policy for a NIC of the VM with this ID and name. An unknown VM has no peers, and no rules if there are groups.
    pub(crate) fn of(&mut self, guest: GuestId, name: &str, net: &MachineNet) -> Policy {
        let project = project_name::project(name);
        let range = (net.bridge == BRIDGE).then(|| Range::from_stored(net.subnet.as_deref()));
        let subnet = range
            .filter(|_| self.has_groups || project != project_name::DEFAULT)
            .map(|range| (range, self.subnet(range, net)));
        let isolation = match &subnet {
            Some((range, subnet)) if project != project_name::DEFAULT => {
                let members = self
                    .projects
                    .get(project)
                    .and_then(|project| project.numbers.get(range));
                Isolation::Project(subnet.clone(), members.cloned().unwrap_or_default())
            }
            _ if range.is_some() && self.has_projects && net.filter.anti_spoofing => {
                Isolation::Unicast
            }
            _ => Isolation::None,
        };
        let rules = match self.known.get(&guest).cloned() {
            None => self
                .has_groups
                .then(|| (Arc::default(), self.has_outbound_rules.then(Arc::default))),
            Some(groups) if groups.is_empty() => None,
            Some(groups) => {
                let rules = self
                    .rules
                    .entry((groups, range))
                    .or_insert_with_key(|(ids, _)| {
                        let groups =
                            Vec::from_iter(ids.iter().filter_map(|id| self.groups.get(id)));
                        let vms = self
                            .projects
                            .get(project)
                            .map(|project| project.vms.as_slice());
                        resolve(&groups, vms.unwrap_or_default(), subnet.as_ref())
                    });
                Some(rules.clone())
            }
        };
        let (rules, outbound) = rules.unzip();
        Policy {
            is_nat: range.is_some(),
            unenforced_address: range
                .filter(|_| !net.filter.anti_spoofing)
                .and_then(|range| godwit_network::address(range, net.mac)),
            separation: range
                .and_then(|range| self.separation(range, net))
                .map(Arc::new),
            isolation,
            tracking: if self.can_track && rules.is_some() {
                Tracking::On
            } else {
                Tracking::Off
            },
            rules,
            outbound: outbound.flatten(),
            vlan: net.vlan,
        }
    }

    /// A separate network that the state lacks counts as private.
    fn separation(&self, range: Range, net: &MachineNet) -> Option<Separation> {
        let unknown = is_separate(net).then_some(NatScope::Private);
        Some(Separation {
            scope: self.scopes.get(&range).copied().or(unknown)?,
            range,
            others: self
                .used
                .iter()
                .copied()
                .filter(|other| *other != range)
                .collect(),
        })
    }

    fn subnet(&mut self, range: Range, net: &MachineNet) -> Subnet {
        let subnet = self
            .subnets
            .entry(range)
            .or_insert_with(|| match is_separate(net) {
                true => Subnet::separate(range),
                false => Subnet::new(range, &self.taken),
            });
        subnet.clone()
    }
}

fn is_separate(net: &MachineNet) -> bool {
    let [one, two, address @ ..] = net.mac;
    [one, two] == Network::SEPARATE_MAC_PREFIX
        && Range::from_stored(net.subnet.as_deref()).contains(address.into())
}

fn has_outbound_rule(group: &SecurityGroup) -> bool {
    group.rules.iter().any(|rule| rule.is_outbound)
}

/// `nat` is the NIC's subnet, unless it is bridged.
fn resolve(
    groups: &[&SecurityGroup],
    vms: &[(Labels, Vec<[u8; 6]>)],
    nat: Option<&(Range, Subnet)>,
) -> Directions {
    let mut selected = BTreeMap::<Vec<(&str, &str)>, Arc<[[u8; 6]]>>::new();
    let (mut inbound, mut outbound) = (Rules::new(), Rules::new());
    for rule in groups.iter().flat_map(|group| &group.rules) {
        let source = match (&rule.source, nat) {
            (TrafficSource::Any, _) => Source::Any,
            (TrafficSource::Block(address, length), _) => Source::Block(*address, *length),
            (TrafficSource::Nodes, Some((_, subnet))) => Source::Nodes(subnet.clone()),
            // It admits nobody, but still closes its UDP ports to others.
            (TrafficSource::Nodes | TrafficSource::Nobody, _) => Source::Nics(Arc::default()),
            (TrafficSource::Guests(selector), _) => {
                let macs = selected
                    .entry(selector.iter().collect())
                    .or_insert_with(|| {
                        let matching = vms.iter().filter(|(labels, _)| labels.matches(selector));
                        let sorted: BTreeSet<_> =
                            matching.flat_map(|(_, macs)| macs).copied().collect();
                        sorted.into_iter().collect()
                    });
                Source::Nics(macs.clone())
            }
        };
        let rules = if rule.is_outbound {
            &mut outbound
        } else {
            &mut inbound
        };
        rules.entry(source).or_default().insert(rule.traffic);
    }
    let is_restricted = !outbound.is_empty();
    for (gateway, length) in nat.iter().flat_map(|(range, _)| {
        [
            (IpAddr::from(range.gateway()), 32),
            (range.gateway6().into(), 128),
        ]
    }) {
        let dns = [Traffic::Tcp(53, 53), Traffic::Udp(53, 53)];
        outbound
            .entry(Source::Block(gateway, length))
            .or_default()
            .extend(dns);
    }
    (Arc::new(inbound), is_restricted.then(|| Arc::new(outbound)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_vm_that_the_replica_does_not_know_fails_closed() {
        let net = crate::fixtures::nic("net0", BRIDGE, godwit_network::mac(5));
        let (mut policies, id) = (Policies::default(), GuestId::from_bytes([1; 16]));
        assert!(!policies.of(id, "web", &net).restricts());
        let isolation = policies.of(id, "red/web", &net).isolation;
        assert!(matches!(isolation, Isolation::Project(_, members) if members.is_empty()));
        policies.has_groups = true;
        assert_eq!(policies.of(id, "web", &net).rules, Some(Arc::default()));
    }
}
