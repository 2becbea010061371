//! Guests that go back where they came from, whose memory was kept there.

use std::io::Read;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, thread};

use godwit_guest::guest_process::client::Client;
use godwit_guest::guest_process::retained_memory;
use godwit_testkit::{Load, claim, until};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::demo::processes_with;
use crate::moving::{
    SMALL_CHECK, assert_healthy, assert_memory_intact, migrate, page_bytes, receive, run, wait_for,
};
use crate::reach::shell_succeeds;
use crate::support::{GODWIT, Running, godwit, temp_dir, words};

/// A guest that writes little of its memory, and finds every wrong page. Rewriting half of it takes a minute.
const CALM: &str = "heartbeat=500 every=50 check=16M,rate:30,verify:30000";

/// Moves the guest, whose memory is kept for a minute, and returns its new process and the receipt.
fn go(dir: &Path, from: &str, to: &str) -> (Running, Value) {
    let (target, address, token) = receive(dir, &format!("{to}.token"), &format!("--socket {to}"));
    let receipt = migrate(dir, from, &address, &token, "--verify --retain 60").document();
    assert_eq!(receipt["outcome"]["result"], "completed");
    (target, receipt)
}

/// The socket of the process that keeps what was left by the migration of `receipt`.
fn keeper_socket(receipt: &Value) -> PathBuf {
    let left_by = receipt["migration"].as_str().unwrap().parse().unwrap();
    retained_memory::socket_of(left_by).unwrap()
}

/// Ends the process that keeps what was left by the migration of `receipt`.
fn forget(receipt: &Value) {
    if let Ok(client) = Client::connect(&keeper_socket(receipt)) {
        let _ = client.take_over();
    }
}

fn await_keeper(receipt: &Value) {
    wait_for(&keeper_socket(receipt));
}

#[test]
fn a_guest_that_goes_back_sends_only_what_changed() {
    let dir = &*temp_dir();
    let mut here = run(dir, "here.sock", "2", CALM);
    assert_memory_intact(&mut here);
    let (mut there, first) = go(dir, "here.sock", "there.sock");
    await_keeper(&first);
    assert_memory_intact(&mut there);
    let (mut back, second) = go(dir, "there.sock", "back.sock");
    assert_memory_intact(&mut back);
    await_keeper(&second);
    let half = 0.5 * page_bytes(&first);
    assert!(page_bytes(&second) < half, "{first} then {second}");
    // And once more: what was kept at the other end is as good.
    let (mut again, third) = go(dir, "back.sock", "again.sock");
    assert_memory_intact(&mut again);
    assert!(page_bytes(&third) < half, "{first} then {third}");
    await_keeper(&third);
    forget(&third);
    again.quit();
}

#[test]
fn a_guest_whose_memory_is_not_kept_any_more_goes_back_whole() {
    let dir = &*temp_dir();
    let mut here = run(dir, "here.sock", "1", CALM);
    assert_memory_intact(&mut here);
    let (mut there, first) = go(dir, "here.sock", "there.sock");
    await_keeper(&first);
    forget(&first);
    await_no_keeper(&first);
    assert_memory_intact(&mut there);
    let (mut back, second) = go(dir, "there.sock", "back.sock");
    assert_memory_intact(&mut back);
    assert!(page_bytes(&second) > 0.5 * page_bytes(&first));
    await_keeper(&second);
    forget(&second);
    back.quit();
}

/// The ids of the processes that keep what was left by the migration of `receipt`.
fn keepers(receipt: &Value) -> Vec<Pid> {
    let left_by = receipt["migration"].as_str().unwrap();
    processes_with(&["keep-memory", left_by])
}

fn await_no_keeper(receipt: &Value) {
    until("the keeper exits", || keepers(receipt).is_empty());
}

fn kill_keeper(receipt: &Value) {
    let keepers = keepers(receipt);
    assert_eq!(keepers.len(), 1, "{keepers:?}");
    kill_process(keepers[0], Signal::KILL).unwrap();
    await_no_keeper(receipt);
}

#[test]
fn a_keeper_that_dies_while_it_hands_memory_over_costs_the_guest_only_the_short_way() {
    let dir = &*temp_dir();
    let mut here = run(dir, "here.sock", "1", CALM);
    assert_memory_intact(&mut here);
    let (mut there, first) = go(dir, "here.sock", "there.sock");
    await_keeper(&first);
    kill_keeper(&first);
    // In its place one that dies when it has heard the first words.
    let socket = keeper_socket(&first);
    fs::remove_file(&socket).unwrap();
    let listener = UnixListener::bind(&socket).unwrap();
    let dying = thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        stream.read(&mut [0; 1]).unwrap()
    });
    assert_memory_intact(&mut there);
    let (mut back, second) = go(dir, "there.sock", "back.sock");
    assert_eq!(dying.join().unwrap(), 1, "it was asked");
    assert_memory_intact(&mut back);
    assert!(page_bytes(&second) > 0.5 * page_bytes(&first));
    await_keeper(&second);
    forget(&second);
    let _ = fs::remove_file(&socket);
    back.quit();
}

#[test]
fn memory_that_is_not_kept_as_asked_is_told_to_who_asked() {
    claim(Load::VM);
    let dir = &*temp_dir();
    let run = format!("run --socket a.sock --memory 64M --cmdline '{SMALL_CHECK}'");
    for (turn, more) in ["--json", ""].into_iter().enumerate() {
        // A keeper has no place for its socket: the file system is full, or not there where none can be mounted.
        let mut source = Command::new("unshare");
        source
            .args(["--mount", "sh", "-c"])
            .arg("mkdir full && mount -t tmpfs -o size=4k,nr_inodes=1 none full; exec \"$@\"");
        source.arg("sh").arg(GODWIT).args(words(&run));
        source.env("XDG_RUNTIME_DIR", dir.join("full"));
        if !shell_succeeds("unshare --mount true") {
            source = Command::new(GODWIT);
            source
                .args(words(&run))
                .env("XDG_RUNTIME_DIR", dir.join("full"));
        }
        let _ = fs::remove_dir(dir.join("full"));
        let _ = fs::remove_file(dir.join("a.sock"));
        let mut source = Running::spawn(dir, &mut source);
        wait_for(&dir.join("a.sock"));
        assert_healthy(&mut source);
        let (mut target, to, token) = receive(dir, &format!("token{turn}"), "");
        let asked = format!("migrate --from a.sock --to {to} --token {token}");
        let moved = godwit(dir, &format!("{asked} --retain 60 {more}"));
        moved.assert_success();
        let told = match more {
            "" => moved.stderr,
            _ => moved.document()["warnings"][0].to_string(),
        };
        assert!(told.contains("cannot retain guest memory"), "{told}");
        assert_eq!(source.end().code, Some(0));
        assert_healthy(&mut target);
    }
}

#[test]
fn a_guest_that_was_restored_lazily_is_moved_with_all_its_memory() {
    if !crate::migrate_modes::has_post_copy() {
        return;
    }
    let dir = &*temp_dir();
    let cmdline = "every=50 check=48M,rate:100,verify:100000 regs";
    let mut guest = run(dir, "a.sock", "2", cmdline);
    assert_healthy(&mut guest);
    let snapshot = dir.join("snapshot");
    godwit(dir, "vmm-ctl --socket a.sock snapshot snapshot").assert_success();
    drop(guest);
    for mode in ["pre-copy", "post-copy"] {
        let socket = format!("{mode}.sock");
        let words = format!("restore {} --socket {socket}", snapshot.display());
        // At once, while most of its memory is still in the file.
        let restored = Running::start(dir, &words);
        wait_for(&dir.join(&socket));
        let (mut target, to, token) = receive(dir, &format!("{mode}.token"), "");
        let options = format!("--mode {mode} --verify");
        migrate(dir, &socket, &to, &token, &options).assert_success();
        assert_eq!(restored.end().code, Some(0));
        assert_healthy(&mut target);
    }
}
