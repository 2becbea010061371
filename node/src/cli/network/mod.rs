//! `godwit network`.

pub(super) mod security_group;

use clap::Subcommand;
use godwit_network::{BRIDGE, Range};
use godwit_proto::api::{ChangeNetwork, Network, NewNetwork};
use godwit_proto::cluster::NatOptions;
use godwit_proto::codes::CodedError;

use crate::cli::common::find::Purpose;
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
        #[arg(long, value_name = "NAME", required_unless_present_any = ["nat", "private"])]
        bridge: Option<String>,
        /// Create a NAT network on every node: VMs get an address, DNS, and access to whatever their node can reach.
        /// Requires nftables and daemons running as root
        #[arg(long, conflicts_with = "bridge")]
        nat: bool,
        /// Subnet of the NAT network, which no node may use otherwise. With its own subnet, it is separate from all other
        /// networks [default: that of the network `default`]
        #[arg(long, value_name = "CIDR", conflicts_with = "bridge")]
        subnet: Option<Range>,
        /// VLAN on the bridge, from 1 to 4094. Nodes add and remove its tag, which VMs never see
        #[arg(long, value_name = "ID", conflicts_with_all = ["nat", "private"])]
        vlan: Option<u16>,
        /// Create a separate NAT network without a route out: its VMs reach only each other
        #[arg(long, conflicts_with = "bridge")]
        private: bool,
        /// MTU of the NAT network, from 1280 to 9216 [default: 1500]
        #[arg(long, value_name = "BYTES", conflicts_with = "bridge")]
        mtu: Option<u16>,
    },
    /// Change the MTU of a NAT network, and of those with the same subnet
    Set {
        /// Network name or ID
        #[arg(value_name = "NETWORK")]
        name: String,
        /// MTU, from 1280 to 9216. Running VMs get it at their next start
        #[arg(long, value_name = "BYTES")]
        mtu: u16,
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
        match command {
            Command::Create {
                name,
                bridge,
                subnet,
                vlan,
                private,
                mtu,
                ..
            } => {
                let request = NewNetwork {
                    name: name.clone(),
                    bridge: bridge.clone().unwrap_or_else(|| BRIDGE.into()),
                    subnet: subnet.map(|subnet| subnet.to_string()),
                    vlan: *vlan,
                    private: *private,
                    mtu: *mtu,
                };
                create(session, name, &request, || {
                    await_nodes::<Network>(&session.client, name, |network| network.nodes.len());
                })
            }
            Command::Set { name, mtu } => {
                let name = session.find::<Self>(name, Purpose::End)?;
                let request = ChangeNetwork {
                    bridge: None,
                    vlan: None,
                    mtu: Some(*mtu),
                };
                let call = session.client.change_network(&name, &request);
                session.submit(call, &format!("changed network {name}"))
            }
        }
    }
}

impl Listed for Network {
    const COLUMNS: &[&str] = &[
        "NAME", "BRIDGE", "NODES", "AGE", "SUBNET", "VLAN", "SCOPE", "MTU",
    ];

    fn row(&self) -> Vec<String> {
        let (scope, mtu) = match (
            &self.subnet,
            self.mtu.unwrap_or(NatOptions::DEFAULT_MTU).to_string(),
        ) {
            (None, _) => ("-", "-".into()),
            (_, mtu) if self.private => ("private", mtu),
            (_, mtu) if self.separate => ("separate", mtu),
            (_, mtu) => ("shared", mtu),
        };
        vec![
            self.name.clone(),
            self.bridge.clone(),
            names(&self.nodes, ","),
            age(self.created),
            self.subnet.clone().unwrap_or_else(|| "-".into()),
            self.vlan
                .map_or_else(|| "-".into(), |vlan| vlan.to_string()),
            scope.into(),
            mtu,
        ]
    }
}
