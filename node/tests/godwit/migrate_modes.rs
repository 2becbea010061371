//! Guests that run at the target before their memory is there, and what becomes of them when the
//! link or the source is lost.

use std::path::Path;
use std::thread::{self};
use std::time::Duration;

use godwit_guest::guest_process::client::Client;
use godwit_proto::codes::ErrorCode;
use godwit_proto::migrate::Mode;
use godwit_proto::process::{ExitReason, MigrateRequest};
use godwit_testkit::{Load, claim, until};
use serde_json::Value;

use crate::moving::{
    Mover, assert_all_memory_intact, assert_disk_intact, assert_healthy, assert_memory_intact,
    assert_refused, migrate, move_on, mover, receipt_of, receive, report, request, run, run_idle,
    try_move, until_progress, wait_for, with_disk,
};
use crate::relay::Relay;
use crate::support::{Running, assert_grown, field, say_skipped, temp_dir};

/// Whether memory can follow a guest here. Says so loudly when not.
pub(crate) fn has_post_copy() -> bool {
    let possible = godwit_vmm::memory::post_copy::check();
    if let Err(error) = &possible {
        say_skipped(&format!("no post-copy here: {error}"));
    }
    possible.is_ok()
}

/// A guest with everything that can be said about it.
fn start(dir: &Path, socket: &str, options: &str, cmdline: &str) -> Running {
    claim(Load::BUSY);
    crate::moving::start(dir, socket, options, cmdline)
}

pub(crate) fn phases(receipt: &Value) -> Vec<&str> {
    let phases = receipt["phases"].as_array().unwrap();
    phases
        .iter()
        .map(|phase| phase["phase"].as_str().unwrap())
        .collect()
}

/// Waits until the migration is in post-copy, with memory still to come.
fn await_post_copy(dir: &Path, socket: &str) {
    let progress = until_progress(dir, socket, |now| now["phase"] == "post-copy");
    assert!(progress["remaining_pages"].as_u64().unwrap() > 0);
}

/// Post-copy at so many bytes a second.
pub(crate) fn slow_post_copy(to: &str, token: &str, bytes_per_second: u64) -> MigrateRequest {
    let mut slow = request(to, token);
    slow.terms.mode = Some(Mode::PostCopy);
    slow.terms.bandwidth_cap = Some(bytes_per_second);
    slow
}

/// Starts a post-copy over a relay that cuts itself when the guest runs at `to` and lacks most of its memory.
fn cut_in_post_copy(
    dir: &Path,
    to: &str,
    token: &str,
    recovery_window_ms: Option<u64>,
) -> (Relay, Mover) {
    // Until the guest runs, only the few pages that its state refers to are sent.
    let relay = Relay::cut_after(to, 4 << 20);
    let mut request = slow_post_copy(&relay.address(), token, 32 << 20);
    request.terms.recovery_window_ms = recovery_window_ms;
    let moving = mover(dir, "a.sock", request);
    until("the link is cut", || relay.is_cut());
    (relay, moving)
}

/// Starts a post-copy that would take most of a minute, because the guest leaves its memory to the capped stream.
/// Returns the source and the target, where the guest runs.
fn endless_post_copy(dir: &Path, receive_options: &str) -> (Running, Running, Mover) {
    let cmdline = "heartbeat=100 every=50 check=4M,rate:500,verify:5000";
    let mut source = run(
        dir,
        "a.sock",
        "2",
        &format!("{cmdline} dirty=48M,rate:1,entropy:100"),
    );
    report(&mut source, "dirty id=", "filled");
    let (mut target, to, token) = receive(dir, "token", receive_options);
    let moving = mover(dir, "a.sock", slow_post_copy(&to, &token, 1 << 20));
    await_post_copy(dir, "a.sock");
    target.line("heartbeat ");
    (source, target, moving)
}

/// A guest that writes its memory in one pattern is moved in all modes, one after the other.
fn moves_in_all_modes(options: &str, check: &str, dirty: &str) {
    let dir = &*temp_dir();
    let cmdline = format!("heartbeat=50 every=50 {check} {dirty} regs");
    let mut guest = start(dir, "0.sock", options, &cmdline);
    report(&mut guest, "dirty id=", "pages");
    assert_healthy(&mut guest);
    // No round leaves so little that a switch takes a millisecond: hybrid falls to post-copy.
    for (turn, (mode, more)) in [
        ("pre-copy", "--verify --compression=1"),
        ("post-copy", "--verify --streams=2"),
        (
            "hybrid",
            "--downtime-limit=1 --bandwidth=48M --compression=off",
        ),
    ]
    .into_iter()
    .enumerate()
    {
        let name = format!("{mode} {options} {dirty}");
        let beat = guest.line("heartbeat ");
        let (target, receipt) = move_on(dir, turn, "", &format!("--mode {mode} {more}"));
        assert_eq!(receipt["outcome"]["result"], "completed", "{name}");
        let followed = phases(&receipt).contains(&"post-copy");
        assert_eq!(followed, mode != "pre-copy", "{name}: {receipt}");
        let left = guest.end();
        assert_eq!(left.code, Some(0), "{name}: {}", left.stderr);
        guest = target;
        assert_grown("time_ns", &beat, &guest.line("heartbeat "));
        assert_healthy(&mut guest);
        assert_healthy(&mut guest);
    }
}

#[test]
fn a_guest_is_moved_in_every_mode_whatever_it_writes_and_finds_its_memory_right() {
    if !has_post_copy() {
        return;
    }
    // The next test has random writes and four vCPUs, and the long form has every combination.
    for (cpus, pattern) in [("1", "seq"), ("2", "zipf")] {
        moves_in_all_modes(
            &format!("--memory 64M --cpus {cpus}"),
            "check=8M,rate:5000,verify:50000",
            &format!("dirty=12M,pattern:{pattern},rate:12000,entropy:100"),
        );
    }
}

#[test]
fn huge_pages_and_rings_change_nothing_about_it() {
    if !has_post_copy() {
        return;
    }
    for options in [
        "--memory 128M --cpus 4 --huge-pages transparent --dirty-log ring",
        "--memory 64M --cpus 2 --huge-pages none --dirty-log bitmap",
    ] {
        moves_in_all_modes(
            options,
            "check=8M,rate:5000,verify:50000",
            "dirty=12M,pattern:random,rate:12000,entropy:100",
        );
    }
}

#[test]
fn huge_pages_of_the_hosts_reserve_follow_whole() {
    if !has_post_copy() {
        return;
    }
    // For the guest that moves and the one that takes its place.
    if free_huge_pages() < 2 * 32 {
        return say_skipped("fewer than 64 free huge pages of 2 MiB (sysctl vm.nr_hugepages)");
    }
    moves_in_all_modes(
        "--memory 64M --cpus 2 --huge-pages 2m",
        "check=8M,rate:5000,verify:50000",
        "dirty=12M,pattern:zipf,rate:12000,entropy:100",
    );
}

fn free_huge_pages() -> u64 {
    let memory = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let free = memory
        .lines()
        .find_map(|line| line.strip_prefix("HugePages_Free:"));
    free.map_or(0, |number| number.trim().parse().unwrap())
}

#[test]
#[ignore = "minutes: every pattern, 1 and 4 vCPUs, up to 4 GiB, with huge pages and rings"]
fn a_guest_is_moved_in_every_mode_long_form() {
    if !has_post_copy() {
        return;
    }
    for memory in ["64M", "256M", "1G", "4G"] {
        for cpus in ["1", "4"] {
            for pattern in ["seq", "random", "zipf"] {
                for (huge_pages, log) in [("none", "bitmap"), ("transparent", "ring")] {
                    let size = format!("--memory {memory} --cpus {cpus}");
                    moves_in_all_modes(
                        &format!("{size} --huge-pages {huge_pages} --dirty-log {log}"),
                        "check=16M,rate:5000,verify:50000",
                        &format!("dirty=24M,pattern:{pattern},rate:12000,entropy:100"),
                    );
                }
            }
        }
    }
}

#[test]
fn a_disk_is_written_through_memory_that_is_not_there_yet_and_no_write_is_lost_or_repeated() {
    if !has_post_copy() {
        return;
    }
    let dir = &*temp_dir();
    let cmdline =
        "heartbeat=20 every=50 blk=size:8M,flush:7 check=32M,rate:20000,verify:50000 regs";
    let mut guest = with_disk(dir, "0.sock", cmdline);
    assert_eq!(report(&mut guest, "blk writes=", "lost"), 0);
    assert_healthy(&mut guest);
    for (turn, mode) in ["post-copy", "hybrid"].into_iter().enumerate() {
        // A second and more in which requests of the disk need pages that are missing.
        let options = format!("--mode {mode} --bandwidth=24M --downtime-limit=1");
        let (target, receipt) = move_on(dir, turn, "", &options);
        assert!(phases(&receipt).contains(&"post-copy"), "{receipt}");
        guest = target;
        assert_disk_intact(&mut guest);
        assert_healthy(&mut guest);
    }
}

#[test]
fn a_guest_goes_to_and_fro_many_times_in_changing_modes_unharmed() {
    if !has_post_copy() {
        return;
    }
    let times = std::env::var("GODWIT_PING_PONG").map_or(9, |times| times.parse().unwrap());
    let dir = &*temp_dir();
    let mut guest = start(
        dir,
        "0.sock",
        "--memory 32M --cpus 2",
        "heartbeat=20 every=50 check=8M,rate:20000,verify:100000 regs",
    );
    assert_healthy(&mut guest);
    let mut beat = 0;
    for turn in 0..times {
        let mode = ["pre-copy", "post-copy", "hybrid"][turn % 3];
        let [here, there] = [turn, turn + 1].map(|turn| format!("{}.sock", turn % 2));
        let name = format!("token{turn}");
        let (target, to, token) = receive(dir, &name, &format!("--socket {there}"));
        let moved = migrate(dir, &here, &to, &token, &format!("--mode {mode}"));
        assert_eq!(
            moved.code,
            Some(0),
            "turn {turn}, {mode}: {}; the source (over: {}) said {}; the target said {}",
            moved.stderr,
            guest.is_over(),
            guest.said(),
            target.said()
        );
        assert_eq!(guest.end().code, Some(0), "turn {turn}");
        guest = target;
        let line = guest.line("heartbeat ");
        assert!(field(&line, "seq") > beat, "turn {turn}: {line}");
        beat = field(&line, "seq");
        assert_eq!(report(&mut guest, "check id=", "wrong"), 0, "turn {turn}");
        assert_eq!(report(&mut guest, "regs id=", "wrong"), 0, "turn {turn}");
        std::fs::remove_file(dir.join(name)).unwrap();
    }
}

#[test]
fn a_guest_that_resets_while_its_memory_follows_starts_anew_where_it_is() {
    if !has_post_copy() {
        return;
    }
    let dir = &*temp_dir();
    // Only its clock can make the guest reset. It does so after 9 s, and its memory takes 12 s on this link.
    let cmdline = "heartbeat=100 dirty=24M,rate:1,entropy:100 for=9000 end=reset";
    let mut source = run(dir, "a.sock", "2", cmdline);
    source.line("dirty id=0 cpu=1 filled=");
    let (mut target, to, token) = receive(dir, "token", "--socket b.sock");
    let request = slow_post_copy(&to, &token, 2 << 20);
    let moving = mover(dir, "a.sock", request);
    await_post_copy(dir, "a.sock");
    target.line("end how=reset");
    assert!(!moving.is_finished(), "its memory is there already");
    receipt_of(moving, true);
    assert_eq!(source.end().code, Some(0));
    let first = target.line("godwit-payload version=");
    assert_eq!(field(&first, "cpus"), 2);
    assert_eq!(field(&target.line("heartbeat "), "seq"), 1);
    target.line("dirty id=0 cpu=1 filled=");
}

#[test]
fn a_link_that_is_cut_in_post_copy_is_made_again_and_no_page_is_lost() {
    if !has_post_copy() {
        return;
    }
    let dir = &*temp_dir();
    let source = run_idle(dir, "a.sock", 16);
    let (mut target, to, token) = receive(dir, "token", "");
    let (relay, moving) = cut_in_post_copy(dir, &to, &token, None);
    until_progress(dir, "a.sock", |now| now["phase"] == "recovering");
    // The outage outlasts the first attempts to reconnect.
    thread::sleep(Duration::from_millis(500));
    relay.reconnect();
    let receipt = receipt_of(moving, true);
    // A stalled process causes another one.
    assert!(receipt["recoveries"].as_u64().unwrap() >= 1, "{receipt}");
    assert_eq!(source.end().code, Some(0));
    assert_memory_intact(&mut target);
}

#[test]
fn a_source_that_dies_in_post_copy_takes_the_guest_with_it_and_that_is_said() {
    if !has_post_copy() {
        return;
    }
    let dir = &*temp_dir();
    let (source, target, moving) = endless_post_copy(dir, "--recovery-window 1");
    drop(source);
    assert!(moving.join().unwrap().is_err());
    let ended = target.end();
    ended.assert_failure(ErrorCode::PagesLost);
    let output = ended.stdout.join("\n");
    assert!(!output.contains("check wrong"), "{output}");
}

#[test]
fn a_link_that_stays_cut_leaves_nobody_waiting_and_no_guest_on_either_side() {
    if !has_post_copy() {
        return;
    }
    let dir = &*temp_dir();
    let _source = run_idle(dir, "a.sock", 16);
    // Both ends keep to what the source was told.
    let (target, to, token) = receive(dir, "token", "");
    let (_relay, moving) = cut_in_post_copy(dir, &to, &token, Some(2000));
    let receipt = receipt_of(moving, false);
    assert_eq!(receipt["outcome"]["result"], "unconfirmed", "{receipt}");
    target.end().assert_failure(ErrorCode::PagesLost);
    // The source never runs it again.
    let mut client = Client::connect(&dir.join("a.sock")).unwrap();
    assert_refused(client.resume(), ErrorCode::WrongState);
}

#[test]
fn when_time_is_up_the_round_under_way_is_cut_short_and_memory_follows_the_guest() {
    if !has_post_copy() {
        return;
    }
    let dir = &*temp_dir();
    let _source = run_idle(dir, "a.sock", 40);
    // To send all that it writes would take ten seconds. The source gives up if the shortened round takes another five.
    let options =
        "--mode pre-copy --bandwidth 4M --compression off --timeout 5 --timeout-action post-copy";
    let (mut target, moved) = try_move(dir, "", options);
    let receipt = moved.document();
    assert_eq!(receipt["outcome"]["result"], "completed", "{receipt}");
    let mut rounds = receipt["rounds"].as_array().unwrap().iter();
    assert!(
        rounds.any(|round| round["reason"] == "time-up"),
        "{receipt}"
    );
    assert_all_memory_intact(&mut target);
}

#[test]
fn a_guest_whose_memory_still_follows_is_not_changed_nor_moved_on() {
    if !has_post_copy() {
        return;
    }
    let dir = &*temp_dir();
    let _source = run_idle(dir, "a.sock", 16);
    let (mut target, to, token) = receive(dir, "token", "--socket b.sock");
    let (_third, onward, onward_token) = receive(dir, "token2", "");
    let (relay, moving) = cut_in_post_copy(dir, &to, &token, None);
    wait_for(&dir.join("b.sock"));
    let mut client = Client::connect(&dir.join("b.sock")).unwrap();
    assert_refused(client.pause(), ErrorCode::WrongState);
    assert_refused(client.reset(), ErrorCode::WrongState);
    let snapshot = client.snapshot(dir.join("snapshot").to_str().unwrap());
    assert_refused(snapshot, ErrorCode::WrongState);
    let onward = client.migrate(request(&onward, &onward_token));
    assert_refused(onward, ErrorCode::WrongState);
    relay.reconnect();
    receipt_of(moving, true);
    client.pause().unwrap();
    client.resume().unwrap();
    assert_memory_intact(&mut target);
}

#[test]
fn a_guest_that_ends_while_its_memory_follows_is_not_held_up_and_its_source_goes() {
    if !has_post_copy() {
        return;
    }
    let dir = &*temp_dir();
    let (source, target, moving) = endless_post_copy(dir, "--socket b.sock");
    let client = Client::connect(&dir.join("b.sock")).unwrap();
    assert_eq!(client.stop().unwrap(), ExitReason::Stopped);
    assert_eq!(target.end().code, Some(0));
    receipt_of(moving, true);
    assert_eq!(source.end().code, Some(0));
}
