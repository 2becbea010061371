//! What the cluster's state means for the taps of some VMs (`docs/spec/firewall.md`).

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use godwit_control_plane::state::State;
use godwit_network::tap_filter::{Isolation, Policy, Rules, Source, Subnet};
use godwit_network::{BRIDGE, Range};
use godwit_proto::cluster::{
    Guest, Labels, MachineNet, SecurityGroup, TrafficSource, project_name,
};
use godwit_proto::id::{GuestId, SecurityGroupId};

use super::nat::addresses;

/// A copy of what matters, so that selectors are evaluated without the state's lock.
#[derive(Default)]
pub(crate) struct Policies {
    has_projects: bool,
    has_groups: bool,
    /// The numbers of all NICs on the NAT network.
    taken: BTreeSet<u16>,
    projects: HashMap<String, Project>,
    groups: HashMap<SecurityGroupId, SecurityGroup>,
    /// The VMs that the state knows, with their groups.
    known: HashMap<GuestId, Vec<SecurityGroupId>>,
    /// The rules of each combination of groups, on the NAT network or not.
    rules: HashMap<(Vec<SecurityGroupId>, bool), Arc<Rules>>,
    subnet: Option<Subnet>,
}

#[derive(Default)]
struct Project {
    numbers: Arc<BTreeSet<u16>>,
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
        let mut found = Self {
            has_projects: has_projects(state),
            has_groups: state.security_groups().next().is_some(),
            ..Self::default()
        };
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
        }
        for guest in state.guests() {
            let nics = addresses(state, guest);
            let numbers = nics
                .iter()
                .map(|(mac, _)| u16::from_be_bytes([mac[4], mac[5]]));
            found.taken.extend(numbers.clone());
            let Some(project) = found.projects.get_mut(project_of(guest)) else {
                continue;
            };
            Arc::make_mut(&mut project.numbers).extend(numbers);
            if !found.groups.is_empty() {
                let macs = guest.template.networks.iter().map(|nic| nic.mac);
                project
                    .vms
                    .push((guest.labels().into_owned(), macs.collect()));
            }
        }
        found
    }

    /// The policy for a NIC of the VM with this ID and name. An unknown VM has no peers, and no rules if there are groups.
    pub(crate) fn of(&mut self, guest: GuestId, name: &str, net: &MachineNet) -> Policy {
        let (project, is_nat) = (project_name::project(name), net.bridge == BRIDGE);
        let isolation = if is_nat && project != project_name::DEFAULT {
            let members = self
                .projects
                .get(project)
                .map(|project| project.numbers.clone());
            Isolation::Project(self.subnet(net), members.unwrap_or_default())
        } else if is_nat && self.has_projects && net.filter.anti_spoofing {
            Isolation::Unicast
        } else {
            Isolation::None
        };
        let rules = match self.known.get(&guest).cloned() {
            None => self.has_groups.then(Arc::default),
            Some(groups) if groups.is_empty() => None,
            Some(groups) => {
                let subnet = is_nat.then(|| self.subnet(net));
                let rules = self
                    .rules
                    .entry((groups, is_nat))
                    .or_insert_with_key(|(ids, _)| {
                        let groups = ids.iter().filter_map(|id| self.groups.get(id));
                        let vms = self
                            .projects
                            .get(project)
                            .map(|project| project.vms.as_slice());
                        Arc::new(resolve(groups, vms.unwrap_or_default(), subnet.as_ref()))
                    });
                Some(rules.clone())
            }
        };
        Policy {
            isolation,
            rules,
            vlan: net.vlan,
        }
    }

    /// All NAT networks have the same subnet.
    fn subnet(&mut self, net: &MachineNet) -> Subnet {
        let range = Range::from_stored(net.subnet.as_deref());
        self.subnet
            .get_or_insert_with(|| Subnet::new(range, &self.taken))
            .clone()
    }
}

fn resolve<'a>(
    groups: impl Iterator<Item = &'a SecurityGroup>,
    vms: &[(Labels, Vec<[u8; 6]>)],
    subnet: Option<&Subnet>,
) -> Rules {
    let mut selected = BTreeMap::<Vec<(&str, &str)>, Arc<[[u8; 6]]>>::new();
    let mut rules = Rules::new();
    for rule in groups.flat_map(|group| &group.rules) {
        let source = match (&rule.source, subnet) {
            (TrafficSource::Any, _) => Source::Any,
            (TrafficSource::Block(address, length), _) => Source::Block(*address, *length),
            (TrafficSource::Nodes, Some(subnet)) => Source::Nodes(subnet.clone()),
            // It admits nobody, but still closes its UDP ports to others.
            (TrafficSource::Nodes, None) => Source::Nics(Arc::default()),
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
        rules.entry(source).or_default().insert(rule.traffic);
    }
    rules
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_vm_that_the_replica_does_not_know_fails_closed() {
        let net = crate::fixtures::nic("net0", BRIDGE, godwit_network::mac(5));
        let (mut policies, id) = (Policies::default(), GuestId::from_bytes([1; 16]));
        assert_eq!(policies.of(id, "web", &net), Policy::default());
        let isolation = policies.of(id, "red/web", &net).isolation;
        assert!(matches!(isolation, Isolation::Project(_, members) if members.is_empty()));
        policies.has_groups = true;
        assert_eq!(policies.of(id, "web", &net).rules, Some(Arc::default()));
    }
}
