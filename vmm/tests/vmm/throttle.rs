//! A throttled vCPU does less work and can still be paused at once.

use crate::support::{Running, field, spec};

/// The pages that the guest dirties per second, over four of its reports.
fn pages_of_a_second(guest: &mut Running) -> u64 {
    guest.drain();
    let lines = [(); 5].map(|()| guest.line("dirty id=0 cpu=0 pages="));
    let increase = |key| field(&lines[4], key) - field(&lines[0], key);
    increase("pages") * 1_000_000_000 / increase("time_ns")
}

#[test]
fn a_throttled_guest_dirties_fewer_pages() {
    let mut guest = Running::start(&spec("every=200 dirty=16M,cpu:0"));
    let free = pages_of_a_second(&mut guest);
    guest.guest.throttle(0, 97).unwrap();
    let throttled = pages_of_a_second(&mut guest);
    // Beside other tests, even a free vCPU may run only a fifth of the time, so the throttle leaves it far less.
    assert!(
        throttled < free / 2,
        "{throttled} pages throttled, {free} free"
    );
    guest.guest.throttle(0, 0).unwrap();
    let freed = pages_of_a_second(&mut guest);
    assert!(
        freed > throttled,
        "{freed} pages freed, {throttled} throttled"
    );
}

#[test]
fn a_throttled_guest_pauses_resumes_and_ends() {
    let mut guest = Running::start(&spec("every=100 heartbeat=100 dirty=16M,cpu:0"));
    guest.guest.throttle(0, 99).unwrap();
    guest.guest.throttle(7, 50).unwrap();
    for _ in 0..20 {
        guest.guest.pause().unwrap();
        guest.guest.resume().unwrap();
    }
    guest.guest.throttle(0, 0).unwrap();
    guest.line("heartbeat ");
}
