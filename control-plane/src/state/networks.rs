//! Creates, changes and deletes networks (`docs/spec/nat.md`).

use godwit_proto::cluster::{AddressRange, NatOptions, NatScope, Network, ObjectRef};
use godwit_proto::id::NetworkId;

use super::{Context, Refusal, State, check};

impl State {
    /// A running VM would keep its old connection until it migrates, and then lose it.
    pub(super) fn change_network(
        &mut self,
        context: &Context<'_>,
        id: NetworkId,
        bridge: &str,
        vlan: Option<u16>,
    ) -> Result<ObjectRef, Refusal> {
        let (mut network, object) = (self.networks.want(id)?.clone(), ObjectRef::Network(id));
        if [bridge, &network.bridge].contains(&Network::NAT_BRIDGE) {
            let problem = "cannot change from or to that of the NAT networks";
            return Err(Refusal::invalid("bridge", problem));
        }
        check_network(bridge, None, vlan)?;
        let running = self.guests().find(|guest| {
            guest.ownership.hosts().next().is_some()
                && guest.template.networks.iter().any(|nic| nic.network == id)
        });
        if let Some(guest) = running.filter(|_| (&*network.bridge, network.vlan) != (bridge, vlan))
        {
            let fix = "stop the VMs on the network first, or give them NICs on a new one";
            return Err(Refusal::guest_state(
                guest,
                "is running on this network",
                fix,
            ));
        }
        (network.bridge, network.vlan) = (bridge.into(), vlan);
        network.meta.revision = context.revision;
        let message = format!("changed network {}", network.meta.name);
        self.put_object(context, network);
        Ok(self.updated(context, object, message))
    }

    pub(super) fn create_network(
        &mut self,
        context: &Context<'_>,
        mut network: Network,
    ) -> Result<ObjectRef, Refusal> {
        check::name("network name", &network.meta.name)?;
        check_network(&network.bridge, network.subnet.as_deref(), network.vlan)?;
        check_nat_options(&network)?;
        let sharing = Vec::from_iter(self.sharing_with(&network));
        if let Some(other) = sharing.iter().find(|other| other.subnet != network.subnet) {
            let problem = format!(
                "must be that of network {}, which uses the same bridge",
                other.meta.name
            );
            return Err(Refusal::invalid("subnet", problem));
        }
        if let Some(other) = sharing.first() {
            let mtu = other.nat.effective_mtu();
            if network.nat.mtu.is_some_and(|wanted| wanted != mtu) {
                let problem = format!(
                    "must be {mtu}, as in network {}, which has the same subnet",
                    other.meta.name
                );
                return Err(Refusal::invalid("mtu", problem));
            }
            network.nat.mtu = other.nat.mtu;
        } else if network.nat_scope().is_some() {
            self.check_new_subnet(&network)?;
        }
        self.create_object(context, network)
    }

    pub(super) fn set_network_mtu(
        &mut self,
        context: &Context<'_>,
        id: NetworkId,
        mtu: u16,
    ) -> Result<ObjectRef, Refusal> {
        let mut network = self.networks.want(id)?.clone();
        network.nat.mtu = Some(mtu);
        check_nat_options(&network)?;
        let others = Vec::from_iter(self.sharing_with(&network).cloned());
        let message = format!("set the MTU of network {} to {mtu}", network.meta.name);
        for mut network in others.into_iter().chain([network]) {
            network.nat.mtu = Some(mtu).filter(|mtu| *mtu != NatOptions::DEFAULT_MTU);
            network.meta.revision = context.revision;
            self.put_object(context, network);
        }
        Ok(self.updated(context, ObjectRef::Network(id), message))
    }

    pub(super) fn delete_network(
        &mut self,
        context: &Context<'_>,
        id: NetworkId,
    ) -> Result<ObjectRef, Refusal> {
        let network = self.networks.want(id)?;
        let object = ObjectRef::Network(id);
        let user = self.guests.iter().find(|guest| {
            let mut networks = guest.template.networks.iter();
            networks.any(|attachment| attachment.network == id)
        });
        if let Some(guest) = user {
            return Err(self.in_use(object, format!("VM {}", guest.meta.name)));
        }
        if self.sharing_with(network).next().is_none() {
            self.check_gateway_is_kept(network)?;
        }
        self.strip_nodes(context, |node| {
            let before = node.networks.len();
            node.networks.retain(|network| *network != id);
            node.networks.len() != before
        });
        self.delete_object::<Network>(context, id)
    }

    /// The other networks that have the bridge of `network`, and so its subnet, unless one of the two is separate.
    fn sharing_with(&self, network: &Network) -> impl Iterator<Item = &Network> {
        self.networks().filter(|other| {
            other.id != network.id
                && other.bridge == network.bridge
                && !other.is_separate()
                && !network.is_separate()
        })
    }

    /// Checks the first NAT network with its subnet.
    fn check_new_subnet(&self, network: &Network) -> Result<(), Refusal> {
        let addresses = AddressRange::of_subnet(network.subnet.as_deref());
        let overlaps = |subnet| addresses.overlaps(&AddressRange::of_subnet(subnet));
        let mut all = self.networks().filter(|other| other.nat_scope().is_some());
        if let Some(other) = all.find(|other| overlaps(other.subnet.as_deref())) {
            let subnet = other.subnet.as_deref().unwrap_or(Network::DEFAULT_SUBNET);
            let problem = format!(
                "must not overlap {subnet}, which network {} has",
                other.meta.name
            );
            return Err(Refusal::invalid("subnet", problem));
        }
        let mut assigned = self.guests().filter_map(|vm| vm.details.address);
        if let Some(address) = assigned.find(|address| addresses.contains(*address)) {
            let problem = format!("must not contain {address}, which is the LAN address of a VM");
            return Err(Refusal::invalid("subnet", problem));
        }
        if !network.is_separate() {
            return self.check_gateway_is_kept(network);
        }
        // Nodes use the default subnet while no shared network names one.
        let has_shared = self
            .networks()
            .any(|other| other.nat_scope() == Some(NatScope::Shared));
        if !has_shared && overlaps(None) {
            let problem = format!(
                "must not overlap {}, which is reserved for shared networks",
                Network::DEFAULT_SUBNET
            );
            return Err(Refusal::invalid("subnet", problem));
        }
        let count = self.networks().filter(|other| other.is_separate()).count();
        check::below(count, NatOptions::MAX_SEPARATE, "separate NAT networks")
    }

    /// Checks that the only shared `network` can come or go. Its subnet determines the gateway's MAC address on all of them.
    fn check_gateway_is_kept(&self, network: &Network) -> Result<(), Refusal> {
        if network.nat_scope() != Some(NatScope::Shared) || network.subnet.is_none() {
            return Ok(());
        }
        let running = self.guests().find(|vm| {
            vm.ownership.hosts().next().is_some()
                && vm.template.networks.iter().any(|nic| self.is_separate(nic))
        });
        running.map_or(Ok(()), |vm| {
            let state = "is running on a separate network, whose gateway would change with the shared subnet";
            Err(Refusal::guest_state(vm, state, "stop the VMs on separate networks first"))
        })
    }
}

fn check_nat_options(network: &Network) -> Result<(), Refusal> {
    if network.nat_scope().is_none() && network.nat != NatOptions::default() {
        let problem = "is bridged, so the hosts' bridge decides its MTU and its routes";
        return Err(Refusal::invalid("the network", problem));
    }
    if !NatOptions::MTUS.contains(&network.nat.effective_mtu()) {
        let (least, most) = NatOptions::MTUS.into_inner();
        return Err(Refusal::invalid(
            "mtu",
            format!("must be from {least} to {most}"),
        ));
    }
    Ok(())
}

fn check_network(bridge: &str, subnet: Option<&str>, vlan: Option<u16>) -> Result<(), Refusal> {
    // IFNAMSIZ (linux/if.h) is 16, including the terminating zero.
    check::filled("bridge", bridge)?;
    check::longest("bridge", bridge, 15)?;
    check::longest("subnet", subnet.unwrap_or_default(), 18)?;
    if vlan.is_some_and(|vlan| !Network::VLANS.contains(&vlan)) {
        return Err(Refusal::invalid("vlan", "must be from 1 to 4094"));
    }
    if vlan.is_some() && bridge == Network::NAT_BRIDGE {
        return Err(Refusal::invalid("vlan", "is only for bridged networks"));
    }
    Ok(())
}
