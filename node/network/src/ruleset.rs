//! What the host's nftables hold: whose our table is, and which other firewall drops the guests' packets.

use std::collections::BTreeSet;

use serde::Deserialize;
use serde_json::Value;

use crate::command::NFT;
use crate::error::NetworkError;
use crate::host::Family;
use crate::table::{guarded_set, owner_in};

/// Every table, chain, set and rule of the host.
#[derive(Debug, Default, Deserialize)]
pub(crate) struct Ruleset {
    nftables: Vec<Value>,
}

/// A chain that the kernel asks about packets.
struct Base<'a> {
    family: &'a str,
    table: &'a str,
    name: &'a str,
    hook: &'a str,
    drops: bool,
}

impl Ruleset {
    /// Reads what the kernel has.
    pub(crate) fn read() -> Result<Self, NetworkError> {
        NFT.ask(
            "read the host's firewall rules",
            &["--json", "list", "ruleset"],
        )
    }

    fn each<'a>(&'a self, kind: &'a str) -> impl Iterator<Item = &'a Value> {
        self.nftables
            .iter()
            .filter_map(move |object| object.get(kind))
    }

    pub(crate) fn has_table(&self, table: &str) -> bool {
        let mut tables = self.each("table");
        tables.any(|found| text(found, "family") == "inet" && text(found, "name") == table)
    }

    /// Whose table this is; `None` if there is no such table, or `nft flush table` has removed the rules of a network's.
    pub(crate) fn owner(&self, table: &str) -> Option<String> {
        let is_inside =
            |object: &&Value| text(object, "family") == "inet" && text(object, "table") == table;
        let mut rules = self.each("rule").filter(is_inside);
        if let Some(owner) = rules.find_map(|rule| owner_in(text(rule, "comment"))) {
            return Some(owner.to_owned());
        }
        let mut sets = self.each("set").filter(is_inside);
        let was_flushed = sets.any(|set| text(set, "name") == guarded_set(Family::V4));
        (self.has_table(table) && !was_flushed).then(|| "another program".to_owned())
    }

    /// The interfaces that forward for guests alone, by the tables of all networks or of all but `without`.
    pub(crate) fn guarded(&self, family: Family, without: Option<&str>) -> BTreeSet<String> {
        let sets = self.each("set").filter(|set| {
            text(set, "name") == guarded_set(family) && Some(text(set, "table")) != without
        });
        let elements = sets.filter_map(|set| set.get("elem")?.as_array()).flatten();
        elements
            .filter_map(|name| name.as_str().map(String::from))
            .collect()
    }

    /// What to tell the administrator about other firewalls that drop the packets of guests on this bridge.
    ///
    /// A packet passes only if every table accepts it, so the network's own table cannot help.
    pub(crate) fn warnings(&self, bridge: &str) -> Vec<String> {
        let mut warnings = Vec::new();
        for chain in self.each("chain").filter_map(Base::read) {
            let is_firewalld = chain.table == "firewalld";
            let what = match chain.hook {
                "forward" => "outbound VM traffic",
                "input" => "DHCP and DNS requests from VMs",
                _ => continue,
            };
            if !(chain.drops || is_firewalld) || self.lets_in(&chain, bridge) {
                continue;
            }
            let command = self.command(&chain, bridge);
            let warning = format!(
                "chain {} in firewall table {} {} on this host blocks {what} on {bridge}; allow it with `{command}`",
                chain.name, chain.family, chain.table,
            );
            // One command of firewalld and ufw is for several chains.
            if !warnings.iter().any(|w: &String| w.contains(&command)) {
                warnings.push(warning);
            }
        }
        warnings
    }

    /// The firewalls that drop what comes to a UDP port of this host, each with a command that lets it in. One with a rule
    /// for the port, whatever that does, is left alone.
    pub(crate) fn closing(&self, port: u16) -> Vec<(String, String)> {
        let inputs = self.each("chain").filter_map(Base::read);
        let closed = inputs.filter(|chain| {
            let drops = chain.drops || chain.table == "firewalld";
            let mut rules = self.each("rule").filter(|rule| {
                text(rule, "family") == chain.family && text(rule, "table") == chain.table
            });
            chain.hook == "input" && drops && !rules.any(|rule| has_port(&rule["expr"], port))
        });
        closed
            .map(|chain| {
                let Base {
                    family,
                    table,
                    name,
                    ..
                } = chain;
                let has_ufw = self.each("chain").any(|other| {
                    text(other, "table") == table && text(other, "name").starts_with("ufw")
                });
                let command = match (family, table) {
                    (_, "firewalld") => format!(
                        "firewall-cmd --permanent --add-port={port}/udp && firewall-cmd --reload"
                    ),
                    _ if has_ufw => format!("ufw allow {port}/udp"),
                    ("ip", "filter") => {
                        format!("iptables -I {name} -p udp --dport {port} -j ACCEPT")
                    }
                    ("ip6", "filter") => {
                        format!("ip6tables -I {name} -p udp --dport {port} -j ACCEPT")
                    }
                    _ => format!("nft insert rule {family} {table} {name} udp dport {port} accept"),
                };
                (format!("{family} {table}"), command)
            })
            .collect()
    }

    /// Whether a rule for the bridge is in the chain, or in one that such a chain may call.
    fn lets_in(&self, chain: &Base<'_>, bridge: &str) -> bool {
        let in_table =
            |o: &Value| text(o, "family") == chain.family && text(o, "table") == chain.table;
        let bases: BTreeSet<_> = self
            .each("chain")
            .filter(|other| in_table(other))
            .filter_map(Base::read)
            .map(|base| base.name)
            .collect();
        let mut rules = self.each("rule").filter(|rule| in_table(rule));
        rules.any(|rule| {
            let place = text(rule, "chain");
            (place == chain.name || !bases.contains(place)) && names(&rule["expr"], bridge)
        })
    }

    /// The command that lets the packets of the bridge pass this chain.
    fn command(&self, chain: &Base<'_>, bridge: &str) -> String {
        let has = |name: &str| {
            self.each("chain").any(|other| {
                text(other, "family") == chain.family
                    && text(other, "table") == chain.table
                    && text(other, "name") == name
            })
        };
        let forwards = chain.hook == "forward";
        if chain.table == "firewalld" {
            return format!(
                "firewall-cmd --permanent --zone=trusted --add-interface={bridge} && firewall-cmd --reload"
            );
        }
        if has("ufw-user-forward") || has("ufw6-user-forward") {
            return if forwards {
                format!("ufw route allow in on {bridge} && ufw route allow out on {bridge}")
            } else {
                format!("ufw allow in on {bridge} to any port 53,67 proto udp")
            };
        }
        let iptables = match (chain.family, chain.table) {
            ("ip", "filter") => Some("iptables"),
            ("ip6", "filter") => Some("ip6tables"),
            _ => None,
        };
        // Docker leaves this chain to the administrator, and keeps it when it starts again.
        let place = match has("DOCKER-USER") && forwards {
            true => "DOCKER-USER",
            false => chain.name,
        };
        let Base { family, table, .. } = chain;
        match iptables.filter(|_| matches!(chain.name, "FORWARD" | "INPUT")) {
            Some(iptables) if forwards => format!(
                "{iptables} -I {place} -i {bridge} -j ACCEPT && {iptables} -I {place} -o {bridge} -j ACCEPT"
            ),
            Some(iptables) => format!(
                "{iptables} -I {place} -i {bridge} -p udp -m multiport --dports 53,67 -j ACCEPT"
            ),
            None if forwards => format!(
                "nft insert rule {family} {table} {place} iifname {bridge} accept && \
                 nft insert rule {family} {table} {place} oifname {bridge} accept"
            ),
            None => format!(
                "nft insert rule {family} {table} {place} iifname {bridge} udp dport '{{ 53, 67 }}' accept"
            ),
        }
    }
}

impl<'a> Base<'a> {
    fn read(chain: &'a Value) -> Option<Self> {
        let hook = chain.get("hook")?.as_str()?;
        let is_filter = text(chain, "type") == "filter";
        let family = text(chain, "family");
        // Rules for other families see no packets of IP.
        let sees_ip = matches!(family, "ip" | "ip6" | "inet");
        (is_filter && sees_ip).then(|| Self {
            family,
            table: text(chain, "table"),
            name: text(chain, "name"),
            hook,
            drops: text(chain, "policy") == "drop",
        })
    }
}

/// The text at `key`, empty if there is none.
fn text<'a>(object: &'a Value, key: &str) -> &'a str {
    object.get(key).and_then(Value::as_str).unwrap_or_default()
}

/// Whether an expression has this text as a value.
fn names(expression: &Value, wanted: &str) -> bool {
    match expression {
        Value::String(text) => text == wanted,
        Value::Array(items) => items.iter().any(|item| names(item, wanted)),
        Value::Object(items) => items.values().any(|item| names(item, wanted)),
        _ => false,
    }
}

/// Whether an expression has this port as a value, or in a range.
fn has_port(expression: &Value, port: u16) -> bool {
    match expression {
        Value::Number(number) => number.as_u64() == Some(port.into()),
        Value::Array(items) => items.iter().any(|item| has_port(item, port)),
        Value::Object(items) => {
            items
                .iter()
                .any(|(key, item)| match (key.as_str(), item.as_array()) {
                    ("range", Some(ends)) => {
                        let ends: Vec<_> = ends.iter().filter_map(Value::as_u64).collect();
                        matches!(ends[..], [first, last] if (first..=last).contains(&port.into()))
                    }
                    _ => has_port(item, port),
                })
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn chain(family: &str, table: &str, name: &str, hook: &str, policy: &str) -> Value {
        json!({"chain": {"family": family, "table": table, "name": name, "type": "filter", "hook": hook, "policy": policy}})
    }

    fn called(table: &str, name: &str) -> Value {
        json!({"chain": {"family": "ip", "table": table, "name": name}})
    }

    fn allowed(family: &str, table: &str, chain: &str, bridge: &str) -> Value {
        let expr = json!([{"match": {"left": {"meta": {"key": "iifname"}}, "right": bridge}}, {"accept": null}]);
        json!({"rule": {"family": family, "table": table, "chain": chain, "expr": expr}})
    }

    fn warnings(nftables: &[Value]) -> Vec<String> {
        let nftables = nftables.to_vec();
        Ruleset { nftables }.warnings("godwit0")
    }

    #[test]
    fn each_firewall_that_drops_is_told_with_its_own_command() {
        let forward = chain("ip", "filter", "FORWARD", "forward", "drop");
        for (rules, expected) in [
            (vec![forward.clone()], "iptables -I FORWARD -i godwit0"),
            (
                vec![forward.clone(), called("filter", "DOCKER-USER")],
                "iptables -I DOCKER-USER -i godwit0",
            ),
            (
                vec![forward, called("filter", "ufw-user-forward")],
                "ufw route allow in on godwit0",
            ),
            (
                vec![chain("ip", "filter", "INPUT", "input", "drop")],
                "iptables -I INPUT -i godwit0 -p udp",
            ),
            (
                vec![
                    chain("inet", "firewalld", "filter_FORWARD", "forward", "accept"),
                    chain("inet", "firewalld", "filter_INPUT", "input", "accept"),
                ],
                "firewall-cmd --permanent",
            ),
            (
                vec![chain("inet", "mine", "fwd", "forward", "drop")],
                "nft insert rule inet mine fwd iifname godwit0",
            ),
        ] {
            let found = warnings(&rules);
            assert_eq!(found.len(), 1, "{found:?}");
            assert!(found[0].contains(expected), "{found:?}");
        }
    }

    #[test]
    fn a_firewall_that_keeps_other_nodes_out_is_told_unless_it_has_a_rule_for_the_port() {
        let closing = |rules: &[Value]| {
            let nftables = rules.to_vec();
            let found = Ruleset { nftables }.closing(7400);
            found
                .into_iter()
                .map(|(_, command)| command)
                .collect::<Vec<_>>()
        };
        let input = chain("ip", "filter", "INPUT", "input", "drop");
        assert_eq!(
            closing(std::slice::from_ref(&input)),
            ["iptables -I INPUT -p udp --dport 7400 -j ACCEPT"]
        );
        let ufw = [input.clone(), called("filter", "ufw-user-input")];
        assert_eq!(closing(&ufw), ["ufw allow 7400/udp"]);
        let none: [String; 0] = [];
        for right in [
            json!(7400),
            json!({"set": [22, 7400]}),
            json!({"range": [7000, 8000]}),
        ] {
            let expr =
                json!([{"match": {"left": {"payload": {"field": "dport"}}, "right": right}}]);
            let rule = json!({"rule": {"family": "ip", "table": "filter", "chain": "INPUT", "expr": expr}});
            assert_eq!(closing(&[input.clone(), rule]), none);
        }
        let others = [
            chain("ip", "filter", "INPUT", "input", "accept"),
            chain("ip", "filter", "FORWARD", "forward", "drop"),
        ];
        assert_eq!(closing(&others), none);
    }

    #[test]
    fn no_warning_is_left_when_the_bridge_is_allowed() {
        let forward = chain("ip", "filter", "FORWARD", "forward", "drop");
        let input = chain("ip", "filter", "INPUT", "input", "drop");
        let user = called("filter", "DOCKER-USER");
        let in_user = allowed("ip", "filter", "DOCKER-USER", "godwit0");
        let in_forward = allowed("ip", "filter", "FORWARD", "godwit0");
        let other = allowed("ip", "filter", "FORWARD", "godwit1");
        let none: [String; 0] = [];
        assert_eq!(warnings(&[forward.clone(), user, in_user]), none);
        assert_eq!(warnings(&[forward.clone(), in_forward.clone()]), none);
        assert_eq!(warnings(&[forward.clone(), other]).len(), 1);
        assert_eq!(warnings(&[forward, input, in_forward]).len(), 1);
        let accepts = chain("ip", "filter", "FORWARD", "forward", "accept");
        assert_eq!(warnings(&[accepts]), none);
    }
}
