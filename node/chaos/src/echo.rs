//! Checks that canaries echo UDP on the NAT network: from their own node, and through the cluster from the others.
//! Those on the LAN must echo to the outside host, from one node, unless a security group forbids it.
//! Those on a private network must echo to no other network.

use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv4Addr, UdpSocket};
use std::time::Duration;

use godwit_client::Client;
use godwit_lab::{LAN, LAN_PREFIX, Lab};
use godwit_proto::api::{
    CreateGuest, CreateSecurityGroup, Guest, GuestState, Network, NewNetwork, NewNetworkCard, Node,
};
use godwit_proto::cluster;
use godwit_proto::codes::ErrorCode;
use godwit_proto::settings::Values;

use crate::host;
use crate::scenario::Net;
use crate::workload::{Failure, require};

/// The NAT network of a new cluster.
const NETWORK: &str = "default";
const NAT_PREFIX: [u8; 2] = [10, 86];
const NAT_GATEWAY: Ipv4Addr = Ipv4Addr::new(NAT_PREFIX[0], NAT_PREFIX[1], 0, 1);
const ANY: Ipv4Addr = Ipv4Addr::UNSPECIFIED;
const PRIVATE: &str = "private";
const PRIVATE_PREFIX: [u8; 2] = [10, 90];
/// The label of the canaries that have a security group.
const FILTERED: &str = "filtered";
pub(crate) const ECHO_PORT: u16 = 7;
const REPLY_TIMEOUT: Duration = Duration::from_millis(200);

/// The NIC of canary number `number`, and the words that tell the built-in guest, which has no DHCP client, its address.
/// On a NAT network the last two bytes of the MAC address choose the IP address.
pub(crate) fn nic(number: usize, net: Net) -> (NewNetworkCard, String) {
    let (network, prefix) = match net {
        Net::Lan => (LAN, LAN_PREFIX),
        Net::Private => (PRIVATE, PRIVATE_PREFIX),
        Net::Nat | Net::Address | Net::Filtered => (NETWORK, NAT_PREFIX),
    };
    let address = address(prefix, number);
    let [.., high, low] = address.octets();
    let nic = NewNetworkCard {
        network: network.into(),
        mac: (net != Net::Private).then(|| format!("52:54:67:77:{high:02x}:{low:02x}")),
        address: (net == Net::Private).then(|| address.to_string()),
        ..NewNetworkCard::default()
    };
    (nic, format!("net=ip:{address}/16"))
}

fn address([first, second]: [u8; 2], number: usize) -> Ipv4Addr {
    Ipv4Addr::new(
        first,
        second,
        (number / 250 % 250) as u8,
        (2 + number % 250) as u8,
    )
}

/// Creates the private network, and waits until all nodes have it.
pub(crate) fn create_private(api: &Client) -> Result<(), Failure> {
    let [first, second] = PRIVATE_PREFIX;
    let request = NewNetwork {
        name: PRIVATE.into(),
        bridge: cluster::Network::NAT_BRIDGE.into(),
        subnet: Some(format!("{first}.{second}.0.0/16")),
        private: true,
        ..NewNetwork::default()
    };
    match api.create(&request).wait() {
        Err(error) if !error.is_rejected_with(ErrorCode::AlreadyExists) => return Err(error.into()),
        _ => {}
    }
    let nodes = |network| {
        api.show::<Network>(network)
            .wait()
            .map(|found| found.nodes.len())
    };
    for _ in 0..100 {
        if nodes(PRIVATE)? >= nodes(NETWORK)? {
            break;
        }
        std::thread::sleep(REPLY_TIMEOUT);
    }
    Ok(())
}

/// Lets only the nodes reach a new canary, and only its replies out.
pub(crate) fn add_security_group(api: &Client, vm: &mut CreateGuest) -> Result<(), Failure> {
    let request = CreateSecurityGroup {
        name: vm.name.clone(),
        guests: [(FILTERED.into(), "yes".into())].into(),
        rules: vec![format!("udp:{ECHO_PORT},from=nodes"), "any,to=none".into()],
    };
    vm.labels.extend(request.guests.clone());
    match api.create(&request).wait() {
        Err(error) if !error.is_rejected_with(ErrorCode::AlreadyExists) => Err(error.into()),
        _ => Ok(()),
    }
}

/// Gives canary number `number` its LAN address.
pub(crate) fn set_address(api: &Client, vm: &str, number: usize) -> Result<(), Failure> {
    let values = serde_json::json!({ "address": address(LAN_PREFIX, number) });
    let values: Values =
        serde_json::from_value(values).map_err(|error| Failure::Step(error.to_string()))?;
    api.change_guest(vm, &values, false)?;
    Ok(())
}

/// The address at which the outside host must reach a canary.
pub(crate) fn lan_address(vm: &Guest) -> Option<Ipv4Addr> {
    any_lan_address(vm).filter(|_| !vm.labels.contains_key(FILTERED))
}

fn any_lan_address(vm: &Guest) -> Option<Ipv4Addr> {
    if let Some(address) = serde_json::to_value(&vm.settings).ok()?["address"].as_str() {
        return address.parse().ok();
    }
    vm.networks.first().filter(|nic| nic.network.name == LAN)?;
    let (_, rest) = vm.boot.cmdline.as_ref()?.split_once("net=ip:")?;
    rest.split_once('/')?.0.parse().ok()
}

/// Whether this node, as the API shows it, can have the network.
pub(crate) fn is_available(node: &Node) -> bool {
    node.networks.iter().any(|network| network.name == NETWORK)
}

/// Sends a datagram to each running VM with a NIC, from each node that has such a VM; only those nodes have the network.
/// `passed` has the pairs of node and VM that need not be tried again.
pub(crate) fn check(
    lab: &Lab,
    vms: &[Guest],
    passed: &mut BTreeSet<(usize, Ipv4Addr)>,
) -> Result<(), Failure> {
    let running = vms.iter().filter(|vm| vm.state == GuestState::Running);
    let located = running.filter_map(|vm| {
        let address = vm.networks.first()?.address.as_ref()?.parse().ok()?;
        let node = (lab.names().iter()).position(|name| host(vm) == *name)?;
        Some((vm, node, address))
    });
    let located: Vec<(&Guest, usize, Ipv4Addr)> = located.collect();
    let nodes: BTreeSet<usize> = located.iter().map(|(_, node, _)| *node).collect();
    // All pairs are tried: which of them fail shows whether a VM, a node or a link is at fault.
    let mut silent = Vec::new();
    for from in nodes {
        for (vm, _, address) in &located {
            if passed.contains(&(from, *address)) {
                continue;
            }
            match lab.in_network_of(from, || echo(ANY, *address, &vm.id)) {
                Ok(_)
                    if vm.networks[0].network.name == PRIVATE
                        && lab
                            .in_network_of(from, || echo(NAT_GATEWAY, *address, &vm.id))
                            .is_ok() =>
                {
                    silent.push(format!(
                        "VM {} on a private network responds to another network",
                        vm.name
                    ));
                }
                Ok(_) => drop(passed.insert((from, *address))),
                Err(error) => {
                    let (vm, host) = (&vm.name, host(vm));
                    let node = &lab.names()[from];
                    silent.push(format!(
                        "VM {vm} on {host} does not respond to UDP echo requests from node {node} ({error})"
                    ));
                }
            }
        }
    }
    for vm in vms.iter().filter(|vm| vm.state == GuestState::Running) {
        let Some(address) = any_lan_address(vm) else {
            continue;
        };
        let ask = || lab.in_outside_network(|| echo(ANY, address, &vm.id));
        if vm.labels.contains_key(FILTERED) {
            require(ask().is_err(), || {
                format!(
                    "VM {} responds to the LAN despite its security group",
                    vm.name
                )
            })?;
            continue;
        }
        let is_repeated = || {
            // The switch then sends the request to all nodes.
            lab.flush_lan()?;
            Ok(ask()?.recv(&mut [0]).is_ok())
        };
        match ask().and_then(|_| {
            if vm.networks[0].network.name == LAN {
                Ok(false)
            } else {
                is_repeated()
            }
        }) {
            Ok(true) => silent.push(format!(
                "two nodes respond for the address of VM {}",
                vm.name
            )),
            Ok(false) => drop(passed.insert((lab.names().len(), address))),
            Err(error) => silent.push(format!(
                "VM {} on {} does not respond to UDP echo requests from the LAN ({error})",
                vm.name,
                host(vm)
            )),
        }
    }
    require(silent.is_empty(), || silent.join("; "))
}

/// Returns the socket that has received the reply.
fn echo(source: Ipv4Addr, address: Ipv4Addr, message: &str) -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind((source, 0))?;
    socket.set_read_timeout(Some(REPLY_TIMEOUT))?;
    socket.connect((address, ECHO_PORT))?;
    socket.send(message.as_bytes())?;
    let mut reply = [0; 128];
    let length = socket.recv(&mut reply)?;
    match &reply[..length] == message.as_bytes() {
        true => Ok(socket),
        false => Err(io::ErrorKind::InvalidData.into()),
    }
}
