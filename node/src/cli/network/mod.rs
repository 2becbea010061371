//! `godwit network`.

pub(super) mod security_group;

use clap::Subcommand;
use godwit_network::{BRIDGE, Range};
use godwit_proto::api::{CreateNetwork, Network};
use godwit_proto::codes::CodedError;

use crate::cli::common::resource::{Help, Listed, Managed, await_nodes, create};
use crate::cli::common::session::Session;
use crate::cli::common::text::{age, names};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create a network
    Create {
        /// Network name: a-z, 0-9 and dashes
        name: String,
        /// Bridge name, the same on every node that has the network
        #[arg(long, value_name = "NAME", required_unless_present = "nat")]
        bridge: Option<String>,
        /// Create a NAT network on every node: VMs get an address, DNS, and access to whatever their node can reach.
        /// Requires nftables and daemons running as root
        #[arg(long, conflicts_with = "bridge")]
        nat: bool,
        /// Subnet of the NAT network, which no node may use otherwise [default: 10.86.0.0/16]
        #[arg(long, value_name = "CIDR", conflicts_with = "bridge")]
        subnet: Option<Range>,
        /// VLAN on the bridge, from 1 to 4094. Nodes add and remove its tag, which VMs never see
        #[arg(long, value_name = "ID", conflicts_with = "nat")]
        vlan: Option<u16>,
    },
}

impl Managed for Network {
    const HELP: Help = Help {
        about: "Manage networks, the bridges that VMs attach to",
        list: "List networks",
        delete: "Delete a network that has no VMs attached; its bridge is kept",
        placeholder: "NETWORK",
        name: "Network name or ID",
    };

    type Commands = Command;

    fn run(command: &Command, session: &mut Session) -> Result<(), CodedError> {
        let Command::Create {
            name,
            bridge,
            subnet,
            vlan,
            ..
        } = command;
        let request = CreateNetwork {
            name: name.clone(),
            bridge: bridge.clone().unwrap_or_else(|| BRIDGE.into()),
            subnet: subnet.map(|subnet| subnet.to_string()),
            vlan: *vlan,
        };
        create(session, name, &request, || {
            await_nodes::<Network>(&session.client, name, |network| network.nodes.len());
        })
    }
}

impl Listed for Network {
    const COLUMNS: &[&str] = &["NAME", "BRIDGE", "NODES", "AGE", "SUBNET", "VLAN"];

    fn row(&self) -> Vec<String> {
        vec![
            self.name.clone(),
            self.bridge.clone(),
            names(&self.nodes, ","),
            age(self.created),
            self.subnet.clone().unwrap_or_else(|| "-".into()),
            self.vlan
                .map_or_else(|| "-".into(), |vlan| vlan.to_string()),
        ]
    }
}
