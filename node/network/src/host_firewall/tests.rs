use super::*;

/// The default policy, the rules, the traffic, and a part of the report.
const CASES: &str = r#"
ACCEPT | | bridged |
DROP | | bridged | `iptables -I FORWARD -i br0 -o br0 -j ACCEPT`
DROP | FORWARD -j DOCKER-USER; DOCKER-USER -j RETURN; FORWARD -i docker0 ! -o docker0 -j ACCEPT | bridged | -I DOCKER-USER -i br0
DROP | FORWARD -j DOCKER-USER; DOCKER-USER -i br+ -o br0 -j ACCEPT | bridged |
DROP | FORWARD -j DOCKER-USER; DOCKER-USER -j RETURN; DOCKER-USER -i br0 -j ACCEPT | bridged | blocks
DROP | FORWARD -m comment --comment "not \" -j DROP" -m physdev --physdev-is-bridged -j ACCEPT | bridged |
DROP | FORWARD -m physdev --physdev-is-bridged -j ACCEPT | outbound | blocks
DROP | FORWARD -i br0 ! -o br0 -j ACCEPT | bridged | blocks
DROP | FORWARD -i br0 -o eth0 -j ACCEPT | outbound |
DROP | FORWARD -i br0 -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT | bridged | blocks
DROP | FORWARD -s 192.0.2.0/24 -j ACCEPT | bridged | may block
DROP | FORWARD -j ufw-before-forward | bridged | ufw route allow in on br0 out on br0
ACCEPT | FORWARD -s 192.0.2.1/32 -j DROP; FORWARD -j LOG | bridged |
ACCEPT | FORWARD -j REJECT --reject-with icmp-host-prohibited | outbound | -I FORWARD -o br0
ACCEPT | INPUT -j REJECT; INPUT -p udp -j ACCEPT | ports | -p udp --dport 32768:60999
DROP | INPUT -i lo -j ACCEPT; INPUT -p udp -m udp --dport 7400 -j ACCEPT; INPUT -p tcp -j ACCEPT | ports | blocks
DROP | INPUT -p udp -m multiport --dports 7400,32768:60999 -j ACCEPT | ports |
DROP | INPUT -j ufw-before-input | ports | ufw allow 32768:60999/udp
DROP | INPUT -i br0 -p udp -m udp --dport 53 -j ACCEPT | services | --dports 53,67"#;

#[test]
fn iptables_rules_are_followed_in_order_and_the_fix_suits_their_manager() {
    for case in CASES.lines().skip(1) {
        let cells: Vec<_> = case.split('|').map(str::trim).collect();
        let saved = format!(
            ":INPUT {0}\n:FORWARD {0}\n-A {1}",
            cells[0],
            cells[1].replace(';', "\n-A")
        );
        let table = Table {
            iptables: Some("iptables"),
            chains: iptables::chains(&saved),
            ..Table::default()
        };
        let flow = match cells[2] {
            "bridged" => Flow::Bridged("br0"),
            "outbound" => Flow::Outbound("br0"),
            "services" => Flow::Services("br0", "udp"),
            _ => Flow::Inbound("udp", 32768..=60999),
        };
        let firewall = HostFirewall {
            tables: vec![table],
            host: Host::default(),
        };
        let found = firewall.check(&flow, "it", &|_| true, &["eth0".into()]);
        assert_eq!(found.is_empty(), cells[3].is_empty(), "{case}: {found:?}");
        assert!(
            found.iter().all(|one| one.to_string().contains(cells[3])),
            "{case}: {found:?}"
        );
    }
}
