//! The command that allows blocked traffic, for the program that manages the firewall.

use godwit_system::shell;

use super::Flow;
use super::verdict::{Action, Table};

pub(super) fn command(table: &Table, chain: &str, flow: &Flow<'_>) -> String {
    let calls = |start: &str| {
        table.chains[chain]
            .rules
            .iter()
            .any(|rule| matches!(&rule.action, Action::Jump(name) if name.starts_with(start)))
    };
    let (bridge, protocol, ports) = match flow {
        Flow::Bridged(bridge) | Flow::Outbound(bridge) | Flow::Services(bridge, _) => {
            (shell::word(bridge), "udp", "53,67".into())
        }
        Flow::Inbound(protocol, ports) if ports.start() == ports.end() => {
            (String::new(), *protocol, ports.start().to_string())
        }
        Flow::Inbound(protocol, ports) => (
            String::new(),
            *protocol,
            format!("{}-{}", ports.start(), ports.end()),
        ),
    };
    let list = ports.replace('-', ":");
    if table.name == "firewalld" {
        let change = match flow {
            // The zone `trusted` would also open the host to the bridge's network.
            Flow::Bridged(_) => {
                format!("--add-interface={bridge} && firewall-cmd --permanent --add-forward")
            }
            Flow::Outbound(_) | Flow::Services(..) => {
                format!("--zone=trusted --add-interface={bridge}")
            }
            Flow::Inbound(..) => format!("--add-port={ports}/{protocol}"),
        };
        format!("firewall-cmd --permanent {change} && firewall-cmd --reload")
    } else if calls("ufw") {
        match flow {
            Flow::Bridged(_) => format!("ufw route allow in on {bridge} out on {bridge}"),
            Flow::Outbound(_) => {
                format!("ufw route allow in on {bridge} && ufw route allow out on {bridge}")
            }
            Flow::Services(..) => format!("ufw allow in on {bridge} to any port {list}"),
            Flow::Inbound(..) => format!("ufw allow {list}/{protocol}"),
        }
    } else if let Some(iptables) = table.iptables {
        // Docker leaves this chain to the administrator, and keeps it when it restarts.
        let chain = if calls("DOCKER-USER") {
            "DOCKER-USER"
        } else {
            chain
        };
        let allow = |packets: String| format!("{iptables} -I {chain} {packets} -j ACCEPT");
        match flow {
            Flow::Bridged(_) => allow(format!("-i {bridge} -o {bridge}")),
            Flow::Outbound(_) => ["-i", "-o"]
                .map(|side| allow(format!("{side} {bridge}")))
                .join(" && "),
            Flow::Services(..) => ["udp", "tcp"]
                .map(|name| {
                    allow(format!(
                        "-i {bridge} -p {name} -m multiport --dports {list}"
                    ))
                })
                .join(" && "),
            Flow::Inbound(..) => allow(format!("-p {protocol} --dport {list}")),
        }
    } else {
        let Table { family, name, .. } = table;
        let allow =
            |packets: String| format!("nft insert rule {family} {name} {chain} {packets} accept");
        match flow {
            Flow::Bridged(_) => allow(format!("iifname {bridge} oifname {bridge}")),
            Flow::Outbound(_) => ["iifname", "oifname"]
                .map(|side| allow(format!("{side} {bridge}")))
                .join(" && "),
            Flow::Services(..) => allow(format!(
                "iifname {bridge} meta l4proto '{{ tcp, udp }}' th dport '{{ {ports} }}'"
            )),
            Flow::Inbound(..) => allow(format!("{protocol} dport {ports}")),
        }
    }
}
