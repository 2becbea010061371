//! Forecasts: asked of real processes, and held against the moves that follow.

use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use godwit_guest::guest_process::client::Client;
use godwit_proto::codes::ErrorCode;
use godwit_proto::process::Request;
use serde_json::Value;

use crate::migrate_modes::has_post_copy;
use crate::moving::{
    Hold, SMALL_CHECK, assert_all_memory_intact, assert_healthy, assert_memory_intact, page_bytes,
    receive, report, request, run, run_idle, run_with_chaos, until_progress, with_disk,
};
use crate::support::{Ended, godwit, temp_dir};

fn migrate(dir: &Path, to: &str, token: &str, more: &str) -> Ended {
    crate::moving::migrate(dir, "a.sock", to, token, more)
}

fn number(document: &Value, key: &str) -> f64 {
    let value = document.pointer(key).and_then(Value::as_f64);
    value.unwrap_or_else(|| panic!("no {key} in {document}"))
}

/// Whether one is at most `factor` times the other, give or take so many ms.
fn assert_near(what: &str, said: f64, was: f64, factor: f64, ms: f64) {
    let near = said < was * factor + ms && was < said * factor + ms;
    assert!(near, "{what}: {said} ms forecast, {was} ms later");
}

/// A forecast and the migration that follows, with the same token. The VM is not disturbed.
fn forecast_and_move() -> (Value, Value) {
    let dir = &*temp_dir();
    let mut source = run(dir, "a.sock", "2", CALM);
    assert_memory_intact(&mut source);
    let (mut target, to, token) = receive(dir, "token", "");
    let with = |more: &str| migrate(dir, &to, &token, &format!("{CALMLY} {more}"));
    let mut forecast = Value::Null;
    for _ in 0..2 {
        let begun = Instant::now();
        forecast = with("--forecast=1").document();
        assert!(begun.elapsed() >= Duration::from_secs(1));
        assert!(!target.is_over());
        assert_memory_intact(&mut source);
    }
    let receipt = with("").document();
    assert_eq!(source.end().code, Some(0));
    assert_all_memory_intact(&mut target);
    // A forecast leaves the target's threads behind guests, and a vCPU has the priority of the thread that built it.
    let usual = rustix::process::getpriority_process(None).unwrap();
    // The software processor's vCPUs choose a priority of their own.
    if has_kvm_open(target.pid()) {
        assert_eq!(priorities(target.pid(), "vcpu"), [usual; 2]);
    }
    (forecast, receipt)
}

fn has_kvm_open(pid: i32) -> bool {
    // A process may keep its descriptors from all but root.
    let open = std::fs::read_dir(format!("/proc/{pid}/fd")).into_iter();
    let mut files = open
        .flatten()
        .flatten()
        .flat_map(|fd| fd.path().read_link());
    files.any(|file| file.to_string_lossy().contains("kvm-vcpu"))
}

fn priorities(pid: i32, thread_prefix: &str) -> Vec<i32> {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).unwrap();
    let priority = |thread: std::fs::DirEntry| {
        // The name in brackets, and 17 fields later the nice value (proc(5)).
        let stat = std::fs::read_to_string(thread.path().join("stat")).ok()?;
        let (_, fields) = stat.split_once(&format!("({thread_prefix}"))?;
        fields.split(' ').nth(17)?.parse().ok()
    };
    threads.flatten().filter_map(priority).collect()
}

/// Asserts that what was said is what came. On a busy machine either may be anything.
fn assert_came_true(forecast: &Value, receipt: &Value) {
    let total = |document| number(document, "/total_ms");
    assert_near("total", total(forecast), total(receipt), 5.0, 2000.0);
    let said = number(forecast, "/blackout_ms");
    let was = number(receipt, "/blackout/total_ms");
    assert_near("blackout", said, was, 10.0, 1000.0);
}

/// An eighth of what the link takes.
const CALM: &str = "heartbeat=500 every=50 check=48M,rate:2000,verify:100000";
const CALMLY: &str = "--mode pre-copy --bandwidth 64M";

#[test]
fn a_forecast_leaves_the_guest_alone_and_the_move_can_follow_by_the_same_token() {
    let (forecast, receipt) = forecast_and_move();
    assert_eq!(forecast["mode"], "pre-copy");
    assert!(number(&forecast, "/total_ms") > 0.0 && number(&forecast, "/wire_bytes") > 0.0);
    assert!(number(&receipt, "/blackout/total_ms") > 0.0);
}

#[test]
#[ignore = "a measurement: a busy machine makes it anything"]
fn long_form_a_forecast_is_near_the_move_that_follows() {
    let (forecast, receipt) = forecast_and_move();
    assert_came_true(&forecast, &receipt);
    assert_eq!(forecast["ending"], "switch");
    let sent = page_bytes(&receipt);
    let said = number(&forecast, "/wire_bytes");
    assert!(said < sent * 4.0 && sent < said * 4.0, "{said} {sent}");
}

#[test]
fn a_forecast_tells_that_memory_will_have_to_follow_the_guest() {
    if !has_post_copy() {
        return;
    }
    let dir = &*temp_dir();
    // Whole pages of random content, at eighty times what the link takes.
    let cmdline = "heartbeat=20 every=50 check=4M,rate:100,verify:30000 \
        dirty=8M,rate:40000,entropy:100,pattern:random";
    let mut source = run(dir, "a.sock", "2", cmdline);
    report(&mut source, "check id=", "filled");
    report(&mut source, "dirty id=", "pages");
    let (_target, to, token) = receive(dir, "token", "");
    // On a busy machine, the guest may get almost no CPU time in a single second.
    let forecast = migrate(dir, &to, &token, "--bandwidth 2M --forecast=3").document();
    assert_eq!(forecast["ending"], "post-copy", "{forecast}");
    assert_eq!(forecast["converges"], false);
    assert_memory_intact(&mut source);
}

#[test]
fn a_token_that_was_used_for_a_forecast_is_good_for_that_guest_only() {
    let dir = &*temp_dir();
    let mut source = run_idle(dir, "a.sock", 4);
    let mut other = run_idle(dir, "b.sock", 4);
    let (mut target, to, token) = receive(dir, "token", "");
    // Without `--json`, it is a table.
    let forecast = format!("migrate --from a.sock --to {to} --token {token} --forecast=1");
    let told = godwit(dir, &forecast);
    told.assert_success();
    for title in ["result ", "converges ", "total ", "downtime ", "link "] {
        let mut lines = told.stdout.iter();
        assert!(lines.any(|line| line.starts_with(title)), "{told:#?}");
    }
    for more in ["", "--forecast=1"] {
        let refused = crate::moving::migrate(dir, "b.sock", &to, &token, more);
        assert_eq!(refused.code, Some(23), "{}", refused.stderr);
    }
    assert_memory_intact(&mut other);
    assert_memory_intact(&mut source);
    migrate(dir, &to, &token, "").assert_success();
    assert_eq!(source.end().code, Some(0));
    assert_memory_intact(&mut target);
}

#[test]
fn a_target_that_cannot_take_the_guest_says_so_to_a_forecast() {
    let dir = &*temp_dir();
    let mut source = with_disk(dir, "a.sock", "heartbeat=20 every=50 blk=0,rate:200");
    let (target, to, token) = receive(dir, "token", "--disk vda=nowhere");
    let refused = migrate(dir, &to, &token, "--forecast=1");
    refused.assert_error();
    assert_eq!(target.end().code, refused.code);
    report(&mut source, "blk ", "lost");
    // The one that can has the disk open, and gives it back.
    let (mut target, to, token) = receive(dir, "token2", "");
    migrate(dir, &to, &token, "--forecast=1").document();
    migrate(dir, &to, &token, "").document();
    assert_eq!(source.end().code, Some(0));
    assert_eq!(report(&mut target, "blk ", "lost"), 0);
}

#[test]
fn a_forecast_that_is_cancelled_or_makes_no_sense_changes_nothing() {
    let dir = &*temp_dir();
    let mut source = run(dir, "a.sock", "1", SMALL_CHECK);
    for more in ["--forecast=0", "--forecast=3601"] {
        let refused = migrate(dir, "127.0.0.1:1", "godwit1_AAAA", more);
        assert_eq!(refused.code, Some(2), "{}", refused.stderr);
    }
    let (target, to, token) = receive(dir, "token", "");
    let local = migrate(dir, &to, &token, "--mode local --forecast=1");
    assert_eq!(local.code, Some(2), "{}", local.stderr);

    let socket = dir.join("a.sock");
    let mut client = Client::connect(&socket).unwrap();
    let long = {
        let (socket, request) = (socket.clone(), request(&to, &token));
        thread::spawn(move || {
            let mut client = Client::connect(&socket).unwrap();
            client.forecast(request, Duration::from_secs(600))
        })
    };
    until_progress(dir, "a.sock", |now| now["phase"] == "forecasting");
    let second = client.forecast(request(&to, &token), Duration::from_secs(1));
    let code = second.unwrap_err().coded().code();
    assert_eq!(code, ErrorCode::AlreadyMigrating);
    assert!(client.request(&Request::Pause).is_err());
    client.cancel_migration().unwrap();
    let cancelled = long.join().unwrap().unwrap_err().coded();
    assert_eq!(cancelled.code(), ErrorCode::Cancelled, "{cancelled}");
    // The link may be gone before it has carried the reason.
    let ends = [ErrorCode::Cancelled, ErrorCode::LinkLost].map(|code| i32::from(code.exit_code()));
    let code = target.end().code;
    assert!(code.is_some_and(|code| ends.contains(&code)), "{code:?}");
    assert_healthy(&mut source);
    client.pause().unwrap();
    client.resume().unwrap();
    assert_healthy(&mut source);
}

#[test]
fn an_urgent_migration_keeps_its_priority_at_both_ends() {
    let dir = &*temp_dir();
    let mut source = run_with_chaos(dir, "a.sock", "check=2M,rate:10,verify:10");
    report(&mut source, "check id=", "filled");
    let (target, to, token) = receive(dir, "token", "");
    let usual = rustix::process::getpriority_process(None).unwrap();
    let mut ends = [source.pid(), target.pid()].map(|pid| (pid, Vec::new()));
    thread::scope(|scope| {
        let options = "--urgent --mode pre-copy --bandwidth 2M";
        let mut hold = Some(Hold::before_handover(&dir.join("a.sock")));
        let mover = scope.spawn(move || migrate(dir, &to, &token, options));
        until_progress(dir, "a.sock", |_| true);
        while !mover.is_finished() {
            for (pid, seen) in &mut ends {
                seen.extend(priorities(*pid, "migration"));
            }
            hold.take_if(|_| ends.iter().all(|(_, seen)| !seen.is_empty()));
            thread::sleep(Duration::from_millis(20));
        }
        mover.join().unwrap().document();
    });
    for (_, seen) in ends {
        assert_eq!(seen.into_iter().max(), Some(usual));
    }
}
