//! Hosts on a common network, and guests that move between them, all in network namespaces. They are gone when a test
//! ends, also when it fails.

use std::collections::BTreeSet;
use std::fs::File;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::path::Path;

use godwit_network::forwarder::{Files, Forwarder, Handover, LANES, Relay};
use godwit_network::mesh::{Placed, Places};
use godwit_network::tap_filter::{isolate_from_host, prevent_spoofing};
use godwit_network::{Config, NatNetwork, Ports, Publish, Range, address, mac, nodes, prefix6};
use godwit_proto::id::NodeId;
use godwit_vmm::devices::virtio::net::make_port_queues;

use crate::namespace::{self, Namespace, mac_text};

pub(crate) const OUTSIDE: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 2);
pub(crate) const OUTSIDE6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 2);
const BRIDGE: &str = "godwit0";

/// A node with its part of the network.
pub(crate) struct Host {
    pub(crate) id: NodeId,
    pub(crate) place: Namespace,
    pub(crate) forwarder: Forwarder,
    pub(crate) config: Config,
}

impl Host {
    /// Its own address among those of the guests.
    pub(crate) fn address(&self) -> Ipv4Addr {
        self.config.own_address.unwrap()
    }

    /// Lets ports of the host, from 8080 on, lead to port 7 of these addresses of a guest.
    pub(crate) fn publish(&self, addresses: &[IpAddr]) {
        let ports = (8080..).zip(addresses).map(|(port, guest)| Publish {
            ports: format!("{}{port}:7", if guest.is_ipv6() { "[::]:" } else { "" })
                .parse()
                .unwrap(),
            guest: *guest,
        });
        let ports = Ports {
            served: ports.collect(),
            migrated: Vec::new(),
        };
        let network = self.open();
        assert!(
            self.place
                .run(|| network.publish(&ports).unwrap())
                .is_empty()
        );
    }

    /// Looks at the host again, as a daemon does from time to time.
    pub(crate) fn open(&self) -> NatNetwork {
        let open = || NatNetwork::open(self.config.clone()).unwrap();
        let network = self.place.run(open);
        self.forwarder.mesh().advertise(network.router());
        network
    }
}

/// A guest that is on one of the hosts.
pub(crate) struct Guest {
    pub(crate) place: Namespace,
    pub(crate) mac: [u8; 6],
    pub(crate) address: Ipv4Addr,
    /// The lasting one of its IPv6 addresses.
    pub(crate) address6: Ipv6Addr,
    tap: String,
    /// The hosts where it was and is, from the first on.
    hosts: Vec<usize>,
}

pub(crate) struct World {
    pub(crate) outside: Namespace,
    pub(crate) hosts: Vec<Host>,
    pub(crate) guests: Vec<Guest>,
    /// Whether guests move by a takeover instead of a migration.
    pub(crate) uses_standbys: bool,
}

impl World {
    /// `None` where this test cannot run.
    pub(crate) fn new(hosts: usize) -> Option<Self> {
        if !namespace::is_supported() || File::open("/dev/net/tun").is_err() {
            godwit_testkit::skipped!("needs root, /dev/net/tun, ip and nft");
            return None;
        }
        let outside = Namespace::new("outside");
        outside.sh(&format!(
            "ip link add lan type bridge
             ip address add {OUTSIDE}/24 dev lan
             ip link set lan up"
        ));
        if has_ipv6() {
            outside.sh(&format!("ip address add {OUTSIDE6}/64 dev lan nodad"));
        }
        let ids: Vec<_> = (1..=hosts as u8)
            .map(|n| NodeId::from_bytes([n; 16]))
            .collect();
        let addresses = nodes(Range::DEFAULT, ids.iter().copied(), &BTreeSet::new());
        let host = |(number, id): (usize, &NodeId)| {
            let place = Namespace::new("host");
            outside.sh(&format!(
                "ip link add to{number} type veth peer name eth0 netns {}
                 ip link set to{number} master lan up",
                place.name
            ));
            place.sh(&format!(
                "ip address add {}/24 dev eth0
                 ip link set eth0 up
                 ip route add default via {OUTSIDE}",
                host_address(number)
            ));
            if has_ipv6() {
                // Older kernels forward IPv6 between all interfaces or none.
                place.sh(&format!(
                    "ip address add {}/64 dev eth0 nodad
                     ip route add default via {OUTSIDE6}
                     cd /proc/sys/net/ipv6/conf
                     test -e all/force_forwarding || echo 1 > all/forwarding",
                    host_address6(number)
                ));
            }
            let config = Config {
                own_address: Some(addresses[id]),
                ..Config::new("this-cluster")
            };
            let forwarder = place.run(|| {
                let network = NatNetwork::open(config.clone()).unwrap();
                assert!(network.warnings().is_empty(), "{:?}", network.warnings());
                let bind = |_| {
                    let socket = UdpSocket::bind((host_address(number), 0)).unwrap();
                    // As the daemon does.
                    godwit_migration::transport::enlarge_buffers(&socket, 4 << 20);
                    socket
                };
                let files = Files {
                    queues: make_port_queues("godwit0-nodes", BRIDGE, LANES as u16).unwrap(),
                    sockets: (0..LANES).map(bind).collect(),
                };
                // Without a daemon to relay them, all frames must take the tunnels.
                let (relay, _) = Relay::pair().unwrap();
                let handover = Handover::first(&Places::default(), network.router());
                Forwarder::start(files, relay, handover).unwrap()
            });
            Host {
                id: *id,
                place,
                forwarder,
                config,
            }
        };
        let hosts = ids.iter().enumerate().map(host).collect();
        let mut world = Self {
            outside,
            hosts,
            guests: Vec::new(),
            uses_standbys: false,
        };
        crate::forwarder::connect(&mut world.hosts);
        world.tell(None);
        Some(world)
    }

    /// Makes a guest with this number, and returns its index.
    pub(crate) fn guest(&mut self, number: u16, host: usize) -> usize {
        let (mac, place) = (mac(number), Namespace::new("guest"));
        let address = address(Range::DEFAULT, mac).unwrap();
        let tap = format!("tap{number}");
        let text = mac_text(mac);
        self.hosts[host].place.sh(&format!(
            "ip link add {tap} type veth peer name eth0 address {text} netns {}
             ip link set {tap} master {BRIDGE} up",
            place.name
        ));
        let [a, b, c, d, e, f] = mac;
        let half = u64::from_be_bytes([a ^ 2, b, c, 0xff, 0xfe, d, e, f]);
        let address6 = Ipv6Addr::from_bits(prefix6(address).to_bits() | u128::from(half));
        self.guests.push(Guest {
            place,
            mac,
            address,
            address6,
            tap,
            hosts: vec![host],
        });
        self.tell(None);
        let place = &self.guests.last().unwrap().place;
        // It asks for a router at once, and connects from a second address that changes, as many systems do.
        place.sh(&format!(
            "if cd /proc/sys/net/ipv6/conf/eth0; then
                 echo 1 > accept_ra; echo 1 > autoconf; echo 2 > use_tempaddr
                 echo 0 > accept_dad; echo 0 > router_solicitation_delay
             fi
             ip address add {address}/16 dev eth0
             ip link set eth0 up
             ip route add default via {}",
            Range::DEFAULT.gateway()
        ));
        if has_ipv6() {
            place.sh(&format!(
                "for i in $(seq 100); do
                     ip -6 address show dev eth0 temporary | grep -q {} && exit
                     sleep 0.1
                 done
                 ip -6 address >&2; exit 1",
                prefix6(address).to_string().trim_end_matches(':')
            ));
        }
        self.guests.len() - 1
    }

    /// Moves a guest, as the cluster does: all hosts know before that it may happen.
    pub(crate) fn move_guest(&mut self, guest: usize, to: usize) {
        self.tell(Some((guest, to)));
        let guest = &mut self.guests[guest];
        let (tap, source) = (&guest.tap, *guest.hosts.last().unwrap());
        let (source, target) = (&self.hosts[source].place, &self.hosts[to].place);
        source.sh(&format!("ip link set {tap} netns {}", target.name));
        // Connections must survive the filters. A guest that never moved has none, so that the mesh's own checks are tested.
        target.run(|| {
            prevent_spoofing(tap, guest.mac, &[guest.address]).unwrap();
            isolate_from_host(tap).unwrap();
        });
        target.sh(&format!("ip link set {tap} master {BRIDGE} up"));
        guest.hosts.push(to);
        self.tell(None);
    }

    /// Tells every host where everybody is. `moving` is a guest that is about to move to a host.
    fn tell(&mut self, moving: Option<(usize, usize)>) {
        let ids: Vec<_> = self.hosts.iter().map(|host| host.id).collect();
        let addresses = nodes(Range::DEFAULT, ids.iter().copied(), &BTreeSet::new());
        let placed = self.guests.iter().enumerate().map(|(number, guest)| {
            let (last, before) = guest.hosts.split_last().unwrap();
            let next = moving.filter(|(moving, _)| *moving == number);
            let next = next.map(|(_, to)| ids[to]);
            let mut homes: Vec<_> = before.iter().rev().map(|host| ids[*host]).collect();
            if next.is_some() {
                homes.insert(0, ids[*last]);
            }
            Placed {
                mac: guest.mac,
                address: guest.address,
                at: [ids[*last]]
                    .into_iter()
                    .chain(next.filter(|_| !self.uses_standbys))
                    .collect(),
                next,
                is_next_standby: self.uses_standbys && next.is_some(),
                left: homes.first().copied().filter(|_| !self.uses_standbys),
                access: godwit_network::mesh::Access::default(),
                homes,
            }
        });
        let placed: Vec<_> = placed.collect();
        for host in &self.hosts {
            let here = [host.id].into();
            let places = Places::new(Range::DEFAULT, here, addresses.clone(), placed.clone());
            let arrived = places.arrived();
            host.place
                .run(|| NatNetwork::set_arrived(&host.config, &arrived).unwrap());
            host.forwarder.mesh().learn(places);
        }
    }
}

/// Whether this kernel has IPv6.
pub(crate) fn has_ipv6() -> bool {
    Path::new("/proc/sys/net/ipv6").exists()
}

pub(crate) fn host_address6(number: usize) -> Ipv6Addr {
    Ipv6Addr::from_bits(OUTSIDE6.to_bits() + 8 + number as u128)
}

pub(crate) fn host_address(number: usize) -> Ipv4Addr {
    Ipv4Addr::new(203, 0, 113, 10 + number as u8)
}
