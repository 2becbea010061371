//! Memory that the target reads from its disks (MIG-110).

use std::path::Path;

use serde_json::Value;

use crate::moving::{move_on, page_bytes, receive, report, start};
use crate::support::{Running, godwit, temp_dir};

const MIB: f64 = 1_048_576.0;
/// Slow enough that the disk wins on a busy machine.
const SLOW_LINK: &str = "--verify --bandwidth 2M";

/// A guest with 48 MiB of its disk in memory, of which a sixteenth has since been overwritten on the disk.
fn guest_with_cache(dir: &Path, bus: &str) -> Running {
    std::fs::File::create(dir.join("disk"))
        .unwrap()
        .set_len(48 << 20)
        .unwrap();
    let cmdline = "heartbeat=500 cache=fill:on,overwrite:16,verify:20000";
    let mut guest = start(
        dir,
        "0.sock",
        &format!("--memory 128M --disk disk,bus={bus}"),
        cmdline,
    );
    assert_eq!(report(&mut guest, "cache-loaded", "errors"), 0);
    report(&mut guest, "cache passes=", "wrong");
    guest
}

/// The first pass may have begun before the migration.
fn assert_cache_intact(guest: &mut Running) {
    for _ in 0..2 {
        assert_eq!(report(guest, "cache passes=", "wrong"), 0);
    }
}

#[track_caller]
fn assert_mostly_from_disk(receipt: &Value) {
    let from_disk = receipt["from_disk_bytes"].as_f64().unwrap() / MIB;
    assert!((24.0..45.1).contains(&from_disk), "{receipt}");
    assert!(page_bytes(receipt) / MIB < 52.0 - from_disk, "{receipt}");
}

#[test]
fn a_page_cache_comes_from_the_targets_disk_also_after_earlier_migrations() {
    let dir = &*temp_dir();
    let mut guests = vec![guest_with_cache(dir, "virtio")];
    for (turn, options) in [
        "--mode post-copy",
        SLOW_LINK,
        "--mode local",
        "--verify",
        SLOW_LINK,
    ]
    .into_iter()
    .enumerate()
    {
        let (mut guest, receipt) = move_on(dir, turn, "", options);
        if options == SLOW_LINK {
            assert_mostly_from_disk(&receipt);
        }
        assert_cache_intact(&mut guest);
        guests.push(guest);
    }
}

#[test]
fn a_forecast_counts_the_pages_on_the_disk_and_a_wrong_disk_only_costs_time() {
    let dir = &*temp_dir();
    let _source = guest_with_cache(dir, "scsi");
    std::fs::File::create(dir.join("other"))
        .unwrap()
        .set_len(48 << 20)
        .unwrap();
    let (mut target, to, token) = receive(dir, "token", "--disk disk0=other");
    let migrate = format!("migrate --from 0.sock --to {to} --token '{token}' --json");
    let forecast = godwit(dir, &format!("{migrate} --forecast=1 --bandwidth 2M")).document();
    let from_disk = forecast["from_disk_bytes"].as_f64().unwrap() / MIB;
    assert!((24.0..47.0).contains(&from_disk), "{forecast}");
    let receipt = godwit(dir, &format!("{migrate} --verify")).document();
    assert_eq!(receipt["from_disk_bytes"], 0, "{receipt}");
    assert_cache_intact(&mut target);
}
