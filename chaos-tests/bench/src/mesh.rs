//! Guests on different nodes: one TCP connection through the cluster's own network, beside the kernel's VXLAN between the
//! same hosts, which does not encrypt.
//!
//! The guests only hold their addresses: network namespaces on the nodes' bridges talk in their place.

use std::time::Duration;

use super::hosts::Host;
use super::nat::rate;
use super::nodes::{Cluster, SHORT};
use super::{Aim, Bench, BenchError, Row, Samples, rounds};

const LIMIT: Duration = Duration::from_secs(120);

pub(super) fn measure(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let cluster = Cluster::new(bench)?;
    let guests = [Host::new()?, Host::new()?];
    let mut addresses = Vec::new();
    for (index, name) in ["web", "db"].into_iter().enumerate() {
        let node = ["a", "b"][index];
        cluster.until("the node has the network", |cluster| {
            let found = cluster.godwit(&["node", "show", node], SHORT).ok()?;
            let mut networks = found["networks"].as_array()?.iter();
            networks.find(|network| network["name"] == "default")?;
            Some(())
        })?;
        let create = ["vm", "create", name, "--memory", "64M", "--net", "default"];
        cluster.godwit(&[&create[..], &["--node", node]].concat(), SHORT)?;
        let guest = cluster.godwit(&["vm", "show", name], SHORT)?;
        let text = |key: &str| guest["networks"][0][key].as_str().unwrap_or_default();
        let (mac, address) = (text("mac"), text("address"));
        let (host, own) = (&cluster.nodes[index], &guests[index]);
        host.wire("guest0", own, "mesh")?;
        host.wire("guest1", own, "vxlan")?;
        let (here, there) = (10 + index, 11 - index);
        host.ip(&[
            "link set guest0 master godwit0 up",
            "link add br1 type bridge",
            &format!(
                "link add vxlan0 type vxlan id 7 local 203.0.113.{here} remote 203.0.113.{there} dstport 4789"
            ),
            "link set vxlan0 master br1 up",
            "link set guest1 master br1 up",
            "link set br1 up",
        ])?;
        own.ip(&[
            &format!("link set mesh address {mac} up"),
            &format!("address add {address}/16 dev mesh"),
            // What fits into a packet of VXLAN.
            "link set vxlan mtu 1450 up",
            &format!("address add 198.51.100.{here}/24 dev vxlan"),
        ])?;
        addresses.push(format!("{address}:5001"));
    }
    let by_mesh = &addresses[1];
    let (mut mesh, mut vxlan) = (Samples::new(), Samples::new());
    rounds(bench.repeats(3, 9), LIMIT, || {
        mesh.push(rate(&guests[0], &guests[1], by_mesh)?);
        vxlan.push(rate(&guests[0], &guests[1], "198.51.100.11:5001")?);
        Ok(())
    })?;
    let what = "one TCP connection between VMs on different nodes, encrypted";
    let row =
        Row::new(what, "MB/s", &mesh, Aim::AtLeast(250.0)).beside("VXLAN, unencrypted", &vxlan);
    Ok(vec![row])
}
