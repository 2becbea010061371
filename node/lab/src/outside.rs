//! A host outside the cluster, for clients and receivers. It also has the switch of a LAN for VMs.

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsRawFd;

use godwit_proto::api::{CreateNetwork, Network};
use godwit_proto::codes::CodedError;

use crate::network::Site;
use crate::tools::{run, tool};
use crate::{Lab, failed};

/// The name of the bridged network that [`Lab::create_lan`] creates.
pub const LAN: &str = "lan";
/// The first two bytes of the addresses on [`LAN`]. They exist only inside the lab's namespaces.
pub const LAN_PREFIX: [u8; 2] = [10, 88];
const BRIDGE: &str = "br0";

impl Lab {
    /// The address at which nodes reach the outside host. No network fault affects it.
    #[must_use]
    pub fn outside_address(&self) -> IpAddr {
        let site = self.outside.as_ref();
        site.map_or(Ipv4Addr::LOCALHOST.into(), |site| site.listen.ip())
    }

    /// Runs `work` in the network of the outside host. Sockets that it opens stay there.
    ///
    /// # Errors
    /// The error of `work`, or the namespace cannot be entered.
    pub fn in_outside_network<T: Send>(
        &self,
        work: impl FnOnce() -> io::Result<T> + Send,
    ) -> io::Result<T> {
        match &self.outside {
            Some(site) => site.run(work),
            None => work(),
        }
    }

    /// Gives each node a bridge with a cable to the outside host. Call it before the nodes start, and [`Self::create_lan`] after.
    ///
    /// # Errors
    /// The nodes have no network namespaces, or `ip` fails.
    pub fn connect_lan(&self) -> io::Result<()> {
        let outside = self.outside.as_ref().ok_or(io::ErrorKind::Unsupported)?;
        let [first, second] = LAN_PREFIX;
        ip(outside, "link add switch type bridge")?;
        ip(
            outside,
            &format!("address add {first}.{second}.0.1/16 dev switch"),
        )?;
        ip(outside, "link set switch up")?;
        for (index, node) in self.nodes.iter().enumerate() {
            let namespace = node.site.namespace.as_ref();
            let fd = namespace.ok_or(io::ErrorKind::Unsupported)?.as_raw_fd();
            let namespace = format!("/proc/{}/fd/{fd}", std::process::id());
            ip(
                outside,
                &format!("link add port{index} type veth peer name eth1 netns {namespace}"),
            )?;
            ip(outside, &format!("link set port{index} master switch up"))?;
            ip(&node.site, &format!("link add {BRIDGE} type bridge"))?;
            ip(&node.site, &format!("link set eth1 master {BRIDGE} up"))?;
            ip(&node.site, &format!("link set {BRIDGE} up"))?;
            ip(
                &node.site,
                &format!(
                    "address add {first}.{second}.254.{}/16 dev {BRIDGE}",
                    index + 1
                ),
            )?;
        }
        Ok(())
    }

    /// Makes the LAN's switch forget where its MAC addresses are.
    ///
    /// # Errors
    /// [`Self::connect_lan`] was not called.
    pub fn flush_lan(&self) -> io::Result<()> {
        ip(
            self.outside.as_ref().ok_or(io::ErrorKind::Unsupported)?,
            "link set switch type bridge fdb_flush",
        )
    }

    /// Creates the network [`LAN`], and waits until all nodes have it.
    ///
    /// # Errors
    /// As [`Self::until`].
    pub fn create_lan(&self) -> Result<(), CodedError> {
        self.until("all nodes have the LAN", |lab| {
            let networks = lab.api(0).list::<Network>().wait()?.items;
            if let Some(lan) = networks.iter().find(|network| network.name == LAN) {
                return Ok((lan.nodes.len() == lab.nodes.len()).then_some(()));
            }
            let request = CreateNetwork {
                name: LAN.into(),
                bridge: BRIDGE.into(),
                subnet: None,
                vlan: None,
            };
            lab.api(0).create(&request).wait()?;
            Ok(None)
        })
    }

    /// Pulls or plugs the cable of a node's bridge at the switch, so that the node's NIC loses or regains its carrier.
    ///
    /// # Errors
    /// [`Self::connect_lan`] was not called.
    pub fn set_cable_pulled(&mut self, index: usize, is_pulled: bool) -> Result<(), CodedError> {
        let node = &mut self.nodes[index];
        if let (Some(outside), true) = (&self.outside, node.is_cable_pulled != is_pulled) {
            let state = if is_pulled { "down" } else { "up" };
            ip(outside, &format!("link set port{index} {state}"))
                .map_err(|error| failed("cannot control a node's cable", &error))?;
            node.is_cable_pulled = is_pulled;
        }
        Ok(())
    }
}

fn ip(site: &Site, arguments: &str) -> io::Result<()> {
    // Never change the host's network.
    site.namespace.as_ref().ok_or(io::ErrorKind::Unsupported)?;
    site.run(|| run(tool("ip").args(arguments.split(' '))))
}
