//! Checkpoints of a guest with a busy disk.

use std::os::unix::fs::FileExt;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use godwit_proto::guest::GuestSpec;
use godwit_vmm::guest::Guest;

use crate::support::{Running, disk, field, spec};

const INTERVAL: Duration = Duration::from_millis(5);

fn with_disk(cmdline: &str, path: &Path) -> GuestSpec {
    std::fs::write(path, vec![0; 2 << 20]).unwrap();
    let mut spec = spec(cmdline);
    spec.rng = true;
    spec.disks.push(disk("data", path));
    spec
}

/// The guest's next report about its disk, which must show no fault.
fn disk_report(vm: &mut Running) -> String {
    vm.drain();
    vm.disk_report()
}

#[test]
fn a_guest_continues_after_checkpoints_and_from_the_last_one_with_its_clock_advanced() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("disk");
    let spec = with_disk("every=20 blk=size:256K,flush:1", &path);
    let (mut primary, mut standby) = (Running::start(&spec), Running::build_waiting(&spec));
    disk_report(&mut primary);
    for _ in 0..20 {
        primary.guest.checkpoint(|| ()).unwrap();
        sleep(INTERVAL);
    }
    let (from, to) = (primary.guest.ram(), standby.guest.ram());
    let copy = || {
        let (mut bytes, zeros) = (vec![0; 1 << 16], vec![0; 1 << 16]);
        for offset in (0..from.bytes()).step_by(bytes.len()) {
            from.file().read_exact_at(&mut bytes, offset).unwrap();
            if bytes != zeros {
                to.file().write_all_at(&bytes, offset).unwrap();
            }
        }
        std::fs::read(&path).unwrap()
    };
    let (state, disk) = primary.guest.checkpoint(copy).unwrap();
    let keeps_flushing = |vm: &mut Running| {
        let before = field(&disk_report(vm), "durable");
        assert!((0..2000).any(|_| field(&disk_report(vm), "durable") > before + 2));
    };
    keeps_flushing(&mut primary);
    primary.guest.pause().unwrap();
    primary.guest.checkpoint(|| ()).unwrap();
    primary.guest.relinquish().expect("it is still paused");
    drop(primary);

    std::fs::write(&path, disk).unwrap();
    let (state, age) = (state.encode().unwrap(), Duration::from_secs(600));
    standby.guest.take_checkpoint(&state, age).unwrap();
    standby.guest.resume().unwrap();
    keeps_flushing(&mut standby);
    assert!(Duration::from_nanos(field(&disk_report(&mut standby), "time_ns")) > age);
}

/// Calls `pause` at 200 Hz, prints its cost, and returns the guest's writes per second.
fn measure(vm: &mut Running, name: &str, pause: fn(&Guest)) -> f64 {
    let (first, begin) = (disk_report(vm), Instant::now());
    let mut times = Vec::new();
    while begin.elapsed() < Duration::from_secs(2) {
        let start = Instant::now();
        pause(&vm.guest);
        times.push(start.elapsed());
        sleep(INTERVAL.saturating_sub(start.elapsed()));
    }
    let (last, seconds) = (disk_report(vm), begin.elapsed().as_secs_f64());
    let rate = |key| (field(&last, key) - field(&first, key)) as f64 / seconds;
    times.sort_unstable();
    let [median, p99] = [50, 99].map(|percent| times[times.len() * percent / 100]);
    let (count, writes, clock) = (times.len(), rate("writes"), rate("time_ns") / 1e9);
    println!(
        "  {name}: {count} times, median {median:.0?}, p99 {p99:.0?}; {writes:.0} writes/s; clock rate {clock:.3}"
    );
    writes
}

#[test]
#[ignore = "a measurement of 12 s"]
fn pauses_at_200_hz() {
    // The system's temporary directory may be a tmpfs, where a sync takes no time.
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    for workload in ["flush:1", "rate:20"] {
        println!("blk={workload}");
        let cmdline = format!("every=100 blk=size:1M,{workload}");
        let mut vm = Running::start(&with_disk(&cmdline, &dir.path().join("disk")));
        let baseline = measure(&mut vm, "no pause", |_| ());
        let light = measure(&mut vm, "checkpoint", |guest| {
            guest.checkpoint(|| ()).unwrap();
        });
        measure(&mut vm, "pause, save, resume", |guest| {
            guest.pause().unwrap();
            guest.save().unwrap();
            guest.resume().unwrap();
        });
        assert!(light > baseline / 4.0, "checkpoints starve the disk");
    }
}
