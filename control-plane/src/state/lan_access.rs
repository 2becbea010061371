//! How the LAN reaches a VM on a NAT network: its LAN address and its published ports (`docs/spec/nat.md`).

use std::net::{Ipv4Addr, SocketAddr};

use godwit_proto::cluster::{
    AddressRange, Guest, GuestDetails, NatScope, Network, NetworkAttachment, PortHost, PortMapping,
    Project, project_name,
};

use super::{Refusal, State};

impl State {
    /// The NIC to which a VM's LAN address and published ports lead: its first on a NAT network with a route out.
    #[must_use]
    pub fn outward_nic<'a>(&self, guest: &'a Guest) -> Option<&'a NetworkAttachment> {
        guest.template.networks.iter().find(|nic| {
            let scope = self.network(nic.network).and_then(Network::nat_scope);
            scope.is_some_and(|scope| scope != NatScope::Private)
        })
    }

    /// The number of LAN addresses that the VMs of a project have.
    #[must_use]
    pub fn addresses_used_by(&self, project: &str) -> u32 {
        let vms = self.guests.in_project(project);
        vms.filter(|vm| vm.details.address.is_some()).count() as u32
    }

    /// Checks the LAN address and the ports of `guest`, as far as they differ from those that it has now.
    ///
    /// # Errors
    /// One is invalid, is in use, or exceeds the quota. The error names no other VM, which may be in another project.
    pub fn check_lan_access(&self, guest: &Guest) -> Result<(), Refusal> {
        let none = GuestDetails::default();
        let (old, new) = (
            self.guest(guest.id).map_or(&none, |vm| &vm.details),
            &guest.details,
        );
        let address = new.address.filter(|address| Some(*address) != old.address);
        let has_new_ports = new.ports.iter().any(|port| !old.ports.contains(port));
        if address.is_none() && !has_new_ports {
            return Ok(());
        }
        let field = if has_new_ports { "ports" } else { "address" };
        if self.outward_nic(guest).is_none() {
            return Err(Refusal::invalid(
                field,
                "can be set only for a VM with a NIC on a NAT network that is not private",
            ));
        }
        // The VM's replies would leave from the LAN address.
        if new.address.is_some() && new.ports.iter().any(|port| port.host == PortHost::AllNodes) {
            return Err(Refusal::invalid(
                "ports",
                "cannot be on every node for a VM with a LAN address, at which all of them are reachable",
            ));
        }
        if let Some(address) = address {
            self.check_address(guest, address)?;
            if old.address.is_none() {
                self.check_address_quota(project_name::project(&guest.meta.name))?;
            }
        }
        if has_new_ports {
            self.check_port_mappings(guest)
        } else {
            Ok(())
        }
    }

    fn check_address(&self, guest: &Guest, address: Ipv4Addr) -> Result<(), Refusal> {
        let text = &self.settings().address_range;
        let range: AddressRange = text.parse().unwrap_or_default();
        let mut networks = self
            .networks()
            .filter(|network| network.nat_scope().is_some());
        let is_of_node = |text: &str| {
            text.parse::<SocketAddr>()
                .is_ok_and(|node| node.ip() == address)
        };
        let problem = if matches!(address.octets()[0], 0 | 127 | 224..) || address.is_link_local() {
            "is not a unicast address of a LAN".into()
        } else if networks
            .any(|network| AddressRange::of_subnet(network.subnet.as_deref()).contains(address))
        {
            "is in the subnet of a NAT network; use one of the hosts' LAN, or the option ip= of the NIC".into()
        } else if !range.is_empty() && !range.contains(address) {
            format!("is outside the cluster's address range, {text}")
        } else if self.nodes().any(|node| is_of_node(&node.address)) {
            "is that of a node".into()
        } else if self
            .guests()
            .any(|other| other.id != guest.id && other.details.address == Some(address))
        {
            "is in use by another VM".to_owned()
        } else {
            return Ok(());
        };
        Err(Refusal::invalid(format!("address {address}"), problem))
    }

    fn check_address_quota(&self, project: &str) -> Result<(), Refusal> {
        let limit = self
            .object_named::<Project>(project)
            .and_then(|found| found.address_limit);
        let used = self.addresses_used_by(project);
        limit
            .filter(|limit| used >= *limit)
            .map_or(Ok(()), |limit| {
                Err(Refusal::Quota {
                    project: project.into(),
                    what: "LAN addresses",
                    used: used.into(),
                    limit: limit.into(),
                    more: 1,
                })
            })
    }

    fn check_port_mappings(&self, guest: &Guest) -> Result<(), Refusal> {
        let own = Vec::from_iter(guest.port_mappings());
        if own
            .iter()
            .map(|port| port.host_ports().len())
            .sum::<usize>()
            > PortMapping::MAX_PORTS
        {
            return Err(Refusal::invalid(
                "ports",
                format!("must be at most {} in all", PortMapping::MAX_PORTS),
            ));
        }
        for (index, port) in own
            .iter()
            .enumerate()
            .skip(own.len() - guest.details.ports.len())
        {
            let excludes = |other: PortMapping| {
                port.collides_with(other) && [port.host, other.host].contains(&PortHost::AllNodes)
            };
            let mut others = self.guests().filter(|other| other.id != guest.id);
            let problem = if !port.is_valid() {
                "is invalid"
            } else if own[..index].iter().any(|other| port.collides_with(*other)) {
                "overlaps another port of this VM"
            } else if others.any(|other| other.port_mappings().any(excludes)) {
                "is published by another VM, and a port on every node cannot be shared"
            } else {
                continue;
            };
            return Err(Refusal::invalid(format!("port {port}"), problem));
        }
        Ok(())
    }
}
