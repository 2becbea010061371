//! Snapshots: a restored guest equals the saved one, and damaged snapshots are refused.

use std::fs;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::Path;
use std::time::{Duration, Instant};

use godwit_proto::codes::ErrorCode;
use godwit_proto::guest::{DiskSpec, GuestSpec};
use godwit_proto::record::RecordReader;
use godwit_proto::state::clock::ClockState;
use godwit_vmm::guest::{
    Attachments, Guest, GuestError, GuestEvent, PartialSnapshot, RestoreOptions,
};

use crate::support::{Running, disk, field, restore, spec};

/// Makes the guest check its own memory, registers and timers.
const SELF_CHECK: &str = "heartbeat=20 every=50 check=8M,rate:20000,verify:50000 regs";

fn assert_healthy(guest: &mut Running, rounds: usize) {
    for _ in 0..rounds {
        assert_eq!(guest.report("check id=", "wrong"), 0);
        assert_eq!(guest.report("regs id=", "wrong"), 0);
        guest.line("heartbeat ");
    }
    let is_wrong = guest.log.iter().any(|l| l.contains(" wrong "));
    assert!(!is_wrong, "{:#?}", guest.log);
}

#[test]
fn a_restored_guest_goes_on_where_it_was() {
    for vcpus in [1, 2] {
        for lazy in [false, true] {
            let begin = Instant::now();
            let mut original = Running::start(&GuestSpec {
                vcpus,
                ..spec(SELF_CHECK)
            });
            assert_healthy(&mut original, 2);
            let place = tempfile::tempdir().unwrap();
            let dir = place.path().join("snapshot");
            original.guest.pause().unwrap();
            let report = original.guest.snapshot(&dir).unwrap();
            assert!(report.bytes_written > 8 << 20);
            original.drain();
            let mut log = original.log.iter();
            let last = log.rfind(|line| line.starts_with("heartbeat "));
            let last = last.expect("it has beaten").clone();
            let partial = original.replace_partial_line(Vec::new());
            drop(original);

            let mut restored = Running::restore(&dir, lazy, Attachments::default());
            restored.replace_partial_line(partial);
            restored.guest.resume().unwrap();
            // The first heartbeat may have read the clock before the pause.
            for count in [1, 2] {
                let beat = restored.line("heartbeat ");
                let step = |key| field(&beat, key) - field(&last, key);
                assert_eq!(step("seq"), count, "{last} then {beat}");
                let passed = Duration::from_nanos(step("time_ns"));
                assert!(passed <= begin.elapsed(), "{last} then {beat}");
            }
            assert_healthy(&mut restored, 3);
        }
    }
}

#[test]
fn a_restored_guest_has_the_time_that_it_is_unless_it_is_to_keep_its_own() {
    let away = Duration::from_millis(500);
    let clock = |state: &[u8]| {
        let clock: ClockState = RecordReader::new(state).unwrap().one().unwrap();
        Duration::from_nanos(clock.clock_ns)
    };
    let place = tempfile::tempdir().unwrap();
    let begin = Instant::now();
    let dir = snapshot_in(place.path());
    let then = clock(&fs::read(dir.join("state")).unwrap());
    std::thread::sleep(away);
    for keep_time in [false, true] {
        let options = RestoreOptions {
            keep_time,
            ..Default::default()
        };
        let restore = Instant::now();
        let guest = Guest::restore(&dir, &options, Attachments::default()).unwrap();
        let passed = clock(&guest.save().unwrap()) - then;
        if keep_time {
            assert!(passed <= restore.elapsed(), "{passed:?}");
        } else {
            assert!(passed >= away && passed <= begin.elapsed(), "{passed:?}");
        }
    }
}

#[test]
fn a_running_guest_is_paused_for_its_snapshot_and_runs_on() {
    let mut guest = Running::start(&spec(SELF_CHECK));
    assert_healthy(&mut guest, 1);
    let place = tempfile::tempdir().unwrap();
    let report = guest.guest.snapshot(&place.path().join("s")).unwrap();
    assert!(report.pause_ns > 0);
    guest.drain();
    assert_healthy(&mut guest, 2);
}

#[test]
fn nothing_resumes_a_guest_while_its_memory_is_written() {
    let mut guest = Running::start(&spec(SELF_CHECK));
    assert_healthy(&mut guest, 1);
    let place = tempfile::tempdir().unwrap();
    let dir = place.path().join("s");
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| guest.guest.snapshot(&dir).unwrap());
        // These calls happen either before or after the whole snapshot, never during it.
        for _ in 0..200 {
            let _ = guest.guest.resume();
            let _ = guest.guest.pause();
            let _ = guest.guest.stats();
        }
        writer.join().unwrap();
    });
    let mut restored = Running::resume_from(&dir, false);
    assert_healthy(&mut restored, 2);
}

#[test]
fn a_chain_of_ten_restores_stays_healthy() {
    let place = tempfile::tempdir().unwrap();
    let mut guest = Running::start(&spec(SELF_CHECK));
    for turn in 0..10 {
        assert_healthy(&mut guest, 1);
        let dir = place.path().join(turn.to_string());
        guest = guest.through_snapshot(&dir, turn % 2 == 0);
    }
    assert_healthy(&mut guest, 1);
}

#[test]
fn no_disk_write_is_lost_or_repeated_over_a_restore() {
    let place = tempfile::tempdir().unwrap();
    let mut config = spec("every=50 blk=size:4M,flush:7 blk=1,size:4M,poll:on");
    config.vcpus = 2;
    for id in ["a", "b"] {
        let path = place.path().join(id);
        fs::File::create(&path).unwrap().set_len(32 << 20).unwrap();
        config.disks.push(DiskSpec {
            queues: (id == "a").then_some(4),
            ..disk(id, path)
        });
    }
    let mut guest = Running::start(&config);
    for turn in 0..4 {
        for _ in 0..4 {
            guest.disk_report();
        }
        let dir = place.path().join(turn.to_string());
        guest.guest.pause().unwrap();
        guest = guest.through_snapshot(&dir, true);
    }
    let line = guest.line("blk writes=");
    assert!(field(&line, "writes") > 0);
}

#[test]
fn a_restored_guest_can_be_reset() {
    let place = tempfile::tempdir().unwrap();
    let mut restored = Running::resume_from(&snapshot_in(place.path()), true);
    restored.line("heartbeat ");
    restored.guest.reset().unwrap();
    restored.line("godwit-payload ");
    restored.line("heartbeat ");
}

/// A snapshot of a small idle guest.
fn snapshot_in(place: &Path) -> std::path::PathBuf {
    let dir = place.join("good");
    let mut guest = Running::start(&spec("heartbeat=20"));
    guest.line("heartbeat ");
    guest.guest.snapshot(&dir).unwrap();
    dir
}

fn refused(dir: &Path, lazy: bool) -> GuestError {
    let restored = restore(dir, lazy, Attachments::default());
    restored.err().expect("a damaged snapshot is refused")
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir(to).unwrap();
    for name in ["state", "memory"] {
        fs::copy(from.join(name), to.join(name)).unwrap();
    }
}

#[test]
fn a_snapshot_that_is_cut_short_is_refused() {
    let place = tempfile::tempdir().unwrap();
    let good = snapshot_in(place.path());
    let state_len = fs::metadata(good.join("state")).unwrap().len();
    for (file, len) in [
        ("state", 0),
        ("state", 7),
        ("state", state_len / 2),
        ("state", state_len - 1),
        ("memory", 0),
        ("memory", (64 << 20) - 1),
    ] {
        let bad = place.path().join(format!("{file}-{len}"));
        copy(&good, &bad);
        let opened = fs::File::options().write(true).open(bad.join(file));
        opened.unwrap().set_len(len).unwrap();
        let error = refused(&bad, true);
        assert_eq!(
            error.code(),
            ErrorCode::SnapshotInvalid,
            "{file} {len}: {error}"
        );
    }
    let nothing = refused(&place.path().join("nothing"), true);
    assert_eq!(nothing.code(), ErrorCode::SnapshotInvalid);
}

#[test]
fn a_flipped_bit_of_the_state_is_refused() {
    let place = tempfile::tempdir().unwrap();
    let good = snapshot_in(place.path());
    let bad = place.path().join("bad");
    copy(&good, &bad);
    let state = fs::read(good.join("state")).unwrap();
    for at in (0..state.len()).step_by(state.len() / 50) {
        let mut damaged = state.clone();
        damaged[at] ^= 0x04;
        fs::write(bad.join("state"), damaged).unwrap();
        let code = refused(&bad, true).code();
        assert!(
            matches!(code, ErrorCode::SnapshotInvalid | ErrorCode::SnapshotNewer),
            "byte {at}"
        );
    }
}

fn damage_memory(dir: &Path, at: u64) {
    let path = dir.join("memory");
    let file = fs::File::options().read(true).write(true).open(path);
    let file = file.unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, at).unwrap();
    file.write_all_at(&[byte[0] ^ 0x80], at).unwrap();
}

#[test]
fn damaged_memory_that_a_restore_needs_is_refused() {
    let place = tempfile::tempdir().unwrap();
    let dir = snapshot_in(place.path());
    // The payload is loaded at 2 MiB, together with the page to which kvmclock is written.
    for offset in (0..8).map(|n| (2 << 20) + n * (64 << 10)) {
        damage_memory(&dir, offset);
    }
    for lazy in [false, true] {
        let error = refused(&dir, lazy);
        assert_eq!(error.code(), ErrorCode::SnapshotInvalid);
        assert!(error.to_string().contains("corrupt"), "{error}");
    }
}

#[test]
fn a_lazy_guest_that_meets_damaged_memory_is_stopped() {
    let place = tempfile::tempdir().unwrap();
    let dir = place.path().join("s");
    let mut guest = Running::start(&spec(SELF_CHECK));
    assert_healthy(&mut guest, 1);
    guest.guest.snapshot(&dir).unwrap();
    drop(guest);
    // The region that the guest checks is at the end of its memory.
    damage_memory(&dir, (62 << 20) + 77);
    let mut lazy = Running::resume_from(&dir, true);
    match lazy.event() {
        GuestEvent::MemoryLost { cause } => assert!(cause.contains("corrupt"), "{cause}"),
        other => panic!("{other:?}"),
    }
    assert_eq!(
        lazy.guest.pause().unwrap_err().code(),
        ErrorCode::WrongState
    );
    assert!(!lazy.drain().iter().any(|line| line.contains("wrong gpa")));
}

#[test]
fn a_snapshot_from_a_newer_build_says_so() {
    let place = tempfile::tempdir().unwrap();
    let good = snapshot_in(place.path());
    let mut state = fs::read(good.join("state")).unwrap();
    // The version of the record sequence follows its magic number.
    state[6] = 0x7f;
    fs::write(good.join("state"), state).unwrap();
    assert_eq!(refused(&good, true).code(), ErrorCode::SnapshotNewer);
}

#[test]
fn a_snapshot_never_overwrites_and_leaves_nothing_when_it_fails() {
    let place = tempfile::tempdir().unwrap();
    let guest = Running::start(&spec("heartbeat=20"));
    let taken = place.path().join("taken");
    fs::create_dir(&taken).unwrap();
    let error = guest.guest.snapshot(&taken).unwrap_err();
    assert_eq!(error.code(), ErrorCode::SnapshotWrite);
    let nowhere = place.path().join("no/such/place");
    let error = guest.guest.snapshot(&nowhere).unwrap_err();
    assert_eq!(error.code(), ErrorCode::SnapshotWrite);
    assert_eq!(fs::read_dir(place.path()).unwrap().count(), 1);
    guest.guest.pause().expect("it still runs");
}

#[test]
fn a_snapshot_is_written_to_open_files_and_appears_when_it_is_published() {
    let place = tempfile::tempdir().unwrap();
    let guest = Running::start(&spec("heartbeat=20"));
    let dir = place.path().join("taken");
    let partial = PartialSnapshot::create(&dir).unwrap();
    let (memory, state) = (partial.memory().unwrap(), partial.state().unwrap());
    guest.guest.snapshot_into(&memory, &state).unwrap();
    assert!(!dir.exists());
    // The files have content now, which would show through the holes of another snapshot.
    let error = guest.guest.snapshot_into(&memory, &state).unwrap_err();
    assert_eq!(error.code(), ErrorCode::SnapshotWrite);
    partial.publish().unwrap();
    for name in ["memory", "state"] {
        let mode = fs::metadata(dir.join(name)).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600, "{name}");
    }
    guest.guest.pause().expect("it still runs");
    drop(guest);
    let mut restored = Running::resume_from(&dir, false);
    restored.line("heartbeat ");

    drop(PartialSnapshot::create(&place.path().join("never")).unwrap());
    assert_eq!(fs::read_dir(place.path()).unwrap().count(), 1);
}
