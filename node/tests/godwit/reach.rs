//! A moved guest is reached where it is now: two taps on a bridge, in a network namespace.

use std::net::UdpSocket;
use std::process::Command;
use std::time::Duration;

use godwit_testkit::{Load, claim, in_own_process_under, until};

use crate::moving::{launch, move_on};
use crate::support::{field, say_skipped, succeed, temp_dir};

const MAC: &str = "02:00:00:00:00:66";

/// Runs the calling test again in new network and mount namespaces. Returns whether the caller is in them.
pub(crate) fn in_own_namespaces() -> bool {
    if !shell_succeeds("unshare -nm sh -c 'ip link set lo up && test -w /dev/net/tun'") {
        say_skipped("needs root, `unshare`, `ip` and /dev/net/tun");
        return false;
    }
    // The new process has no share in the budget of this one.
    claim(Load::cluster(3));
    let is_inside = in_own_process_under(&["unshare", "-nm"]);
    if is_inside {
        shell("ip link set lo up");
    }
    is_inside
}

/// As [`in_own_namespaces`], followed by [`make_bridge`].
pub(crate) fn in_own_namespaces_with_bridge() -> bool {
    let is_inside = in_own_namespaces();
    if is_inside {
        make_bridge();
    }
    is_inside
}

pub(crate) fn shell_succeeds(script: &str) -> bool {
    let ended = Command::new("sh").args(["-c", script]).output().unwrap();
    ended.status.success()
}

pub(crate) fn shell(script: &str) -> String {
    succeed(Command::new("sh").args(["-ec", script]))
}

/// A bridge with an address of the host's own.
pub(crate) fn make_bridge() {
    shell(
        "ip link add br0 type bridge
         ip addr add 10.66.0.1/24 dev br0
         ip link set br0 up",
    );
}

/// As [`make_bridge`], with the taps `gwa` and `gwb`, which have these options of `ip tuntap add`.
pub(crate) fn make_bridge_with_taps(options: &str) {
    make_bridge();
    for tap in ["gwa", "gwb"] {
        shell(&format!("ip tuntap add {tap} mode tap {options}"));
        shell(&format!("ip link set {tap} master br0 up"));
    }
}

/// The bridge's port behind which it knows an address.
pub(crate) fn port_of(mac: &str) -> Option<String> {
    let known = shell("bridge fdb show br br0");
    let line = known.lines().find(|line| line.starts_with(mac))?;
    Some(line.split(' ').nth(2)?.to_owned())
}

/// Sends `text` to a guest until it comes back.
pub(crate) fn reach_by(socket: &UdpSocket, guest: &str, text: &str) {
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
fn a_moved_guest_is_reached_where_it_is_and_the_receipt_tells_when_it_was_heard() {
    if !in_own_namespaces() {
        return;
    }
    make_bridge_with_taps("");
    let dir = &*temp_dir();
    let options = format!("--memory 64M --net tap=gwa,mac={MAC}");
    let mut guest = launch(dir, "0.sock", &options, "net=ip:10.66.0.2/24 heartbeat=100");
    guest.line("net ip=");
    let socket = UdpSocket::bind("10.66.0.1:0").unwrap();
    reach_by(&socket, "10.66.0.2:7", "before");
    assert_eq!(port_of(MAC).as_deref(), Some("gwa"));

    // To and fro: each time the bridge learns without being asked for the guest.
    for (turn, tap) in ["gwb", "gwa", "gwb"].into_iter().enumerate() {
        let (target, receipt) = move_on(dir, turn, &format!("--net net0={tap}"), "");
        guest = target;
        let blackout = &receipt["blackout"];
        let (total, outside) = (&blackout["total_ms"], &blackout["outside_ms"]);
        assert!(
            outside.as_f64().unwrap() >= total.as_f64().unwrap(),
            "{receipt}"
        );
        until("the bridge knows where the guest is", || {
            port_of(MAC).as_deref() == Some(tap)
        });
        let counts = guest.line("net received=");
        assert!(field(&counts, "announced") > 0, "{counts}");
        reach_by(&socket, "10.66.0.2:7", &format!("after move {turn}"));
    }
}

#[test]
fn the_receipt_of_a_guest_without_a_network_does_not_pretend_to_know() {
    let dir = &*temp_dir();
    let mut guest = launch(dir, "0.sock", "--memory 64M", "heartbeat=100");
    guest.line("heartbeat ");
    let (mut guest, receipt) = move_on(dir, 0, "", "");
    guest.line("heartbeat ");
    assert!(receipt["blackout"]["total_ms"].is_f64(), "{receipt}");
    assert!(receipt["blackout"]["outside_ms"].is_null(), "{receipt}");
}
