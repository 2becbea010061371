//! Guests that move to another process of the same host, which takes their memory over as it is.

use std::process::Command;

use godwit_guest::guest_process::client::Client;
use godwit_proto::codes::ErrorCode;

use crate::moving::{
    BUSY_DISK, CHECK, MEMORY_CHECK, SMALL_CHECK, assert_all_memory_intact, assert_disk_intact,
    assert_healthy, assert_memory_intact, assert_refused, move_on, page_bytes, report, run,
    try_move, with_disk,
};
use crate::support::{GODWIT, Ran, assert_grown, ran, say_skipped, temp_dir};

#[test]
fn a_guest_goes_to_another_process_and_back_without_a_page_on_the_wire() {
    for cpus in ["1", "4"] {
        let dir = &*temp_dir();
        let mut guest = run(dir, "0.sock", cpus, CHECK);
        assert_healthy(&mut guest);
        for turn in 0..4 {
            let beat = guest.line("heartbeat ");
            let (mut target, receipt) = move_on(dir, turn, "", "--mode local");
            assert_eq!(receipt["outcome"]["result"], "completed");
            assert_eq!(receipt["mode"], "local");
            let sent = page_bytes(&receipt);
            assert!(sent < 1.0, "{sent} bytes of pages went over the wire");
            assert_eq!(guest.end().code, Some(0));
            assert_grown("time_ns", &beat, &target.line("heartbeat "));
            guest = target;
            assert_healthy(&mut guest);
        }
    }
}

#[test]
fn a_disk_goes_along_and_no_write_is_lost_or_repeated() {
    let dir = &*temp_dir();
    let mut source = with_disk(dir, "a.sock", BUSY_DISK);
    report(&mut source, "blk writes=", "lost");
    let (mut target, moved) = try_move(dir, "", "--mode local");
    moved.assert_success();
    assert_eq!(source.end().code, Some(0));
    assert_disk_intact(&mut target);
    assert_eq!(report(&mut target, "check id=", "wrong"), 0);
}

#[test]
fn memory_is_handed_over_only_to_a_local_move() {
    let dir = &*temp_dir();
    let mut guest = run(dir, "a.sock", "1", SMALL_CHECK);
    let client = Client::connect(&dir.join("a.sock")).unwrap();
    assert_refused(client.take_over(), ErrorCode::WrongState);
    assert_healthy(&mut guest);
}

/// The tap has one place, which the source still has when the target is built. In a network namespace of
/// its own: no tap of this machine is touched.
#[test]
fn a_tap_goes_along_and_carries_what_was_sent_meanwhile() {
    let dir = tempfile::tempdir().unwrap();
    let script = r#"
        set -e
        godwit=$0
        trap 'kill -9 $(jobs -p) 2>/dev/null || true' EXIT
        await() { for _ in $(seq 1000); do eval "$1" && return; sleep 0.02; done; echo "no: $1" >&2; exit 90; }
        "$godwit" run --socket a.sock --memory 32M --serial null --net tap=gwtap0 --cmdline "net=ip:10.9.0.2" </dev/null &
        await 'test -S a.sock && grep -q gwtap0 /proc/self/net/dev'
        ip link set lo up
        ip address add 10.9.0.1/24 dev gwtap0
        ip link set gwtap0 up
        # A client that sees one tap all the time.
        exec 3<>/dev/udp/10.9.0.2/7
        echo_once() { printf "$1" >&3; read -r -n 1 -t 10 answer <&3 && test "$answer" = "$1"; }
        await 'echo_once b'
        "$godwit" receive --listen 127.0.0.1:0 --token-file token --socket b.sock --serial null </dev/null &
        await 'test -e token'
        "$godwit" migrate --mode local --from a.sock --to "$(head -n 1 token)" --token "$(tail -n 1 token)"
        for n in 1 2 3; do echo_once "$n"; done
        "$godwit" vmm-ctl --socket b.sock stop
        wait
        echo carried
    "#;
    let Ran {
        code,
        stdout,
        stderr,
    } = ran(Command::new("unshare")
        .args(["--net", "bash", "-c", script, GODWIT])
        .current_dir(dir.path()));
    if stderr.contains("unshare failed") || stderr.contains("ip: command not found") {
        say_skipped(&format!("no network namespaces, or no `ip` here: {stderr}"));
        return;
    }
    assert_eq!(code, 0, "{stdout}{stderr}");
    assert!(stdout.contains("carried"), "{stdout}{stderr}");
}

#[test]
fn a_target_that_dies_with_the_memory_in_hand_leaves_the_guest_unharmed() {
    let dir = &*temp_dir();
    let mut source = run(dir, "a.sock", "2", MEMORY_CHECK);
    assert_memory_intact(&mut source);
    let fault = "--chaos --inject target:restore-state=kill";
    let (target, moved) = try_move(dir, fault, "--mode local");
    assert_ne!(moved.code, Some(0), "{:?}", moved.stdout);
    assert_eq!(target.end().code, None, "killed");
    assert_all_memory_intact(&mut source);
    let (mut target, moved) = try_move(dir, "", "--mode local");
    moved.assert_success();
    assert_memory_intact(&mut target);
}
