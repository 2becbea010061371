//! Checks that canaries echo UDP on the NAT network: from their own node, and through the cluster from the others.
//! Those on the LAN must echo to the outside host.

use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv4Addr, UdpSocket};
use std::time::Duration;

use godwit_lab::{LAN, LAN_PREFIX, Lab};
use godwit_proto::api::{Guest, GuestState, NewNetworkCard, Node};

use crate::host;
use crate::workload::{Failure, require};

/// The NAT network of a new cluster.
const NETWORK: &str = "default";
const NAT_PREFIX: [u8; 2] = [10, 86];
pub(crate) const ECHO_PORT: u16 = 7;
const REPLY_TIMEOUT: Duration = Duration::from_millis(200);

/// The NIC of canary number `number`, and the words that tell the built-in guest, which has no DHCP client, its address.
/// On a NAT network the last two bytes of the MAC address choose the IP address.
pub(crate) fn nic(number: usize, is_on_lan: bool) -> (NewNetworkCard, String) {
    let (high, low) = (number / 250 % 250, 2 + number % 250);
    let mac = format!("52:54:67:77:{high:02x}:{low:02x}");
    let (network, [first, second]) = match is_on_lan {
        true => (LAN, LAN_PREFIX),
        false => (NETWORK, NAT_PREFIX),
    };
    let words = format!("net=ip:{first}.{second}.{high}.{low}/16");
    let nic = NewNetworkCard {
        network: network.into(),
        mac: Some(mac),
        ..NewNetworkCard::default()
    };
    (nic, words)
}

/// The address of a canary on the LAN.
pub(crate) fn lan_address(vm: &Guest) -> Option<Ipv4Addr> {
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
            match lab.in_network_of(from, || echo(*address, &vm.id)) {
                Ok(()) => drop(passed.insert((from, *address))),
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
        let Some(address) = lan_address(vm) else {
            continue;
        };
        match lab.in_outside_network(|| echo(address, &vm.id)) {
            Ok(()) => drop(passed.insert((lab.names().len(), address))),
            Err(error) => silent.push(format!(
                "VM {} on {} does not respond to UDP echo requests from the LAN ({error})",
                vm.name,
                host(vm)
            )),
        }
    }
    require(silent.is_empty(), || silent.join("; "))
}

fn echo(address: Ipv4Addr, message: &str) -> io::Result<()> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    socket.set_read_timeout(Some(REPLY_TIMEOUT))?;
    socket.connect((address, ECHO_PORT))?;
    socket.send(message.as_bytes())?;
    let mut reply = [0; 128];
    let length = socket.recv(&mut reply)?;
    match &reply[..length] == message.as_bytes() {
        true => Ok(()),
        false => Err(io::ErrorKind::InvalidData.into()),
    }
}
