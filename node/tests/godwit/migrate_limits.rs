//! Moves to where there is too little: memory, time, room, permission. Some of it is injected, some real.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, thread};

use godwit_proto::codes::ErrorCode;
use godwit_testkit::{observed, until};

use crate::moving::{
    SMALL_CHECK, assert_healthy, assert_memory_intact, migrate, move_away, receive, receive_by,
    report, run, run_idle, start, try_move,
};
use crate::support::{GODWIT, Running, godwit, say_skipped, temp_dir};

/// A guest that takes faults.
fn chaotic(dir: &Path, cmdline: &str) -> Running {
    start(dir, "a.sock", "--chaos --memory 64M", cmdline)
}

#[test]
fn what_lacks_room_or_memory_says_so_at_both_ends_and_the_retry_succeeds() {
    let dir = &*temp_dir();
    let mut source = chaotic(dir, SMALL_CHECK);
    assert_healthy(&mut source);
    for (inject, code) in [
        ("target:prepare=out-of-memory", ErrorCode::Memory),
        ("target:apply-batch=out-of-memory", ErrorCode::Memory),
        ("target:restore-state=disk-full", ErrorCode::DiskIo),
        ("source:start-dirty-log=out-of-memory", ErrorCode::Memory),
        ("source:save-state=disk-full", ErrorCode::DiskIo),
    ] {
        let inject = format!("--inject {inject}");
        let (here, there) = match inject.contains("target:") {
            true => (String::new(), format!("--chaos {inject}")),
            false => (inject, String::new()),
        };
        let (target, moved) = try_move(dir, &there, &here);
        moved.assert_failure(code);
        target.end().assert_failure(code);
        assert_healthy(&mut source);
    }
    let mut target = move_away(dir);
    assert_healthy(&mut target);
}

#[test]
fn a_process_takes_faults_only_if_it_was_started_for_them() {
    let dir = &*temp_dir();
    let mut source = run(dir, "a.sock", "1", SMALL_CHECK);
    let (target, moved) = try_move(dir, "", "--inject source:pause-guest=kill");
    moved.assert_failure(ErrorCode::WrongState);
    assert_healthy(&mut source);
    drop(target);
    let listen = "receive --listen 127.0.0.1:0";
    let refused = godwit(dir, &format!("{listen} --inject target:prepare=kill"));
    refused.assert_failure(ErrorCode::Usage);
    for nonsense in ["target:nowhere=kill", "source:finish=kill", "kill", ""] {
        godwit(dir, &format!("{listen} --chaos --inject '{nonsense}'"))
            .assert_failure(ErrorCode::Usage);
    }
}

#[test]
fn a_guest_that_was_slowed_for_a_move_has_all_its_time_back_when_it_fails() {
    let dir = &*temp_dir();
    let cmdline = "heartbeat=20 every=100 dirty=2M,rate:4000,entropy:100";
    let mut source = chaotic(dir, cmdline);
    let undisturbed = steady_rate(&mut source);
    for (fault, downtime_limit) in [
        // The second time, so that it is slowed already; and no blackout is short enough.
        ("source:set-throttle@2=error", "1"),
        ("source:set-throttle@2=cancel", "1"),
        // It is given up while it is slow.
        ("target:resume-guest=error", "330"),
    ] {
        let inject = format!("--inject {fault}");
        let (here, there) = match fault.starts_with("source") {
            true => (&*inject, ""),
            false => ("", &*inject),
        };
        // A quarter of what the guest writes.
        let slow = "--mode pre-copy --bandwidth 4M --throttle-start 70";
        let options = format!("{slow} --downtime-limit {downtime_limit} {here}");
        let (target, moved) = try_move(dir, &format!("--chaos {there}"), &options);
        moved.assert_error();
        let ended = target.end();
        assert_ne!(ended.code, Some(0));
        let injected = fault.replace('=', "@1=").replace("@2@1", "@2");
        until("the fault is logged", || {
            let said = source.said() + &ended.stderr;
            observed(said.contains(&injected), said)
        });
        until(&format!("the guest is fast again after {fault}"), || {
            let rate = steady_rate(&mut source);
            observed(rate * 2 > undisturbed, (rate, undisturbed))
        });
    }
}

/// Pages a second that the guest writes, by the best of its next reports.
fn steady_rate(guest: &mut Running) -> u64 {
    guest.lines_so_far();
    let rates = (0..4).map(|_| report(guest, "dirty id=", "rate"));
    rates.max().unwrap()
}

#[test]
fn a_target_that_may_not_map_the_guest_refuses_it() {
    let dir = &*temp_dir();
    let mut source = start(dir, "a.sock", "--memory 4G", SMALL_CHECK);
    let mut limited = Command::new("sh");
    // Address space, in KiB: enough for the program, not for the guest.
    limited.args(["-c", "ulimit -v 3000000; exec \"$@\"", "sh", GODWIT]);
    let (target, to, token) = receive_by(dir, "token", "--overcommit", limited);
    migrate(dir, "a.sock", &to, &token, "").assert_failure(ErrorCode::Memory);
    target.end().assert_failure(ErrorCode::Memory);
    assert_healthy(&mut source);
}

/// A control group with a limit, gone when dropped.
struct Group(PathBuf);

impl Group {
    /// `None`, said loudly, when none can be made.
    fn limited_to(bytes: u64) -> Option<Self> {
        let name = format!("godwit-test-{}", std::process::id());
        for (root, limit) in [
            ("/sys/fs/cgroup", "memory.max"),
            ("/sys/fs/cgroup/memory", "memory.limit_in_bytes"),
        ] {
            let group = Path::new(root).join(&name);
            if fs::create_dir(&group).is_err() {
                continue;
            }
            let group = Self(group);
            // Elsewhere it would be a directory like any other.
            let real = group.0.join(limit).exists();
            if real && fs::write(group.0.join(limit), bytes.to_string()).is_ok() {
                return Some(group);
            }
        }
        say_skipped("no control group with a memory limit can be made: wants root");
        None
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        // The kernel releases killed processes a moment later. A second panic would abort all tests.
        until("the control group is removed", || {
            fs::remove_dir(&self.0).is_ok() || thread::panicking()
        });
    }
}

#[test]
fn a_target_without_enough_memory_refuses_or_is_killed_and_the_guest_stays() {
    let Some(group) = Group::limited_to(48 << 20) else {
        return;
    };
    let dir = &*temp_dir();
    let mut source = run_idle(dir, "a.sock", 80);
    let limited = || {
        let mut shell = Command::new("sh");
        shell.args(["-c", "echo $$ > \"$0\" && exec \"$@\""]);
        shell.arg(group.0.join("cgroup.procs")).arg(GODWIT);
        shell
    };
    let (target, to, token) = receive_by(dir, "token", "", limited());
    let moved = migrate(dir, "a.sock", &to, &token, "");
    moved.assert_failure(ErrorCode::Memory);
    assert!(moved.stderr.contains("--overcommit"), "{}", moved.stderr);
    target.end().assert_failure(ErrorCode::Memory);
    assert_memory_intact(&mut source);

    // It takes its chance, and the kernel kills it when memory has run out.
    let (target, to, token) = receive_by(dir, "token2", "--overcommit", limited());
    let moved = migrate(dir, "a.sock", &to, &token, "");
    moved.assert_failure(ErrorCode::LinkLost);
    for told in ["peer is dead or unreachable", "the target's log"] {
        assert!(moved.stderr.contains(told), "{}", moved.stderr);
    }
    assert_eq!(target.end().code, None, "killed");
    assert_memory_intact(&mut source);

    let mut target = move_away(dir);
    assert_memory_intact(&mut target);
}

#[test]
fn a_target_whose_disk_for_the_consoles_output_is_full_runs_the_guest_all_the_same() {
    let dir = &*temp_dir();
    let mut source = run(dir, "a.sock", "1", SMALL_CHECK);
    assert_healthy(&mut source);
    // The kernel answers each write to it that the device is full.
    let (silent, moved) = try_move(dir, "--serial file:/dev/full --socket b.sock", "");
    moved.assert_success();
    let before = source.end();
    assert_eq!(before.code, Some(0));

    let (mut target, to, token) = receive(dir, "token2", "--serial stdio");
    migrate(dir, "b.sock", &to, &token, "").assert_success();
    assert_eq!(silent.end().code, Some(0));
    assert_healthy(&mut target);
}
