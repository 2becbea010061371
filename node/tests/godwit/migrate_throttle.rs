//! Which vCPU is slowed when a guest writes too much.

use std::time::Duration;

use godwit_guest::guest_process::client::Client;
use godwit_proto::migrate::{Mode, Terms};
use godwit_testkit::{Load, claim};

use crate::moving::{launch, mover, receipt_of, receive, report, request, until_progress};
use crate::support::{field, temp_dir};

/// Starts a guest whose second vCPU writes more than the link takes, moves it until it is slowed by 95 %,
/// and returns the gaps that its first vCPU, which writes next to nothing, sees in its clock, from the smallest.
fn gaps_of_the_idle_vcpu(dirty_log: &str) -> [Duration; 5] {
    claim(Load::BUSY);
    let dir = &*temp_dir();
    let cmdline = "heartbeat=300 tick=5000 every=100 dirty=1M,cpu:1,rate:5000,entropy:100";
    let options = format!("--memory 64M --cpus 2 --dirty-log {dirty_log}");
    let mut source = launch(dir, "a.sock", &options, cmdline);
    report(&mut source, "dirty id=", "rate");
    let (_target, to, token) = receive(dir, "token", "");
    let mut slow = request(&to, &token);
    slow.terms = Terms {
        mode: Some(Mode::PreCopy),
        bandwidth_cap: Some(1 << 20),
        downtime_limit_ms: Some(1),
        throttle_start: Some(95),
        throttle_step: Some(1),
        throttle_max: Some(95),
        ..Terms::default()
    };
    let mover = mover(dir, "a.sock", slow);
    let mut client = Client::connect(&dir.join("a.sock")).unwrap();
    until_progress(dir, "a.sock", |now| now["throttle_percent"] == 95);
    source.lines_so_far();
    source.line("heartbeat ");
    let gap = |()| Duration::from_nanos(field(&source.line("heartbeat "), "gap_max_ns"));
    let mut gaps = [(); 5].map(gap);
    gaps.sort_unstable();
    client.cancel_migration().unwrap();
    receipt_of(mover, false);
    gaps
}

#[test]
fn a_vcpu_that_writes_nothing_is_not_slowed_where_the_log_tells_who_does() {
    // At 95 % a vCPU sleeps 190 ms after each 10 ms that it ran.
    let asleep = Duration::from_millis(150);
    let alike = gaps_of_the_idle_vcpu("bitmap")[2];
    assert!(alike >= asleep, "a bitmap tells nothing: {alike:?}");
    // A busy host adds gaps, but a throttled vCPU has one between any two heartbeats.
    let own = gaps_of_the_idle_vcpu("ring")[0];
    assert!(own < asleep, "it was slowed for another one: {own:?}");
}
