//! Guests with network cards: reached where they are, wherever that is.

use std::net::UdpSocket;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use godwit_guest::guest_process::spawn::GuestProcess;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::guest::{
    BootSpec, GuestSpec, HugePages, Kernel, MemorySpec, NetSpec, SerialSpec,
};
use godwit_testkit::{stays_true, until};
use rustix::process::{Pid, Signal, kill_process};

use super::sites::Site;
use super::{Cluster, NAMES, SLOW_TICK};
use crate::reach::{in_own_namespaces, shell};
use crate::support::{GODWIT, say_skipped};

const GUEST: &str = "10.66.0.2:7";

/// A bridge with an address of the host's own.
pub(super) fn make_bridge() {
    shell(
        "ip link set lo up
         ip link add br0 type bridge
         ip addr add 10.66.0.1/24 dev br0
         ip link set br0 up",
    );
}

/// The ports of the bridge.
fn ports() -> Vec<String> {
    let links = shell("ip -o link show master br0");
    let names = links.lines().filter_map(|line| line.split(": ").nth(1));
    names.map(str::to_owned).collect()
}

/// The bridge's port behind which it knows an address.
fn port_of(mac: &str) -> Option<String> {
    let known = shell("bridge fdb show br br0");
    let line = known.lines().find(|line| line.starts_with(mac))?;
    Some(line.split(' ').nth(2)?.to_owned())
}

/// Asks the guest until it answers with the same.
pub(super) fn reach(text: &str) {
    reach_at("10.66.0.1:0", GUEST, text);
}

pub(super) fn reach_at(from: &str, guest: &str, text: &str) {
    reach_by(&UdpSocket::bind(from).unwrap(), guest, text);
}

fn reach_by(socket: &UdpSocket, guest: &str, text: &str) {
    let wait = Some(Duration::from_millis(100));
    socket.set_read_timeout(wait).unwrap();
    until(&format!("the guest answers {text:?}"), || {
        // Refused or unreachable is no answer either.
        let _ = socket.send_to(text.as_bytes(), guest);
        let mut answer = [0; 64];
        matches!(socket.recv(&mut answer), Ok(len) if &answer[..len] == text.as_bytes())
    });
}

#[test]
fn a_nat_network_is_made_by_the_nodes_and_goes_with_its_last_use() {
    if !in_own_namespaces() {
        return;
    }
    if Command::new("nft").arg("--version").output().is_err() {
        return say_skipped("nftables is not installed");
    }
    shell("ip link set lo up");
    let cluster = Cluster::of(2);
    cluster.until("every node has the network", |cluster| {
        let all = (0..2).all(|node| has_network(cluster, node, "default"));
        all.then_some(())
    });
    // The guest's address has the number of its card, and this guest has to be told.
    let card = "default,mac=52:54:67:77:00:02";
    let cmdline = "net=ip:10.86.0.2/16 heartbeat=20";
    let arguments = [
        "vm",
        "create",
        "web",
        "--memory",
        "256M",
        "--cmdline",
        cmdline,
    ];
    let published = ["--net", "default,ip=10.86.0.2", "--publish", "7007:7/udp"];
    let _service = std::net::TcpListener::bind("0.0.0.0:8080").unwrap();
    cluster.done(
        0,
        &[&arguments[..], &published, &["--publish", "8080:80"]].concat(),
    );
    cluster.until("the host's port is reported", |cluster| {
        let shown = cluster.done(0, &["vm", "show", "web"]);
        (shown["usage"]["port_conflicts"] == serde_json::json!(["8080/tcp"])).then_some(())
    });
    let other = ["vm", "create", "other", "--no-start", "--net", card];
    let refused = cluster.refused(0, &other, 65);
    assert!(refused.contains("is in use or out of range"), "{refused}");
    // All NAT networks share one subnet.
    cluster.done(0, &["network", "create", "second", "--nat"]);
    for (nic, reason) in [
        ("second,ip=10.86.0.2", "already in use"),
        ("default,ip=10.86.0.1", "from 10.86.0.2 to"),
        ("default,ip=10.87.0.9", "from 10.86.0.2 to"),
        ("default,ip=10.86.0.9,mac=52:54:67:77:00:08", "only one"),
    ] {
        let refused = cluster.refused(0, &[&other[..5], &[nic]].concat(), 65);
        assert!(refused.contains(reason), "{refused}");
    }
    cluster.done(0, &["network", "delete", "second"]);
    let first = cluster.until_running(0, "web");
    let guest = cluster.answered(0, &["vm", "show", "web"]).document;
    assert_eq!(guest["networks"][0]["address"], "10.86.0.2");
    reach_at("10.86.0.1:0", "10.86.0.2:7", "where it was started");
    // The kernel would go on with what it decided for packets from before.
    cluster.until("the port is published", |_| {
        let table = shell("nft list table inet godwit");
        table.contains("7007").then_some(())
    });
    reach_at("127.0.0.1:0", "127.0.0.1:7007", "at the port of its node");
    shell("nft flush ruleset");
    cluster.until("the port is published again", |_| {
        shell("nft list ruleset").contains("7007").then_some(())
    });
    reach_at("127.0.0.1:0", "127.0.0.1:7007", "after a firewall reload");
    let target = NAMES[(first + 1) % 2];
    cluster.done(0, &["vm", "migrate", "web", "--target", target]);
    reach_at("10.86.0.1:0", "10.86.0.2:7", "where it was moved");
    let has_filters = |anti_spoofing: bool, isolation: bool| {
        cluster.until("only the current tap is left", |_| {
            (shell("ip -o link").matches(": gw").count() == 1).then_some(())
        });
        assert_eq!(shell("tc qdisc").contains("clsact"), anti_spoofing);
        assert_eq!(shell("ip -o link").contains("group 26487"), isolation);
    };
    has_filters(true, true);
    // The test guest has no TCP, and its refusal comes through the cluster.
    let code = i32::from(CodedError::new(ErrorCode::NodeNotReady, "").exit_code());
    let refused = cluster.refused(0, &["vm", "forward", "web", "22"], code);
    assert!(refused.contains("port 22"), "{refused}");

    for (nic, anti_spoofing) in [
        ("net0,host-isolation=off", true),
        ("net0,anti-spoofing=off", false),
    ] {
        let changed = cluster.done(0, &["vm", "set", "web", "--nic", nic]);
        assert_eq!(changed["object"]["pending"]["status"], "needs-restart");
        cluster.done(0, &["vm", "stop", "--force", "web"]);
        cluster.done(0, &["vm", "start", "web"]);
        has_filters(anti_spoofing, false);
    }
    cluster.done(0, &["vm", "stop", "--force", "web"]);
    cluster.done(0, &["vm", "delete", "web"]);
    cluster.done(0, &["network", "delete", "default"]);
    cluster.until("the bridge is gone", |_| {
        (!shell("ip -o link").contains("godwit0")).then_some(())
    });
    assert_eq!(shell("nft list tables").trim(), "");
}

#[test]
fn a_guest_on_a_nat_network_is_reached_from_every_host_wherever_it_moves() {
    if !in_own_namespaces() {
        return;
    }
    if Command::new("nft").arg("--version").output().is_err() {
        return say_skipped("nftables is not installed");
    }
    make_bridge();
    let cluster = Cluster::at(Site::apart(3));
    cluster.until("every node could have the network", |cluster| {
        let all = (0..3).all(|node| has_network(cluster, node, "default"));
        all.then_some(())
    });
    let sites: Vec<_> = cluster.nodes.iter().map(|node| &node.site).collect();
    let has_bridge = |at: usize| sites[at].shell("ip -o link").contains("godwit0");
    assert!(!(0..3).any(has_bridge), "nobody needs it");
    for (name, number) in [("web", "02"), ("db", "03")] {
        let card = format!("default,mac=52:54:67:77:00:{number}");
        let cmdline = format!(
            "net=ip:10.86.0.{}/16 heartbeat=20 {SLOW_TICK}",
            &number[1..]
        );
        let create = ["vm", "create", name, "--memory", "64M", "--net", &card];
        cluster.done(0, &[&create[..], &["--cmdline", &cmdline]].concat());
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
            reach_by(
                socket,
                "10.86.0.2:7",
                &format!("from {host} after {turn} moves"),
            );
        }
        at = (at + 1) % 3;
        cluster.done(0, &["vm", "migrate", "web", "--target", NAMES[at]]);
    }
    reach_by(&sockets[0], "10.86.0.3:7", "the guest that never moved");
}

/// The guest processes of a node, to be killed with nobody told.
fn guest_processes(cluster: &Cluster, node: usize) -> Vec<Pid> {
    let entries = std::fs::read_dir(cluster.nodes[node].dir.join("guests")).unwrap();
    let sockets = entries
        .flatten()
        .map(|entry| entry.path().join("guest.sock"));
    let found = sockets.filter_map(|socket| GuestProcess::adopt(&socket).ok());
    found
        .map(|process| Pid::from_raw(process.pid()).unwrap())
        .collect()
}

pub(super) fn has_network(cluster: &Cluster, node: usize, network: &str) -> bool {
    let node = cluster.answered(0, &["node", "show", NAMES[node]]).document;
    let networks = node["networks"].as_array();
    networks.is_some_and(|all| all.iter().any(|one| one["name"] == network))
}

/// Makes a network known that so many nodes have, and waits until they said so.
pub(super) fn create_network(cluster: &Cluster, name: &str, bridge: &str, nodes: usize) {
    cluster.done(0, &["network", "create", name, "--bridge", bridge]);
    cluster.until("every node has the network", |cluster| {
        (0..nodes)
            .all(|node| has_network(cluster, node, name))
            .then_some(())
    });
}

/// A guest that answers on the network `lan` and does `more`, and could be started anywhere.
pub(super) fn create_guest(cluster: &Cluster, name: &str, more: &str) {
    let cmdline = format!("net=ip:10.66.0.2/24 heartbeat=20 {SLOW_TICK} {more}");
    let mut arguments = vec!["vm", "create", name, "--memory", "256M", "--net", "lan"];
    arguments.extend(["--failover", "restart", "--cmdline", &cmdline]);
    cluster.done(0, &arguments);
}

#[test]
fn a_guest_is_reached_after_a_move_without_its_daemon_and_after_its_node_is_lost() {
    if !in_own_namespaces() {
        return;
    }
    make_bridge();
    let mut cluster = Cluster::with_short_leases(3);
    create_network(&cluster, "lan", "br0", 3);
    create_guest(&cluster, "web", "");
    let first = cluster.until_running(0, "web");
    let guest = cluster.answered(0, &["vm", "show", "web"]).document;
    let mac = guest["networks"][0]["mac"].as_str().unwrap().to_owned();
    reach("where it was started");
    let [tap] = ports().try_into().unwrap();
    assert_eq!(port_of(&mac), Some(tap.clone()));

    // The bridge hears of the move from the target, before anybody asks the guest.
    let second = (first + 1) % 3;
    cluster.done(0, &["vm", "migrate", "web", "--target", NAMES[second]]);
    cluster.until("the bridge knows where the guest is", |_| {
        port_of(&mac).filter(|port| *port != tap)
    });
    reach("where it was moved");
    cluster.until("the tap that it left is gone", |_| {
        (!ports().contains(&tap)).then_some(())
    });
    let [tap] = ports().try_into().unwrap();

    // Its tap is its process's, and nobody else's.
    let processes = guest_processes(&cluster, second);
    assert_eq!(processes.len(), 1);
    cluster.kill(second);
    reach("without its daemon");
    for process in processes {
        kill_process(process, Signal::KILL).unwrap();
    }
    cluster.until("the tap of what was killed is gone", |_| {
        (!ports().contains(&tap)).then_some(())
    });

    let ask = (second + 1) % 3;
    let third = cluster.until_running_on(ask, "web", |node| node != second);
    reach("where it was started again");
    let guest = cluster.answered(ask, &["vm", "show", "web"]).document;
    assert_eq!(guest["networks"][0]["mac"], mac.as_str());
    assert_eq!(ports().len(), 1);
    // It would be given time to power itself off.
    cluster.done(ask, &["vm", "stop", "web", "--no-wait"]);
    for process in guest_processes(&cluster, third) {
        kill_process(process, Signal::KILL).unwrap();
    }
    cluster.until("no tap is left", |_| ports().is_empty().then_some(()));
}

#[test]
fn a_guest_that_moved_to_another_host_is_known_there_to_the_network_between() {
    if !in_own_namespaces() {
        return;
    }
    make_bridge();
    let cluster = Cluster::at(Site::apart(3));
    create_network(&cluster, "lan", "br0", 3);
    create_guest(&cluster, "web", "");
    let mut at = cluster.until_running(0, "web");
    let guest = cluster.answered(0, &["vm", "show", "web"]).document;
    let mac = guest["networks"][0]["mac"].as_str().unwrap();
    reach("where it was started");
    for turn in 0..3 {
        assert_eq!(port_of(mac), Some(format!("wire{at}")));
        at = (at + 1) % 3;
        cluster.done(0, &["vm", "migrate", "web", "--target", NAMES[at]]);
        // Nobody asks the guest anything.
        cluster.until("the bridge between them has learned", |_| {
            (port_of(mac) == Some(format!("wire{at}"))).then_some(())
        });
        reach(&format!("after move {turn}"));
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
        name: "sly".into(),
        vcpus: 1,
        memory: MemorySpec {
            size_bytes: 32 << 20,
            huge_pages: HugePages::None,
        },
        cpu_profile: "host".into(),
        boot: BootSpec {
            kernel: Kernel::BuiltIn,
            initrd: None,
            cmdline: None,
        },
        serial: SerialSpec::Null,
        disks: Vec::new(),
        nets: vec![NetSpec {
            id: "net0".into(),
            tap: "gw-of-another".into(),
            mac: None,
            queue_pairs: 1,
            offload: true,
        }],
        rng: false,
        console: None,
        slots: Default::default(),
        uuid: None,
        fallback_firmware: None,
        guest_agent: false,
        hardware: Default::default(),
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
    let late = process
        .client()
        .unwrap()
        .hand_taps(&Vec::new())
        .unwrap_err();
    assert_eq!(late.coded().code(), ErrorCode::WrongState);
}

#[test]
fn a_guest_is_placed_only_where_its_bridge_is() {
    if !in_own_namespaces() {
        return;
    }
    make_bridge();
    let cluster = Cluster::of(1);
    create_network(&cluster, "wan", "br7", 0);
    let cards = ["--net", "wan", "--network", "wan,mac=02:00:00:00:00:09"];
    let create = [&["vm", "create", "web", "--memory", "64M"], &cards[..]].concat();
    let refused = cluster.refused(0, &create, 63);
    assert!(
        refused.contains("it does not have network wan"),
        "{refused}"
    );
    // A bridge that comes is found, and one that goes is missed.
    let make = "ip link add br7 type bridge && ip link set br7 up";
    let ports = || shell("ip -o link show master br7").lines().count();
    shell(make);
    cluster.until("the node has the network", |cluster| {
        has_network(cluster, 0, "wan").then_some(())
    });
    cluster.done(0, &create);
    cluster.until_running(0, "web");
    let guest = cluster.answered(0, &["vm", "show", "web"]).document;
    assert_eq!(guest["networks"][1]["mac"], "02:00:00:00:00:09");
    assert_eq!(ports(), 2);
    shell("ip link delete br7");
    cluster.until("the node misses the network", |cluster| {
        (!has_network(cluster, 0, "wan")).then_some(())
    });
    assert_eq!(cluster.runs_on(0, "web"), Some(0));
    // As when the host's network is restarted.
    shell(make);
    cluster.until("both cards are on it again", |_| {
        (ports() == 2).then_some(())
    });
}

#[test]
fn a_node_that_may_not_make_taps_has_no_network() {
    if !in_own_namespaces() {
        return;
    }
    make_bridge();
    let cluster = Cluster::at(vec![Site::powerless()]);
    cluster.done(0, &["network", "create", "lan", "--bridge", "br0"]);
    // As long as it takes a node that may.
    stays_true(Duration::from_secs(5), "the node lacks the network", || {
        !has_network(&cluster, 0, "lan")
    });
    let refused = cluster.refused(0, &["vm", "create", "web", "--net", "lan"], 63);
    for part in [
        "it does not have network lan",
        "allow its daemon to create tap devices",
    ] {
        assert!(refused.contains(part), "{refused}");
    }
    // Guests that need none run there.
    cluster.done(0, &["vm", "create", "web", "--memory", "64M"]);
}
