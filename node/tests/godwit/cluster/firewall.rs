//! Project isolation, security groups and VLANs of real VMs (`docs/spec/firewall.md`).

use std::net::{Ipv4Addr, SocketAddrV4, UdpSocket};
use std::time::{Duration, Instant};

use godwit_testkit::until;
use rustix::net::{
    AddressFamily, SendFlags, SocketFlags, SocketType, ipproto, sendto, socket_with,
};

use super::Cluster;
use super::networks::{can_have_nat, reach_at, until_all_have};
use super::sites::Site;
use crate::reach::{in_own_namespaces_with_bridge, make_bridge, shell};
use crate::support::{PATIENCE, field};

/// TCP flags (RFC 9293).
const SYN: u8 = 0x02;
const ACK: u8 = 0x10;

/// Whether the guest echoes a datagram within 300 ms. The test guest has no TCP.
fn answers(socket: &UdpSocket, guest: &str) -> bool {
    let start = Instant::now();
    let text = format!("{start:?}");
    socket
        .set_read_timeout(Some(Duration::from_millis(300)))
        .unwrap();
    let _ = socket.send_to(text.as_bytes(), guest);
    let mut answer = [0; 128];
    while let Ok(length) = socket.recv(&mut answer) {
        if answer[..length] == *text.as_bytes() {
            return true;
        }
        assert!(start.elapsed() < PATIENCE);
    }
    false
}

/// The serial output of all VMs.
fn output(cluster: &Cluster) -> String {
    let nodes = 0..cluster.nodes.len();
    nodes.flat_map(|node| cluster.serial_logs(node)).collect()
}

/// The serial output on `node` of the VM that has booted with the address 10.86.0.`number`.
fn output_of(cluster: &Cluster, node: usize, number: u8) -> Option<String> {
    let mut logs = cluster.serial_logs(node).into_iter();
    logs.find(|text| text.contains(&format!("net ip=10.86.0.{number}")))
}

fn create(cluster: &Cluster, name: &str, number: u8, net: &str) {
    let cmdline = format!("{net}ip:10.86.0.{number}/16 heartbeat=500");
    let nic = format!("--net default,ip=10.86.0.{number}");
    cluster.create_with(name, &cmdline, &nic);
}

#[test]
fn udp_flows_and_a_port_on_every_node_follow_a_vm() {
    if !can_have_nat() {
        return;
    }
    make_bridge();
    let cluster = Cluster::at(Site::apart(2));
    until_all_have(&cluster, "default");
    let rules = "--allow udp:7,from=any --allow udp:1-65535,to=any";
    cluster.run(0, &format!("security-group create web {rules}"));
    let options = "--net default,ip=10.86.0.2 --node a --publish nodes:7007:7/udp";
    cluster.create_with("web", "net=ip:10.86.0.2/16 heartbeat=500", options);
    let [a, b] = [0, 1].map(|node| &cluster.nodes[node].site);
    let (host, _) = b.address.rsplit_once(':').unwrap();
    let (socket, port) = (a.socket(), format!("{host}:7007"));
    until("the VM's node reaches it through the other", || {
        answers(&socket, &port)
    });

    // The guest never sends first, so its reply above is the only way to the flow.
    cluster.run(0, "security-group set web --remove udp:7,from=any");
    until("the rule is gone", || !answers(&a.socket(), &port));
    for node in [1, 0] {
        cluster.migrate(0, "web", node);
        until("the flow has followed", || answers(&socket, &port));
        assert!(!answers(&a.socket(), &port));
    }
}

#[test]
fn isolation_and_security_groups_follow_a_vm_through_a_migration_and_a_failover() {
    if !can_have_nat() {
        return;
    }
    // Only the last step is about a lease, and the migrations before it must not lose one.
    let mut cluster = Cluster::of(2);
    until_all_have(&cluster, "default");
    for project in ["red", "blue"] {
        cluster.run(0, &format!("project create {project}"));
    }
    cluster.run(0, "security-group create red/web --allow udp:7,from=vms");
    create(&cluster, "red/web", 2, "net=");
    let at = cluster.until_running(0, "red/web");
    let prints = |text: &str| cluster.until(text, |cluster| output(cluster).contains(text));
    prints("net ip=");
    cluster.migrate(0, "red/web", 1 - at);
    let socket = UdpSocket::bind("10.86.0.1:0").unwrap();
    assert!(!answers(&socket, "10.86.0.2:7"));

    let sender = "net-bench=to:10.86.0.2,port:7,size:8,for:200,";
    let has_received = |cluster: &Cluster| {
        output(cluster)
            .split(" udp=")
            .skip(1)
            .any(|rest| rest.starts_with(|first| matches!(first, '1'..='9')))
    };
    // The filters learn its address while the other project's client is failing.
    let cmdline = format!("{sender}ip:10.86.0.4/16");
    let options = "--net default,ip=10.86.0.4 --no-start";
    cluster.create_with("red/client", &cmdline, options);
    create(&cluster, "blue/client", 3, sender);
    prints("reason=no-arp-reply");
    assert!(!has_received(&cluster));
    cluster.run(0, "vm start red/client");
    cluster.until("a VM of the same project reaches it", has_received);

    cluster.kill(1 - at);
    assert!(!answers(&socket, "10.86.0.2:7"), "without a daemon");
    cluster.start(1 - at);
    assert!(!answers(&socket, "10.86.0.2:7"), "with a new daemon");

    let becomes = |expected: bool| {
        cluster.until("the filter changes", |_| {
            // A reply that crosses the change would open a flow.
            let socket = UdpSocket::bind("10.86.0.1:0").unwrap();
            answers(&socket, "10.86.0.2:7") == expected
        });
    };
    cluster.run(0, "security-group set red/web --allow udp:7,from=nodes");
    becomes(true);
    cluster.until_ready(1 - at);
    cluster.migrate(0, "red/web", at);
    becomes(true);
    cluster.run(0, "security-group set red/web --remove udp:7,from=nodes");
    becomes(false);

    // A failover needs a majority without the VM's node.
    let third = cluster.add(Site::shared());
    cluster.lab.join(third).unwrap();
    enable_failover(&cluster, "red/web");
    cluster.lab.kill_node(at);
    cluster.until("the VM boots on another node", |cluster| {
        let node = cluster.runs_on(third, "red/web");
        output_of(cluster, node.filter(|node| *node != at)?, 2)
    });
    cluster.start(at);
    cluster.until_ready(at);
    cluster.until_running(at, "red/web");
    assert!(!answers(&socket, "10.86.0.2:7"), "after a failover");
    // ARP passes every security group, so only the isolation stops it.
    create(&cluster, "blue/late", 5, sender);
    cluster.until("another project gets no ARP reply", |cluster| {
        (0..3)
            .filter_map(|node| output_of(cluster, node, 5))
            .find(|text| text.contains("reason=no-arp-reply"))
    });
    cluster.run(0, "security-group set red/web --allow udp:7,from=nodes");
    cluster.until("the VM answers what its group allows", |_| {
        answers(&socket, "10.86.0.2:7")
    });
}

/// Sends TCP headers to the VM at 10.67.0.2. Nothing on their way verifies the checksum.
fn send_segments(port: u16, flags: u8, count: u64) {
    let socket = socket_with(
        AddressFamily::INET,
        SocketType::RAW,
        SocketFlags::CLOEXEC,
        Some(ipproto::TCP),
    )
    .unwrap();
    let mut header = [0_u8; 20];
    header[..2].copy_from_slice(&5000_u16.to_be_bytes());
    header[2..4].copy_from_slice(&port.to_be_bytes());
    // The header's length in words.
    header[12] = 5 << 4;
    header[13] = flags;
    let to = SocketAddrV4::new(Ipv4Addr::new(10, 67, 0, 2), 0);
    for _ in 0..count {
        sendto(&socket, &header, SendFlags::empty(), &to).unwrap();
    }
}

/// Waits until the VM's node has confirmed the change. If it dies before that, the VM is not restarted.
pub(super) fn enable_failover(cluster: &Cluster, vm: &str) {
    cluster.run(0, &format!("vm set {vm} --failover restart"));
    cluster.until("the VM would survive the loss of its node", |cluster| {
        cluster.vm(0, vm)["protection"]["survives_node_loss"] == true
    });
}

/// How many frames other than ARP, ping and UDP the guest on `node` has received since it booted.
fn other_frames(cluster: &Cluster, node: usize) -> Option<u64> {
    let counts = cluster.serial_logs(node).into_iter().filter_map(|text| {
        let line = text
            .lines()
            .rfind(|line| line.starts_with("net received=") && line.contains(" time_ns="))?;
        let known = ["arp", "ping", "udp", "datagrams"].map(|name| field(line, name));
        Some(field(line, "received") - known.iter().sum::<u64>())
    });
    counts.max()
}

/// Checks which TCP segments the guest on `node` receives, if its group allows only port 80. The guest has no TCP, so
/// it only counts them. `allowed` counts those that were sent to it and may pass.
fn check_segments(cluster: &Cluster, node: usize, allowed: &mut u64) {
    // More than the host's own IPv6 multicast, which the guest counts too.
    const BATCH: u64 = 50;
    for (what, port, flags) in [
        ("an established connection that no rule covers", 40000, ACK),
        ("an established connection to an allowed port", 80, ACK),
        ("a new connection to that port", 80, SYN),
    ] {
        let expected = *allowed + BATCH;
        let received = cluster.until(what, |cluster| {
            // First, so that any that pass are counted before the awaited ones.
            send_segments(40000, SYN, 4 * BATCH);
            send_segments(port, flags, BATCH);
            *allowed += BATCH;
            other_frames(cluster, node).filter(|count| *count >= expected)
        });
        assert!(
            received < *allowed + BATCH,
            "a SYN to a forbidden port has passed: {received} segments, of which {allowed} were allowed"
        );
    }
}

#[test]
fn a_vm_keeps_its_vlan_and_security_group_through_a_migration_and_a_failover() {
    if !in_own_namespaces_with_bridge() {
        return;
    }
    let mut cluster = Cluster::of(3);
    cluster.fails(0, "network create bad --bridge br0 --vlan 4095", "4094");
    let created = cluster
        .run(0, "network create lan --bridge br0 --vlan 20")
        .to_string();
    assert!(created.contains("\"vlan\":20"), "{created}");
    until_all_have(&cluster, "lan");
    // The host reaches the VLAN through a port of its own.
    shell(
        "ip link add port up master br0 type veth peer name station
         ip addr add 10.67.0.1/24 dev station
         ip link set station up",
    );
    let join_vlan = |vlan: Option<u16>| {
        let policy = godwit_network::tap_filter::Policy {
            vlan,
            ..Default::default()
        };
        policy.apply("port", [0; 6], None).unwrap();
    };
    join_vlan(Some(20));
    cluster.run(0, "security-group create web --allow udp:7 --allow tcp:80");
    let cmdline = "net=ip:10.67.0.2/24 every=100 heartbeat=500";
    cluster.create_with("web", cmdline, "--net lan");
    let at = cluster.until_running(0, "web");
    reach_at("10.67.0.1:0", "10.67.0.2:7", "where it started");
    let mut allowed = 0;
    check_segments(&cluster, at, &mut allowed);
    let target = (at + 1) % 3;
    cluster.migrate(0, "web", target);
    reach_at("10.67.0.1:0", "10.67.0.2:7", "where it has moved");
    check_segments(&cluster, target, &mut allowed);

    enable_failover(&cluster, "web");
    cluster.lab.kill_node(target);
    cluster.until_running_on(at, "web", |node| node != target);
    reach_at("10.67.0.1:0", "10.67.0.2:7", "after a failover");
    let socket = UdpSocket::bind("10.67.0.1:0").unwrap();
    for vlan in [None, Some(21)] {
        join_vlan(vlan);
        assert!(!answers(&socket, "10.67.0.2:7"), "from VLAN {vlan:?}");
    }
}
