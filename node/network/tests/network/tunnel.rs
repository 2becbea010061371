//! The kernel tunnel between two hosts. They have no forwarder, so whatever arrives has taken the tunnel.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use etherparse::PacketBuilder;
use godwit_network::mesh::{Placed, Places};
use godwit_network::tunnel::{self, Tunnel, VXLAN_PORT, WIREGUARD_PORT};
use godwit_network::{BRIDGE, Config, NatNetwork, Range, address, mac, nodes, prefix6};
use godwit_proto::id::NodeId;

use crate::namespace::mac_text;
use crate::world::{Namespace, publish, say_skipped, served};

const PORT: &str = "port";
const TIMEOUT: Duration = Duration::from_secs(30);
/// Node `n` runs VM `n`. The third exists only in the state.
const ALL: [usize; 3] = [0, 1, 2];

fn node(index: usize) -> NodeId {
    NodeId::from_bytes([index as u8 + 1; 16])
}

fn host_ip(index: usize) -> IpAddr {
    Ipv4Addr::new(203, 0, 113, 10 + index as u8).into()
}

fn vm(index: usize) -> Placed {
    let mac = mac(5 + index as u16);
    Placed {
        mac,
        address: address(Range::DEFAULT, mac).unwrap(),
        at: vec![node(index)],
        next: None,
        homes: Vec::new(),
        is_next_standby: false,
        left: None,
        access: godwit_network::mesh::Access::default(),
    }
}

fn ip6(index: usize) -> Ipv6Addr {
    Ipv6Addr::from_bits(prefix6(vm(index).address).to_bits() | 9)
}

fn places(here: usize, members: &[usize], vms: [Placed; 3]) -> Places {
    let members = members.iter().copied().map(node);
    let nodes = nodes(Range::DEFAULT, members, &BTreeSet::new());
    Places::new(Range::DEFAULT, [node(here)].into(), nodes, vms.into())
}

fn open(host: &Namespace, index: usize, is_encrypted: bool) -> Tunnel {
    let places = places(index, &ALL, ALL.map(vm));
    host.run(|| Tunnel::open(node(index), PORT, &[index as u8; 32], is_encrypted, &places).unwrap())
}

struct Pair {
    hosts: [Namespace; 2],
    vms: [Namespace; 2],
    tunnels: [Tunnel; 2],
    /// Port 7 of each VM.
    sockets: [UdpSocket; 2],
}

impl Pair {
    fn new(is_encrypted: bool) -> Option<Self> {
        let (kind, lack) = match is_encrypted {
            true => ("wireguard", "the kernel has no WireGuard"),
            false => ("vxlan external", "needs root, ip, nft and VXLAN"),
        };
        let check = format!("nft -v && ip link add check type {kind}");
        let checked = std::process::Command::new("unshare")
            .args(["--net", "sh", "-c", &check])
            .output();
        if !checked.is_ok_and(|output| output.status.success()) {
            say_skipped(lack);
            return None;
        }
        let hosts = ["a", "b"].map(Namespace::new);
        hosts[0].sh(&format!(
            "ip link add eth0 type veth peer name eth0 netns {}",
            hosts[1].name
        ));
        let vms = [0, 1].map(|index| {
            let (host, other) = (&hosts[index], vm(1 - index));
            // Without segmentation offload, packets have their real sizes.
            host.sh(&format!(
                "ip address add {}/24 dev eth0; ip link set eth0 gso_max_segs 1 up",
                host_ip(index)
            ));
            host.run(|| NatNetwork::open(Config::new("test")).unwrap());
            let guest = host.attach(BRIDGE, 5 + index as u16);
            host.sh(&format!(
                "ip link add {PORT} up master {BRIDGE} type veth peer name unused
                 ip link set unused arp off up; ip link set tap{} mtu 1500",
                5 + index
            ));
            let mac = mac_text(other.mac);
            guest.sh(&format!(
                "ip link set eth0 mtu 1500
                 for a in {} {}; do ip neighbour replace $a lladdr {mac} dev eth0; done",
                other.address,
                ip6(1 - index)
            ));
            guest
        });
        let sockets = vms
            .each_ref()
            .map(|vm| vm.run(|| UdpSocket::bind("0.0.0.0:7").unwrap()));
        let tunnels = [0, 1].map(|index| open(&hosts[index], index, is_encrypted));
        Some(Self {
            hosts,
            vms,
            tunnels,
            sockets,
        })
    }

    fn connect(&self) {
        for (one, other) in [(0, 1), (1, 0)] {
            let offer = self.tunnels[other].offer(node(one));
            let connect = || self.tunnels[one].connect(node(other), host_ip(other), offer);
            self.hosts[one].run(connect).unwrap();
        }
        for index in [0, 1] {
            assert!((0..50).any(|_| self.probe(index)), "no probe returns");
        }
    }

    fn probe(&self, index: usize) -> bool {
        self.hosts[index]
            .run(|| self.tunnels[index].probe().unwrap())
            .contains(&node(1 - index))
    }

    fn learn(&self, index: usize, members: &[usize], vms: [Placed; 3]) {
        let places = places(index, members, vms);
        self.hosts[index].run(|| self.tunnels[index].learn(&places).unwrap());
    }

    /// Sends a full-size datagram from the first VM to the second.
    #[track_caller]
    fn send(&self, arrives: bool) {
        self.sockets[0]
            .send_to(&[1; 1472], (vm(1).address, 7))
            .unwrap();
        self.expect(arrives);
    }

    #[track_caller]
    fn expect(&self, arrives: bool) {
        let wait = if arrives {
            TIMEOUT
        } else {
            Duration::from_millis(100)
        };
        self.sockets[1].set_read_timeout(Some(wait)).unwrap();
        assert_eq!(self.sockets[1].recv(&mut [0; 1500]).is_ok(), arrives);
    }

    /// Sends the second host an unencrypted VXLAN packet, in the name of the VM `source`.
    fn forge(&self, from: &Namespace, cookie: u64, source: usize) {
        let cookie = cookie.to_le_bytes();
        let mut packet = [&b"\x08\0\0\0gwt\0RT"[..], &cookie, &[0, 0, 8, 0]].concat();
        PacketBuilder::ipv4(vm(source).address.octets(), vm(1).address.octets(), 64)
            .udp(7, 7)
            .write_to_vec(&mut packet, b"forged")
            .unwrap();
        let socket = from.run(|| UdpSocket::bind("0.0.0.0:0").unwrap());
        socket.send_to(&packet, (host_ip(1), VXLAN_PORT)).unwrap();
    }

    /// Transfers data by TCP, which must not cause fragments.
    fn transfer(&self, to: IpAddr) {
        let fragments = || self.hosts[0].sh("grep ^Ip: /proc/net/snmp | cut -d ' ' -f 18-20");
        let before = fragments();
        let listener = self.vms[1].run(|| TcpListener::bind((to, 0)).unwrap());
        let to = listener.local_addr().unwrap();
        let mut client = self.vms[0].run(|| TcpStream::connect_timeout(&to, TIMEOUT).unwrap());
        let (mut server, _) = listener.accept().unwrap();
        server.set_read_timeout(Some(TIMEOUT)).unwrap();
        std::thread::spawn(move || client.write_all(&vec![7; 200_000]));
        assert_eq!(server.read_to_end(&mut Vec::new()).unwrap(), 200_000);
        assert_eq!(fragments(), before);
    }
}

#[test]
fn the_tunnel_carries_traffic_only_while_full_size_probes_return() {
    for mut pair in [false, true].into_iter().filter_map(Pair::new) {
        pair.send(false);
        for to in [vm(1).address.into(), ip6(1).into()] {
            pair.connect();
            pair.send(true);
            pair.transfer(to);
        }

        // The next daemons take over without a gap.
        pair.connect();
        let is_encrypted = pair.tunnels[0].is_encrypted();
        pair.tunnels = [0, 1].map(|index| open(&pair.hosts[index], index, is_encrypted));
        pair.send(true);
        pair.connect();

        // Frames for a migrating VM are left to the forwarder.
        let mut vms = ALL.map(vm);
        vms[1].next = Some(node(2));
        pair.learn(0, &ALL, vms);
        pair.send(false);
        pair.learn(0, &ALL, ALL.map(vm));

        pair.hosts[1].sh("ip link set eth0 mtu 1400");
        assert!((0..5).any(|_| !pair.probe(0)));
        pair.hosts[1].sh("ip link set eth0 mtu 1500; nft flush ruleset");
        pair.send(false);
        pair.connect();
        pair.send(true);

        pair.hosts[0].run(|| {
            assert!(pair.tunnels[0].is_intact() && tunnel::has_network("test", PORT));
            tunnel::remove(PORT).unwrap();
            assert!(!pair.tunnels[0].is_intact());
        });
        let left = pair.hosts[0].sh("ip link; ip -6 route");
        assert!(
            !left.contains("godwit-") && !left.contains("unreachable"),
            "{left}"
        );
    }
}

#[test]
fn the_tunnel_admits_only_the_frames_of_a_members_own_vms() {
    for pair in [false, true].into_iter().filter_map(Pair::new) {
        let cookie = pair.tunnels[1].offer(node(0)).cookie;
        pair.forge(&pair.hosts[0], cookie, 0);
        pair.expect(!pair.tunnels[1].is_encrypted());
        pair.forge(&pair.hosts[0], cookie, 2);
        // NAT gives these the address of the node.
        for guess in [0, cookie ^ 1, cookie ^ (1 << 63)] {
            pair.forge(&pair.vms[0], guess, 0);
        }
        pair.expect(false);

        // A VM without anti-spoofing cannot borrow the address of its neighbor.
        pair.connect();
        let neighbor = Placed {
            at: vec![node(0)],
            ..vm(2)
        };
        for index in [0, 1] {
            pair.learn(index, &ALL, [vm(0), vm(1), neighbor.clone()]);
        }
        pair.vms[0].sh(&format!("ip address add {}/32 dev lo", neighbor.address));
        let socket = pair.vms[0].run(|| UdpSocket::bind((neighbor.address, 0)).unwrap());
        socket.send_to(b"spoofed", (vm(1).address, 7)).unwrap();
        pair.expect(false);

        pair.connect();
        pair.send(true);
        pair.learn(1, &[1, 2], ALL.map(vm));
        pair.send(false);
        assert!(!pair.probe(1) && (0..5).any(|_| !pair.probe(0)));
    }
}

#[test]
fn a_vm_publishes_the_tunnels_ports_and_gets_none_of_its_packets() {
    for pair in [false, true].into_iter().filter_map(Pair::new) {
        let ports = [WIREGUARD_PORT, VXLAN_PORT]
            .map(|port| publish(&format!("{port}:7/udp"), vm(1).address));
        pair.hosts[1].run(|| {
            let network = NatNetwork::open(Config::new("test")).unwrap();
            network.set_tunnel_peers(&[host_ip(0)].into()).unwrap();
            assert!(network.publish(&served(&ports)).unwrap().is_empty());
        });
        pair.connect();
        pair.send(true);
        pair.expect(false);

        let send = |host: usize, from: (IpAddr, u16), to: (IpAddr, u16)| {
            let socket = pair.hosts[host].run(|| UdpSocket::bind(from).unwrap());
            socket.send_to(b"\x01\0\0\0 like WireGuard", to).unwrap();
        };
        let loopback = Ipv4Addr::LOCALHOST.into();
        for port in ports {
            send(0, (host_ip(0), 0), (host_ip(1), port.ports.first));
            pair.expect(true);
            send(1, (loopback, 0), (loopback, port.ports.first));
            pair.expect(true);
        }
        // The port is free here for a stand-in of a peer's WireGuard, and of a client's.
        if !pair.tunnels[0].is_encrypted() {
            pair.hosts[0].sh(&format!("ip address add {}/24 dev eth0", host_ip(9)));
            for (from, arrives) in [(host_ip(0), false), (host_ip(9), true)] {
                send(0, (from, WIREGUARD_PORT), (host_ip(1), WIREGUARD_PORT));
                pair.expect(arrives);
            }
        }
    }
}
