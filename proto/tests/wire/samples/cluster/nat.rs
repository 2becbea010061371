//! Samples of separate networks, LAN addresses, port mappings and outbound rules.

use godwit_proto::cluster::{
    ClusterCommand, Desired, Fault, GuestDetails, NatOptions, NatScope, NetworkFault, PortMapping,
    Project, ResourceCommand, SecurityGroupCommand, VmNetworkFault,
};
use godwit_proto::id::{ProjectId, SecurityGroupId};

use super::*;

pub(super) fn records() -> Vec<Sample> {
    let project = ProjectId::from_bytes([0xa1; 16]);
    let nat = |scope| NatOptions {
        scope,
        mtu: Some(9000),
    };
    let create = ResourceCommand::CreateNetwork {
        id: NETWORK,
        name: "backend".into(),
        bridge: Network::NAT_BRIDGE.into(),
        subnet: Some("10.90.0.0/24".into()),
        vlan: None,
        nat: nat(NatScope::Separate),
    };
    let details = GuestDetails {
        address: Some([192, 0, 2, 50].into()),
        ports: PortMapping::parse_list("nodes:80,[::]:443:8443,192.0.2.7:5000-5010/udp").unwrap(),
        ..GuestDetails::default()
    };
    let desired = Desired {
        address_range: Some("192.0.2.48/28".into()),
        ..Settings::default().unchanged()
    };
    let outbound = SecurityGroupCommand::Update {
        id: SecurityGroupId::from_bytes([0xa3; 16]),
        guests: None,
        rules: Some(
            ["tcp:443,to=10.0.0.0/8", "any,to=none"]
                .map(|rule| rule.parse().unwrap())
                .into(),
        ),
        expected: None,
    };
    let of_vm = [
        VmNetworkFault::Port,
        VmNetworkFault::Address,
        VmNetworkFault::Connections,
    ];
    let faults = of_vm
        .map(|fault| Fault::VmNetwork(GUEST, fault))
        .into_iter()
        .chain([Fault::Network(NETWORK, NetworkFault::Impaired)]);
    let conditions = faults.map(|fault| godwit_proto::cluster::Condition {
        fault,
        detail: "detail".into(),
        since: NOW,
    });
    let limited = Project {
        id: project,
        meta: meta("red"),
        quota: Default::default(),
        address_limit: Some(2),
    };
    vec![
        record(
            "network-private",
            Network {
                nat: nat(NatScope::Private),
                ..network()
            },
        ),
        record("resource-command-create-separate-network", create),
        record(
            "resource-command-set-network-mtu",
            ResourceCommand::SetNetworkMtu(NETWORK, 1400),
        ),
        record(
            "resource-command-limit-addresses",
            ResourceCommand::LimitAddresses(project, Some(2)),
        ),
        record("project-with-address-limit", limited),
        record(
            "guest-with-address-and-ports",
            Guest {
                details,
                ..guest(Owner::Nobody)
            },
        ),
        record(
            "settings-with-address-range",
            Settings::default().with(&desired),
        ),
        record::<ClusterCommand>(
            "cluster-command-configure-address-range",
            ClusterCommand::Configure {
                settings: desired,
                expected: None,
            },
        ),
        record("security-group-command-outbound", outbound),
        record(
            "node-with-nat-faults",
            Node {
                conditions: conditions.collect(),
                ..node(NodeState::Ready, Scheduling::Enabled)
            },
        ),
    ]
}
