//! Separate networks, LAN addresses and port mappings.

use godwit_proto::cluster::AccessRole::Operator;
use godwit_proto::cluster::{
    ClusterCommand, Command, Desired, GuestCommand, GuestControl, GuestDetails, NatOptions,
    NatScope, Network, NetworkAttachment, NicFilter, PortMapping, Project, ResourceCommand,
};
use godwit_proto::id::NetworkId;

use super::teams::{Outcome, Teams, grant};

fn create_network(teams: &mut Teams, name: &str, subnet: Option<&str>, scope: NatScope) -> Outcome {
    let id = NetworkId::from_bytes(teams.cluster.new_id());
    teams.apply(Command::Resource(ResourceCommand::CreateNetwork {
        id,
        name: name.into(),
        bridge: Network::NAT_BRIDGE.into(),
        subnet: subnet.map(Into::into),
        vlan: None,
        nat: NatOptions { scope, mtu: None },
    }))
}

/// Has these VMs on a NAT network.
fn with_vms(names: &[&str]) -> Teams {
    let mut teams = Teams::new();
    create_network(&mut teams, "nat", None, NatScope::Shared).unwrap();
    for (number, name) in (2..).zip(names) {
        let mut new = teams.new_vm(name, None);
        new.template.networks.push(NetworkAttachment {
            id: "net0".into(),
            network: teams.named::<Network>("nat").id,
            mac: [0x52, 0x54, 0x67, 0x77, 0, number],
            filter: NicFilter {
                anti_spoofing: true,
                host_isolation: true,
            },
        });
        teams
            .apply(Command::Guest(GuestCommand::Create(new)))
            .unwrap();
    }
    teams
}

fn set(teams: &mut Teams, vm: &str, address: &str, ports: &str) -> Outcome {
    let details = GuestDetails {
        address: address.parse().ok(),
        ports: PortMapping::parse_list(ports).unwrap(),
        ..GuestDetails::default()
    };
    teams.control(vm, GuestControl::Describe(Box::new(details)))
}

#[track_caller]
fn fails(outcome: Outcome, expected: &str) {
    let error = outcome.unwrap_err().to_string();
    assert!(error.contains(expected), "{error}");
}

#[test]
fn subnets_overlap_neither_each_other_nor_a_lan_address() {
    let mut teams = with_vms(&["web"]);
    set(&mut teams, "web", "192.168.1.50", "").unwrap();
    create_network(&mut teams, "one", Some("10.90.0.0/16"), NatScope::Separate).unwrap();
    for (subnet, expected) in [
        ("10.90.7.0/24", "network one"),
        ("10.86.7.0/24", "network nat"),
        ("192.168.1.0/24", "LAN address"),
    ] {
        fails(
            create_network(&mut teams, "two", Some(subnet), NatScope::Private),
            expected,
        );
    }
    fails(
        set(&mut teams, "web", "10.90.0.9", ""),
        "subnet of a NAT network",
    );
}

#[test]
fn a_member_gets_only_a_free_address_of_the_range_within_the_quota() {
    let mut teams = with_vms(&["red/one", "red/two", "blue/secret"]);
    set(&mut teams, "blue/secret", "192.0.2.50", "").unwrap();
    let member = teams
        .identity("red/ann", &[grant(Operator, "red")])
        .unwrap();
    teams.author = Some(member);
    fails(
        set(&mut teams, "red/one", "192.0.2.51", ""),
        "no address range",
    );
    teams.author = None;
    let settings = Desired {
        address_range: Some("192.0.2.50-192.0.2.59".into()),
        ..teams.state().settings().unchanged()
    };
    teams
        .apply(Command::Cluster(ClusterCommand::Configure {
            settings,
            expected: None,
        }))
        .unwrap();
    let limit = Command::Resource(ResourceCommand::LimitAddresses(
        teams.named::<Project>("red").id,
        Some(1),
    ));
    teams.apply(limit.clone()).unwrap();

    teams.author = Some(member);
    teams.apply(limit).unwrap_err();
    let taken = set(&mut teams, "red/one", "192.0.2.50", "")
        .unwrap_err()
        .to_string();
    assert!(
        taken.contains("in use") && !taken.contains("secret"),
        "{taken}"
    );
    fails(
        set(&mut teams, "red/one", "192.0.2.1", ""),
        "outside the cluster's address range",
    );
    fails(
        set(&mut teams, "red/one", "", "nodes:80"),
        "publishing a port",
    );
    set(&mut teams, "red/one", "192.0.2.51", "").unwrap();
    set(&mut teams, "red/one", "192.0.2.52", "").unwrap();
    fails(
        set(&mut teams, "red/two", "192.0.2.51", ""),
        "LAN addresses",
    );
    teams.delete_vm("red/one").unwrap();
    set(&mut teams, "red/two", "192.0.2.52", "").unwrap();
}

#[test]
fn a_port_on_every_node_belongs_to_one_vm() {
    let mut teams = with_vms(&["one", "two"]);
    set(&mut teams, "one", "", "nodes:80,8000-8009").unwrap();
    // The two can run on different nodes.
    set(&mut teams, "two", "", "8000-8009").unwrap();
    for (ports, expected) in [
        ("79-80", "another VM"),
        ("nodes:8009", "another VM"),
        ("1-9,9-10", "overlaps"),
        ("1000-20000", "at most"),
    ] {
        fails(set(&mut teams, "two", "", ports), expected);
    }
}
