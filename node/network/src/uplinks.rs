//! Finds out whether a bridge of the host still connects its VMs to the network (HLT-03).

use std::io;

use godwit_proto::cluster::NetworkFault;

use crate::tunnel::netlink::{DUMP, request, value, values};

// `linux/rtnetlink.h`, `linux/if_link.h` and `linux/if.h`.
const RTM_GETLINK: u16 = 18;
const IFLA_IFNAME: u16 = 3;
const IFLA_MTU: u16 = 4;
const IFLA_MASTER: u16 = 10;
const IFLA_LINKINFO: u16 = 18;
const IFLA_INFO_KIND: u16 = 1;
const IFF_UP: u32 = 1;
const IFF_LOWER_UP: u32 = 1 << 16;

/// The network interfaces of the host at one moment.
#[derive(Clone, Debug)]
pub struct Interfaces(Vec<Interface>);

#[derive(Clone, Debug, Default)]
struct Interface {
    index: u32,
    name: String,
    /// Empty for a physical NIC.
    kind: String,
    flags: u32,
    mtu: u32,
    master: Option<u32>,
}

impl Interfaces {
    /// Lists them. Unlike sysfs, netlink always shows this process's own network namespace.
    ///
    /// # Errors
    /// The kernel rejects the request.
    pub fn list() -> io::Result<Self> {
        let messages = request(None, RTM_GETLINK, DUMP, &[0; 16])?;
        let parsed = messages.iter().filter_map(|one| Interface::parse(one));
        Ok(Self(parsed.collect()))
    }

    /// Whether an interface has no carrier. A bridge has one as long as any VM is on it, so its uplinks count.
    pub(crate) fn lacks_carrier(&self, name: &str) -> bool {
        self.0
            .iter()
            .find(|one| one.name == name)
            .is_some_and(|interface| {
                let uplinks = self.uplinks(interface);
                !interface.has_carrier()
                    || !uplinks.is_empty() && !uplinks.iter().any(|port| port.has_carrier())
            })
    }

    /// The ports that lead out of the host.
    fn uplinks(&self, bridge: &Interface) -> Vec<&Interface> {
        let ports = self
            .0
            .iter()
            .filter(|port| port.master == Some(bridge.index));
        let mut ports: Vec<_> = ports.filter(|port| !port.is_local()).collect();
        // A veth is the uplink of a node in a container. Beside any other uplink, it leads to a container on this host.
        if ports.iter().any(|port| port.kind != "veth") {
            ports.retain(|port| port.kind != "veth");
        }
        ports
    }
}

impl Interface {
    fn parse(message: &[u8]) -> Option<Self> {
        // `struct ifinfomsg`.
        let (header, attributes) = message.split_first_chunk::<16>()?;
        let number = |at: usize| Some(u32::from_ne_bytes(*header[at..].first_chunk()?));
        let text = |bytes: &[u8]| {
            String::from_utf8_lossy(bytes)
                .trim_end_matches('\0')
                .to_owned()
        };
        let kind =
            values(attributes, IFLA_LINKINFO).find_map(|info| values(info, IFLA_INFO_KIND).next());
        Some(Self {
            index: number(4)?,
            name: text(values(attributes, IFLA_IFNAME).next()?),
            kind: kind.map(text).unwrap_or_default(),
            flags: number(8)?,
            mtu: u32::from_ne_bytes(value(attributes, IFLA_MTU)?),
            master: value(attributes, IFLA_MASTER).map(u32::from_ne_bytes),
        })
    }

    /// Whether it leads to a VM, to nowhere, or to a container as Docker, Podman and LXC name those.
    fn is_local(&self) -> bool {
        matches!(self.kind.as_str(), "tun" | "dummy")
            || self.kind == "veth" && self.name.starts_with("veth")
    }

    const fn has_carrier(&self) -> bool {
        self.flags & IFF_UP != 0 && self.flags & IFF_LOWER_UP != 0
    }
}

/// Watches one bridge. It remembers the uplink, because a bridge that never had one is isolated on purpose.
#[derive(Clone, Debug, Default)]
pub struct BridgeWatch {
    /// The bridge's index, and the name of its last uplink.
    uplink: Option<(u32, String)>,
    /// Whether the bridge was lost while VMs used it. That fault does not end because they have left.
    is_lost: bool,
}

impl BridgeWatch {
    /// The fault of the bridge `name`, with its cause. A missing bridge is a fault only if VMs on this host have used it.
    pub fn check(
        &mut self,
        interfaces: &Interfaces,
        name: &str,
        is_used: bool,
    ) -> Option<(NetworkFault, String)> {
        let is_used = std::mem::take(&mut self.is_lost) || is_used;
        let Some(bridge) = interfaces.0.iter().find(|one| one.name == name) else {
            self.is_lost = is_used;
            let cause = format!("bridge {name} does not exist");
            return is_used.then_some((NetworkFault::NoBridge, cause));
        };
        let uplinks = interfaces.uplinks(bridge);
        if bridge.flags & IFF_UP == 0 && (is_used || !uplinks.is_empty()) {
            self.is_lost = is_used;
            return Some((NetworkFault::NoBridge, format!("bridge {name} is down")));
        }
        let Some(first) = uplinks.first() else {
            let (_, gone) = self
                .uplink
                .as_ref()
                .filter(|(index, _)| *index == bridge.index)?;
            let cause = format!(
                "uplink {gone} has left bridge {name}; if that is intended, restart the daemon"
            );
            return Some((NetworkFault::NoCarrier, cause));
        };
        self.uplink = Some((bridge.index, first.name.clone()));
        let Some(narrowest) = uplinks
            .iter()
            .filter(|port| port.has_carrier())
            .min_by_key(|port| port.mtu)
        else {
            let cause = format!("uplink {} of bridge {name} has no link", first.name);
            return Some((NetworkFault::NoCarrier, cause));
        };
        (narrowest.mtu < bridge.mtu).then(|| {
            let cause = format!(
                "bridge {name} has MTU {}, but its uplink {} has {}",
                bridge.mtu, narrowest.name, narrowest.mtu
            );
            (NetworkFault::Mtu, cause)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use NetworkFault::{Mtu, NoBridge, NoCarrier};

    /// Bridge `br0` with these ports: name, kind, carrier and MTU.
    fn host(ports: &[(&str, &str, bool, u32)]) -> Interfaces {
        let bridge = Interface {
            index: 1,
            name: "br0".into(),
            flags: IFF_UP,
            mtu: 1500,
            ..Interface::default()
        };
        let ports = ports
            .iter()
            .map(|(name, kind, has_carrier, mtu)| Interface {
                name: (*name).into(),
                kind: (*kind).into(),
                flags: IFF_UP | if *has_carrier { IFF_LOWER_UP } else { 0 },
                mtu: *mtu,
                master: Some(1),
                ..Interface::default()
            });
        Interfaces(ports.chain([bridge]).collect())
    }

    #[test]
    fn only_an_uplink_counts_as_the_carrier_of_a_bridge() {
        let fault = |ports: &[_]| {
            BridgeWatch::default()
                .check(&host(ports), "br0", true)
                .map(|found| found.0)
        };
        let (tap, unplugged) = (("gw1", "tun", true, 1500), ("eno1", "", false, 1500));
        assert_eq!(fault(&[]), None, "isolated on purpose");
        assert_eq!(fault(&[tap, ("veth12ab", "veth", false, 1500)]), None);
        assert_eq!(fault(&[unplugged, ("eno2", "", true, 9000)]), None);
        for (ports, expected) in [
            (
                &[unplugged, tap, ("app", "veth", true, 1500)][..],
                NoCarrier,
            ),
            (&[("eth1", "veth", false, 1500), tap], NoCarrier),
            (&[("bond0", "bond", true, 1400)], Mtu),
        ] {
            assert_eq!(fault(ports), Some(expected));
        }
    }

    #[test]
    fn an_uplink_or_a_used_bridge_that_disappears_is_a_fault() {
        let mut watch = BridgeWatch::default();
        let mut check = |ports: &[_], name, is_used| watch.check(&host(ports), name, is_used);
        assert_eq!(check(&[("eno1", "", true, 1500)], "br0", false), None);
        let (fault, cause) = check(&[], "br0", false).unwrap();
        assert!(fault == NoCarrier && cause.contains("eno1"), "{cause}");
        assert_eq!(check(&[], "br1", false), None);
        assert_eq!(check(&[], "br1", true).unwrap().0, NoBridge);
    }

    #[test]
    fn the_kernel_lists_the_loopback_interface() {
        let Interfaces(all) = Interfaces::list().unwrap();
        assert!(all.iter().any(|one| one.name == "lo" && one.mtu >= 1500));
    }
}
