//! Two nodes with a VM each. The VMs only hold their addresses: network namespaces on the bridges talk in their place.

use std::fs::{self, File};
use std::path::Path;

use godwit_chaos_tests::nested::external;
use godwit_lab::{Options, Place};
use godwit_proto::api::Node;

use crate::hosts::Host;
use crate::nat::rate;
use crate::nodes::{Cluster, SHORT};
use crate::{Bench, BenchError, failed};

/// The second VM through the tunnel of [`Pair::add_tunnel_by_hand`].
pub(super) const BY_HAND: &str = "198.51.100.11:5001";
const NODES: [&str; 2] = ["a", "b"];

pub(super) struct Pair {
    pub(super) cluster: Cluster,
    pub(super) vms: [Host; 2],
    /// A port of the second VM on the NAT network.
    pub(super) server: String,
    /// The value of `--nat-tunnel`; `None` for a version without it.
    tunnel: Option<&'static str>,
}

pub(super) fn has_wireguard() -> Result<bool, BenchError> {
    Ok(sh(&Host::new()?, "ip link add wg0 type wireguard; wg show").is_ok())
}

impl Pair {
    pub(super) fn new(
        bench: &Bench,
        program: &Path,
        tunnel: Option<&'static str>,
    ) -> Result<Self, BenchError> {
        let name = tunnel.unwrap_or("baseline");
        let copy = bench.file(&format!("godwit-{name}"));
        install(program, &copy)?;
        let cluster = Cluster::with(Options {
            place: Place::At(bench.file(name)),
            ..Cluster::options(bench, copy)
        })?;
        if let Some(tunnel) = tunnel {
            cluster.until("the cluster has feature level 4", |cluster| {
                cluster
                    .godwit(&["cluster", "settings", "--nat-tunnel", tunnel], SHORT)
                    .ok()
            })?;
        }
        let vms = [Host::new()?, Host::new()?];
        let mut server = String::new();
        for ((node, host), vm) in NODES.into_iter().zip(&cluster.nodes).zip(&vms) {
            cluster.until("the node has the network", |cluster| {
                let found = cluster.godwit(&["node", "show", node], SHORT).ok()?;
                found["networks"]
                    .as_array()?
                    .iter()
                    .any(|network| network["name"] == "default")
                    .then_some(())
            })?;
            let line =
                format!("vm create {node} --memory 64M --net default --node {node} --cmdline");
            let words = line.split(' ').chain(["heartbeat=500 tick=50000"]);
            cluster.godwit(&Vec::from_iter(words), SHORT)?;
            let shown = cluster.godwit(&["vm", "show", node], SHORT)?;
            let [mac, address] = ["mac", "address"]
                .map(|key| shown["networks"][0][key].as_str().unwrap_or_default());
            host.wire("guest0", vm, "nat")?;
            host.ip(&["link set guest0 master godwit0 up"])?;
            vm.ip(&[
                &format!("link set nat address {mac} up"),
                &format!("address add {address}/16 dev nat"),
            ])?;
            server = format!("{address}:5001");
        }
        let pair = Self {
            cluster,
            vms,
            server,
            tunnel,
        };
        pair.until_ready()?;
        Ok(pair)
    }

    pub(super) fn rate(&self) -> Result<f64, BenchError> {
        rate(&self.vms[0], &self.vms[1], &self.server)
    }

    /// Waits until both nodes report the path that is to be measured, and the second one runs the installed binary.
    pub(super) fn until_ready(&self) -> Result<(), BenchError> {
        let Some(tunnel) = self.tunnel else {
            return Ok(());
        };
        for (index, node) in NODES.into_iter().enumerate() {
            self.cluster.until("the node uses the path", |cluster| {
                let usage = cluster
                    .lab
                    .api(index)
                    .show::<Node>(node)
                    .wait()
                    .ok()?
                    .usage?;
                let in_use = serde_json::to_value(usage.nat_paths.first()?.tunnel).ok()?;
                (in_use == tunnel && (index == 0 || usage.outdated == Some(false))).then_some(())
            })?;
        }
        Ok(())
    }

    /// Makes the processes of both nodes outdated.
    pub(super) fn replace_binary(&self) -> Result<(), BenchError> {
        install(&self.cluster.program, &self.cluster.program)
    }

    /// Connects the VMs by a second tunnel, as an administrator would: on a bridge, with an MTU that fits.
    pub(super) fn add_tunnel_by_hand(&self, is_encrypted: bool) -> Result<(), BenchError> {
        let keys = tempfile::tempdir().map_err(failed("create a directory"))?;
        let keys = keys.path().display();
        for (index, (host, vm)) in self.cluster.nodes.iter().zip(&self.vms).enumerate() {
            let (here, there) = (10 + index, 11 - index);
            let (net, mtu) = if is_encrypted {
                ("192.0.2", 1390)
            } else {
                ("203.0.113", 1450)
            };
            if is_encrypted {
                sh(host, &format!(
                    "cd '{keys}'; for key in 10 11; do test -e $key || wg genkey > $key; done
                     ip link add wg0 mtu 1440 up type wireguard; ip address add {net}.{here}/24 dev wg0
                     wg set wg0 listen-port 7000 private-key {here} peer $(wg pubkey < {there}) \
                     endpoint 203.0.113.{there}:7000 allowed-ips {net}.{there}/32"))?;
            }
            host.wire("guest1", vm, "hand")?;
            host.ip(&["link add br1 up type bridge",
                &format!("link add vxlan0 up master br1 type vxlan id 7 remote {net}.{there} dstport 4789"),
                "link set guest1 master br1 up"])?;
            vm.ip(&[
                &format!("link set hand mtu {mtu} up"),
                &format!("address add 198.51.100.{here}/24 dev hand"),
            ])?;
        }
        Ok(())
    }
}

/// Replaces a binary as a package manager does. It is on disk before any measurement begins.
fn install(from: &Path, to: &Path) -> Result<(), BenchError> {
    let new = to.with_extension("new");
    fs::copy(from, &new)
        .and_then(|_| File::open(&new)?.sync_all())
        .and_then(|()| fs::rename(&new, to))
        .map_err(failed("copy the binary"))
}

fn sh(host: &Host, script: &str) -> Result<String, BenchError> {
    Ok(external::run(
        host.command("sh").args(["-ec", script]),
        SHORT,
    )?)
}
