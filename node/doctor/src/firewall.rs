//! Other firewalls that block this node's ports or its VMs.

use godwit_network::{BRIDGE, Blocked, HostFirewall, Protocol};
use godwit_proto::api::Network;
use godwit_proto::codes::ErrorCode;

use super::finding::Finding;
use super::host::Host;
use super::node::Setup;

const SUBJECT: &str = "firewall";

pub(crate) fn look(host: &Host, setup: &Setup, networks: &[Network]) -> Vec<Finding> {
    let firewall = match HostFirewall::read() {
        Ok(firewall) => firewall,
        Err(_) if !rustix::process::geteuid().is_root() => {
            return vec![
                Finding::note(SUBJECT, "not checked: only root can read the rules")
                    .with_fix("sudo godwit doctor"),
            ];
        }
        Err(error) => return vec![Finding::lack(SUBJECT, error.coded().causing("not checked"))],
    };
    // A single node needs no open port, and every cluster has a NAT network even if no VM uses it.
    let note = |blocked: Blocked| Finding::note(SUBJECT, blocked.text).with_fix(blocked.command);
    let mut findings: Vec<_> = ports(host, setup, &firewall)
        .into_iter()
        .map(note)
        .collect();
    for network in networks.iter().filter(|_| !setup.is_witness()) {
        let is_nat = network.bridge == BRIDGE;
        let found = match is_nat {
            true => firewall.on_nat(BRIDGE),
            false => firewall.on_bridge(&network.bridge, network.vlan.is_some()),
        };
        for blocked in found {
            let finding = match blocked.is_certain && !is_nat {
                true => Finding::problem(SUBJECT, ErrorCode::Tap, blocked.text)
                    .with_fix(blocked.command),
                false => note(blocked),
            };
            if !findings.contains(&finding) {
                findings.push(finding);
            }
        }
    }
    if findings.is_empty() {
        let text = match networks {
            [] => "none found that blocks this node's ports",
            _ => "none found that blocks this node's ports or networks",
        };
        findings.push(Finding::ok(SUBJECT, text));
    }
    findings
}

fn ports(host: &Host, setup: &Setup, firewall: &HostFirewall) -> Vec<Blocked> {
    let (address, port) = (setup.address().ip(), setup.address().port());
    let what = format!("cluster traffic on UDP port {port}");
    let mut found = firewall.on_ports(&what, address, Protocol::Udp, port..=port);
    let ephemeral = host
        .read("proc/sys/net/ipv4/ip_local_port_range")
        .unwrap_or_default();
    let ends: Vec<u16> = ephemeral.split_whitespace().flat_map(str::parse).collect();
    if let (&[first, last], false) = (ends.as_slice(), setup.is_witness()) {
        let what = format!("live migration and replication on UDP ports {first}-{last}");
        found.extend(firewall.on_ports(&what, address, Protocol::Udp, first..=last));
    }
    if let Setup::Present(Ok(config)) = setup {
        for (name, listen) in [
            ("the API", config.listen_api),
            ("metrics", config.listen_metrics),
            ("the dashboard", config.dashboard.listen),
        ] {
            let Some(listen) = listen else { continue };
            let port = listen.port();
            let what = format!("{name} on TCP port {port}");
            found.extend(firewall.on_ports(&what, listen.ip(), Protocol::Tcp, port..=port));
        }
    }
    found
}
