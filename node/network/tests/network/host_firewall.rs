//! Compares the reports about other firewalls with what the kernel does.

use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use godwit_network::{HostFirewall, Range, address, mac};
pub(crate) use godwit_testkit::say_skipped;

use crate::world::{GUEST, World};

#[test]
fn a_bridge_is_reported_exactly_while_the_kernel_blocks_it_and_the_fix_works() {
    let Some(world) = World::new() else { return };
    let host = &world.host;
    if !host.run(HostFirewall::may_filter_bridges) {
        return say_skipped("needs the module br_netfilter");
    }
    host.sh("ip link add br0 up type bridge");
    let (client, server) = (host.attach("br0", GUEST + 1), host.attach("br0", GUEST + 2));
    let listener = server
        .run(|| TcpListener::bind((address(Range::DEFAULT, mac(GUEST + 2)).unwrap(), 80)).unwrap());
    let to = listener.local_addr().unwrap();
    let connects =
        |ms| client.run(|| TcpStream::connect_timeout(&to, Duration::from_millis(ms)).is_ok());
    let blocked = || host.run(|| HostFirewall::read().unwrap().on_bridge("br0", false));
    let only_replies = "policy drop; ct state established,related accept";
    let only_services = "icmp type echo-request accept; tcp dport 22 accept; drop";
    let some_dropped = "ip saddr 192.0.2.1 drop; ct state invalid drop";
    for (sysctl, option, rules, is_blocked) in [
        (0, 0, "policy drop", false),
        (0, 1, "policy drop", true),
        (1, 0, only_replies, true),
        (1, 0, only_services, true),
        (1, 0, some_dropped, false),
        (1, 0, "iifname vmap { br0 : goto open }; drop", false),
        (1, 0, "iifname != { br0, br1 } jump open; drop", true),
    ] {
        host.sh(&format!(
            "echo {sysctl} | tee /proc/sys/net/bridge/bridge-nf-call-ip*tables
             ip link set br0 type bridge nf_call_iptables {option}
             nft flush ruleset
             nft 'table inet other {{ chain open {{ accept; }}; chain main {{ type filter hook forward priority 0; {rules}; }}; }}'"
        ));
        let found = blocked();
        assert_eq!(found.len(), usize::from(is_blocked), "{rules}: {found:?}");
        if is_blocked {
            assert!(found[0].is_certain && !connects(50), "{rules}");
            host.sh(&found[0].command);
            assert_eq!(blocked(), []);
        }
        assert!(connects(30_000), "{rules}");
    }
}
