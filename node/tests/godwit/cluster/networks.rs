//! Guests with network cards: reached where they are, wherever that is.

use std::net::UdpSocket;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use godwit_guest::guest_process::spawn::GuestProcess;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::guest::{GuestSpec, NetSpec};
use godwit_proto::process::GuestState;
use godwit_testkit::{observed, stays_true, until};

use super::sites::Site;
use super::{Cluster, HEARTBEAT, NAMES, SLOW_TICK};
use crate::reach::{
    in_own_namespaces, in_own_namespaces_with_bridge, make_bridge, port_of, reach_by, shell,
};
use crate::support::{GODWIT, assert_contains, say_skipped};

const GUEST: &str = "10.66.0.2:7";

/// As [`in_own_namespaces`], for a test that needs the NAT network.
pub(super) fn can_have_nat() -> bool {
    if !in_own_namespaces() {
        return false;
    }
    let has_nft = Command::new("nft").arg("--version").output().is_ok();
    if !has_nft {
        say_skipped("nftables is not installed");
    }
    has_nft
}

/// The ports of the bridge.
fn ports() -> Vec<String> {
    let links = shell("ip -o link show master br0");
    let names = links.lines().filter_map(|line| line.split(": ").nth(1));
    names.map(str::to_owned).collect()
}

/// Asks the guest until it answers with the same.
pub(super) fn reach(text: &str) {
    reach_at("10.66.0.1:0", GUEST, text);
}

pub(super) fn reach_at(from: &str, guest: &str, text: &str) {
    reach_by(&UdpSocket::bind(from).unwrap(), guest, text);
}

#[test]
fn a_nat_network_is_made_by_the_nodes_and_goes_with_its_last_use() {
    if !can_have_nat() {
        return;
    }
    let cluster = Cluster::of(2);
    until_all_have(&cluster, "default");
    // The guest's address has the number of its card, and this guest has to be told.
    let card = "default,mac=52:54:67:77:00:02";
    let create = "vm create web --memory 64M --cmdline 'net=ip:10.86.0.2/16 heartbeat=200'";
    let published = "--net default,ip=10.86.0.2 --publish 7007:7/udp --publish 8080:80";
    let _service = std::net::TcpListener::bind("0.0.0.0:8080").unwrap();
    cluster.run(0, &format!("{create} {published}"));
    cluster.until("the host's port is reported", |cluster| {
        let shown = cluster.vm(0, "web");
        shown["usage"]["port_conflicts"] == serde_json::json!(["8080/tcp"])
    });
    let other = "vm create other --no-start --net";
    // All NAT networks share one subnet.
    cluster.run(0, "network create second --nat");
    for (nic, reason) in [
        (card, "is in use or out of range"),
        ("second,ip=10.86.0.2", "already in use"),
        ("default,ip=10.86.0.1", "from 10.86.0.2 to"),
        ("default,ip=10.87.0.9", "from 10.86.0.2 to"),
        ("default,ip=10.86.0.9,mac=52:54:67:77:00:08", "only one"),
    ] {
        cluster.refuses(0, &format!("{other} {nic}"), 65, reason);
    }
    cluster.run(0, "network delete second");
    let first = cluster.until_running(0, "web");
    let guest = cluster.vm(0, "web");
    assert_eq!(guest["networks"][0]["address"], "10.86.0.2");
    reach_at("10.86.0.1:0", "10.86.0.2:7", "where it was started");
    // The kernel would go on with what it decided for packets from before.
    cluster.until("the port is published", |_| {
        shell("nft list table inet godwit").contains("7007")
    });
    reach_at("127.0.0.1:0", "127.0.0.1:7007", "at the port of its node");
    shell("nft flush ruleset");
    cluster.until("the port is published again", |_| {
        shell("nft list ruleset").contains("7007")
    });
    reach_at("127.0.0.1:0", "127.0.0.1:7007", "after a firewall reload");
    let target = NAMES[(first + 1) % 2];
    cluster.run(0, &format!("vm migrate web --target {target}"));
    reach_at("10.86.0.1:0", "10.86.0.2:7", "where it was moved");
    let has_filters = |anti_spoofing: bool, isolation: bool| {
        cluster.until("only the current tap is left", |_| {
            shell("ip -o link").matches(": gw").count() == 1
        });
        let filters =
            shell("tc filter show ingress dev $(ip -o link | grep -o ': gw[^:]*' | cut -c3-)");
        assert_eq!(filters.contains("pref 1 "), anti_spoofing, "{filters}");
        assert_eq!(shell("ip -o link").contains("group 26487"), isolation);
    };
    has_filters(true, true);
    // The test guest has no TCP, and its refusal comes through the cluster.
    let code = i32::from(CodedError::new(ErrorCode::NodeNotReady, "").exit_code());
    cluster.refuses(0, "vm forward web 22", code, "port 22");

    for (nic, anti_spoofing) in [
        ("net0,host-isolation=off", true),
        ("net0,anti-spoofing=off", false),
    ] {
        let changed = cluster.run(0, &format!("vm set web --nic {nic}"));
        assert_eq!(changed["object"]["pending"]["status"], "needs-restart");
        cluster.run(0, "vm stop --force web");
        cluster.run(0, "vm start web");
        has_filters(anti_spoofing, false);
    }
    cluster.run(0, "vm stop --force web");
    cluster.run(0, "vm delete web");
    cluster.run(0, "network delete default");
    cluster.until("the bridge is gone", |_| {
        !shell("ip -o link").contains("godwit0")
    });
    until("the firewall's tables are gone", || {
        let tables = shell("nft list tables");
        observed(tables.trim().is_empty(), tables)
    });
}

#[test]
fn a_guest_on_a_nat_network_is_reached_from_every_host_wherever_it_moves() {
    if !can_have_nat() {
        return;
    }
    make_bridge();
    let cluster = Cluster::at(Site::apart(3));
    until_all_have(&cluster, "default");
    let sites: Vec<_> = cluster.nodes.iter().map(|node| &node.site).collect();
    let has_bridge = |at: usize| sites[at].shell("ip -o link").contains("godwit0");
    assert!(!(0..3).any(has_bridge), "nobody needs it");
    for (name, number) in [("web", 2), ("db", 3)] {
        let card = format!("--net default,mac=52:54:67:77:00:0{number}");
        let cmdline = format!("net=ip:10.86.0.{number}/16 heartbeat=200");
        cluster.create_with(name, &cmdline, &card);
    }
    let mut at = cluster.until_running(0, "web");
    let other = cluster.until_running(0, "db");
    assert_ne!(at, other);
    let third = 3 - at - other;
    assert!(has_bridge(at) && has_bridge(other) && !has_bridge(third));
    // Each host keeps its socket, so that it is the same connection all the time.
    let sockets = [at, other].map(|at| sites[at].socket());
    for turn in 0..4 {
        for (host, socket) in sockets.iter().enumerate() {
            let text = format!("from {host} after {turn} moves");
            reach_by(socket, "10.86.0.2:7", &text);
        }
        at = (at + 1) % 3;
        cluster.migrate(0, "web", at);
    }
    reach_by(&sockets[0], "10.86.0.3:7", "the guest that never moved");
}

pub(super) fn has_network(cluster: &Cluster, node: usize, network: &str) -> bool {
    let node = cluster.node(0, node);
    let networks = node["networks"].as_array();
    networks.is_some_and(|all| all.iter().any(|one| one["name"] == network))
}

/// Waits until every node has said that it has a network.
pub(super) fn until_all_have(cluster: &Cluster, network: &str) {
    cluster.until("every node has the network", |cluster| {
        (0..cluster.nodes.len()).all(|node| has_network(cluster, node, network))
    });
}

/// Creates the network `lan` on the bridge `br0`, which every node has.
pub(super) fn create_lan(cluster: &Cluster) {
    cluster.run(0, "network create lan --bridge br0");
    until_all_have(cluster, "lan");
}

/// A guest that answers on the network `lan` and does `more`, and could be started anywhere.
pub(super) fn create_guest(cluster: &Cluster, name: &str, more: &str) {
    let cmdline = format!("net=ip:10.66.0.2/24 heartbeat=20 {SLOW_TICK} {more}");
    let options = "--memory 256M --net lan --failover restart";
    cluster.run(
        0,
        &format!("vm create {name} {options} --cmdline '{cmdline}'"),
    );
}

/// As [`create_guest`], for a guest `web` that only answers.
fn create_quiet_guest(cluster: &Cluster) {
    let cmdline = format!("net=ip:10.66.0.2/24 {HEARTBEAT}");
    cluster.create_with("web", &cmdline, "--net lan --failover restart");
}

#[test]
fn a_guest_is_reached_after_a_move_without_its_daemon_and_after_its_node_is_lost() {
    if !in_own_namespaces_with_bridge() {
        return;
    }
    let mut cluster = Cluster::of(3);
    create_lan(&cluster);
    create_quiet_guest(&cluster);
    let first = cluster.until_running(0, "web");
    let guest = cluster.vm(0, "web");
    let mac = guest["networks"][0]["mac"].as_str().unwrap().to_owned();
    reach("where it was started");
    let [tap] = ports().try_into().unwrap();
    assert_eq!(port_of(&mac), Some(tap.clone()));

    // The bridge hears of the move from the target, before anybody asks the guest.
    let second = (first + 1) % 3;
    cluster.migrate(0, "web", second);
    cluster.until("the bridge knows where the guest is", |_| {
        port_of(&mac).filter(|port| *port != tap)
    });
    reach("where it was moved");
    cluster.until("the tap that it left is gone", |_| !ports().contains(&tap));
    let [tap] = ports().try_into().unwrap();

    // Its tap is its process's, and nobody else's.
    assert_eq!(cluster.process_ids(second).len(), 1);
    cluster.kill(second);
    reach("without its daemon");
    cluster.kill_guests(second);
    cluster.until("the tap of what was killed is gone", |_| {
        !ports().contains(&tap)
    });

    let ask = (second + 1) % 3;
    let third = cluster.until_running_on(ask, "web", |node| node != second);
    reach("where it was started again");
    let guest = cluster.vm(ask, "web");
    assert_eq!(guest["networks"][0]["mac"], mac.as_str());
    assert_eq!(ports().len(), 1);
    // It would be given time to power itself off.
    cluster.run(ask, "vm stop web --no-wait");
    cluster.kill_guests(third);
    cluster.until("no tap is left", |_| ports().is_empty());
}

#[test]
fn each_migration_raises_the_epoch_and_updates_the_bridge_between_the_hosts() {
    if !in_own_namespaces_with_bridge() {
        return;
    }
    let cluster = Cluster::at(Site::apart(3));
    create_lan(&cluster);
    create_quiet_guest(&cluster);
    let mut at = cluster.until_running(0, "web");
    let guest = cluster.vm(0, "web");
    let mac = guest["networks"][0]["mac"].as_str().unwrap();
    reach("where it was started");
    for turn in 0..3 {
        assert_eq!(port_of(mac), Some(format!("wire{at}")));
        let (from, epoch) = (at, cluster.epoch("web"));
        at = (at + 1) % 3;
        cluster.migrate(turn, "web", at);
        // Nobody asks the guest anything.
        cluster.until("the bridge between them has learned", |_| {
            port_of(mac) == Some(format!("wire{at}"))
        });
        reach(&format!("after move {turn}"));
        cluster.until_running_on(from, "web", |node| node == at);
        cluster.until_no_guest_on(from);
        assert_eq!(cluster.processes(at), [GuestState::Running], "turn {turn}");
        assert!(cluster.epoch("web") > epoch, "turn {turn}");
    }
}

#[test]
fn a_process_opens_no_tap_by_name_once_it_was_handed_taps() {
    let dir = tempfile::tempdir().unwrap();
    let process = GuestProcess::spawn(Path::new(GODWIT), dir.path()).unwrap();
    let process = process.kill_on_drop(true);
    // Those of a guest without network cards.
    process.client().unwrap().hand_taps(&Vec::new()).unwrap();
    let spec = GuestSpec {
        nets: vec![NetSpec {
            id: "net0".into(),
            tap: "gw-of-another".into(),
            mac: None,
            queue_pairs: 1,
            offload: true,
        }],
        ..GuestSpec::new("sly", 32 << 20)
    };
    let refused = process.client().unwrap().create(&spec).unwrap_err();
    assert_eq!(refused.coded().code(), ErrorCode::Tap, "{refused}");
    assert!(refused.to_string().contains("queues for tap"), "{refused}");
    // The process is as good as before for a guest that needs none.
    let spec = GuestSpec {
        nets: Vec::new(),
        ..spec
    };
    process.client().unwrap().create(&spec).unwrap();
    // It has its guest: taps come too late.
    let late = process.client().unwrap().hand_taps(&Vec::new());
    assert_eq!(late.unwrap_err().coded().code(), ErrorCode::WrongState);
}

#[test]
fn a_guest_is_placed_only_where_its_bridge_is() {
    if !in_own_namespaces_with_bridge() {
        return;
    }
    let cluster = Cluster::of(1);
    cluster.run(0, "network create wan --bridge br7");
    let cards = "--net wan --network wan,mac=02:00:00:00:00:09";
    let create = format!("vm create web --memory 64M {cards}");
    cluster.refuses(0, &create, 63, "it does not have network wan");
    // A bridge that comes is found, and one that goes is missed.
    let make = "ip link add br7 type bridge && ip link set br7 up";
    let ports = || shell("ip -o link show master br7").lines().count();
    shell(make);
    cluster.until("the node has the network", |cluster| {
        has_network(cluster, 0, "wan")
    });
    cluster.run(0, &create);
    cluster.until_running(0, "web");
    let guest = cluster.vm(0, "web");
    assert_eq!(guest["networks"][1]["mac"], "02:00:00:00:00:09");
    assert_eq!(ports(), 2);
    shell("ip link delete br7");
    cluster.until("the node misses the network", |cluster| {
        !has_network(cluster, 0, "wan")
    });
    assert_eq!(cluster.runs_on(0, "web"), Some(0));
    // As when the host's network is restarted.
    shell(make);
    cluster.until("both cards are on it again", |_| ports() == 2);
}

#[test]
fn a_node_that_may_not_make_taps_has_no_network() {
    if !in_own_namespaces_with_bridge() {
        return;
    }
    let cluster = Cluster::at(vec![Site::powerless()]);
    cluster.run(0, "network create lan --bridge br0");
    // As long as it takes a node that may.
    stays_true(Duration::from_secs(5), "the node lacks the network", || {
        !has_network(&cluster, 0, "lan")
    });
    let refused = cluster.refused(0, "vm create web --net lan", 63);
    assert_contains(&refused, "it does not have network lan");
    assert_contains(&refused, "allow its daemon to create tap devices");
    // Guests that need none run there.
    cluster.run(0, "vm create web --memory 64M");
}
