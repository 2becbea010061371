//! Hosts in network namespaces: one with guests, a server outside, and a guest. They are gone when a test ends, also
//! when it fails.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use godwit_network::{
    Config, Lease, Leases, NatNetwork, NetworkError, Ports, Publish, Range, Servers, address, mac,
};
use tokio::runtime::{Builder, Runtime};

use crate::namespace::{self, mac_text};

/// The guest's number in the range.
pub(crate) const GUEST: u16 = 5;
/// The addresses of the host with guests and of the server outside.
pub(crate) const HOST: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 10);
pub(crate) const OUTSIDE: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 2);
/// A guest that may not know the names of others.
pub(crate) const STRANGER: Ipv4Addr = Ipv4Addr::new(10, 86, 0, 7);

pub(crate) use crate::namespace::Namespace;
pub(crate) use godwit_testkit::say_skipped;

impl Namespace {
    /// A Tokio runtime whose tasks are in the namespace. They end when it is dropped.
    pub(crate) fn runtime(&self) -> Runtime {
        self.run(|| {
            let mut runtime = Builder::new_multi_thread();
            runtime.worker_threads(1).enable_all().build().unwrap()
        })
    }

    /// A guest with the addresses of `number` on the default subnet, behind the port `tapNUMBER` of a bridge here.
    pub(crate) fn attach(&self, bridge: &str, number: u16) -> Self {
        let guest = Self::new("attached");
        self.sh(&format!(
            "ip link add tap{number} mtu 1450 type veth peer name eth0 mtu 1450 address {} netns {}
             ip link set tap{number} master {bridge} up",
            mac_text(mac(number)),
            guest.name
        ));
        let address = address(Range::DEFAULT, mac(number)).unwrap();
        guest.sh(&format!(
            "echo 0 > /proc/sys/net/ipv6/conf/eth0/accept_dad
             ip address add {address}/16 dev eth0
             ip address add {}9/48 dev eth0 nodad
             ip link set eth0 up
             ip route add default via 10.86.0.1",
            godwit_network::prefix6(address)
        ));
        guest
    }
}

/// A host with an uplink, a server outside, and a guest whose card is not on a bridge yet.
pub(crate) struct World {
    pub(crate) host: Namespace,
    pub(crate) outside: Namespace,
    pub(crate) guest: Namespace,
    /// The host's resolvers.
    resolvers: tempfile::NamedTempFile,
}

impl World {
    /// `None` where this test cannot run.
    pub(crate) fn new() -> Option<Self> {
        if !namespace::is_supported() {
            say_skipped("needs root, ip and nft");
            return None;
        }
        let world = Self {
            host: Namespace::new("host"),
            outside: Namespace::new("outside"),
            guest: Namespace::new("guest"),
            resolvers: tempfile::NamedTempFile::new().unwrap(),
        };
        std::fs::write(&world.resolvers, format!("nameserver {OUTSIDE}\n")).unwrap();
        let (host, outside, guest) = (&world.host, &world.outside, &world.guest);
        host.sh(&format!(
            "ip link add eth0 mtu 1450 type veth peer name eth0 mtu 1450 netns {}
             ip address add {HOST}/24 dev eth0
             ip address add 2001:db8::10/64 dev eth0 nodad
             ip link set eth0 up
             ip link add tap0 type veth peer name eth0 address {} netns {}",
            outside.name,
            mac_text(mac(GUEST)),
            guest.name,
        ));
        outside.sh(&format!(
            "ip address add {OUTSIDE}/24 dev eth0
             ip address add 2001:db8::2/64 dev eth0 nodad
             ip link set eth0 up"
        ));
        host.sh(&format!(
            "ip route add default via {OUTSIDE}
             ip route add default via 2001:db8::2"
        ));
        Some(world)
    }

    pub(crate) fn config(&self) -> Config {
        Config {
            mtu: 1450,
            resolvers: self.resolvers.path().into(),
            ..Config::new("this-cluster")
        }
    }

    /// Brings the network up on the host, without its servers.
    pub(crate) fn open_network(&self) -> Result<NatNetwork, NetworkError> {
        self.host.run(|| NatNetwork::open(self.config()))
    }

    /// Puts the guest's card on a bridge.
    pub(crate) fn plug(&self, bridge: &str) {
        self.host
            .sh(&format!("ip link set tap0 master {bridge} up"));
        self.guest.sh("ip link set eth0 up");
    }

    /// Brings a network up, with its servers for as long as the runtime lives, and the guest's card on its bridge.
    pub(crate) fn open(&self) -> (NatNetwork, Servers, Runtime) {
        let runtime = self.host.runtime();
        let (network, servers) = self.host.run(|| {
            let _in_runtime = runtime.enter();
            let network = NatNetwork::open(self.config()).unwrap();
            let servers = network.serve(Arc::new(Web));
            assert!(servers.failures().is_empty(), "{:?}", servers.failures());
            (network, servers)
        });
        self.plug("godwit0");
        (network, servers, runtime)
    }

    /// Gives the guest its address without DHCP.
    pub(crate) fn configure_guest(&self) {
        let (address, gateway) = (guest_address(), Range::DEFAULT.gateway());
        self.guest.sh(&format!(
            "ip address add {address}/16 dev eth0
             ip route add default via {gateway}"
        ));
    }

    /// Takes over the guest of another host, which goes on with what it knows.
    pub(crate) fn take(&self, other: &Self) {
        self.host.sh("ip link delete tap0");
        let host = &self.host.name;
        other.host.sh(&format!("ip link set tap0 netns {host}"));
        self.host.sh("ip link set tap0 master godwit0 up");
    }

    /// A server on another network of the host, which is not its way out.
    pub(crate) fn other_network(&self) -> Namespace {
        let other = Namespace::new("other");
        self.host.sh(&format!(
            "ip link add lan type veth peer name eth0 netns {}
             ip address add 192.0.2.1/24 dev lan
             ip link set lan up",
            other.name
        ));
        other.sh("ip address add 192.0.2.9/24 dev eth0
             ip link set eth0 up
             ip route add default via 192.0.2.1");
        other
    }

    /// Another guest on the bridge.
    pub(crate) fn neighbour(&self) -> Namespace {
        let neighbour = Namespace::new("neighbour");
        self.host.sh(&format!(
            "ip link add tap1 type veth peer name eth0 netns {}
             ip link set tap1 master godwit0 up",
            neighbour.name
        ));
        neighbour.sh("ip address add 10.86.0.6/16 dev eth0
             ip link set eth0 up
             ip route add default via 10.86.0.1");
        neighbour
    }
}

pub(crate) fn guest_address() -> Ipv4Addr {
    address(Range::DEFAULT, mac(GUEST)).unwrap()
}

/// A port of the host that leads to port 80 of the guest.
pub(crate) fn web_port() -> Publish {
    publish("8080:80", guest_address())
}

pub(crate) fn publish(ports: &str, guest: impl Into<IpAddr>) -> Publish {
    Publish {
        ports: ports.parse().unwrap(),
        guest: guest.into(),
    }
}

pub(crate) fn served(all: &[Publish]) -> Ports {
    Ports {
        served: all.into(),
        migrated: Vec::new(),
    }
}

/// The only guest that the servers know.
pub(crate) struct Web;

impl Leases for Web {
    fn name_at(&self, address: Ipv4Addr, asker: IpAddr) -> Option<String> {
        (address == guest_address() && asker != STRANGER).then(|| "web".into())
    }

    fn lease(&self, card: [u8; 6]) -> Option<Lease> {
        (card == mac(GUEST)).then(|| Lease {
            address: guest_address(),
            hostname: "web".into(),
        })
    }

    fn resolve(&self, name: &str, asker: IpAddr) -> Vec<IpAddr> {
        Vec::from_iter((name == "web" && asker != STRANGER).then(|| IpAddr::V4(guest_address())))
    }
}
