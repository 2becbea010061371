//! Guests that move between two processes, over real sockets.

use godwit_guest::guest_process::client::Client;
use godwit_proto::codes::ErrorCode;
use godwit_proto::record::RecordReader;
use godwit_proto::state::pci::PciDeviceState;
use rustix::process::Signal;

use crate::moving::{
    BUSY_DISK, CHECK, Hold, SMALL_CHECK, assert_disk_intact, assert_healthy, assert_memory_intact,
    assert_refused, launch, migrate, move_away, move_on, move_slowly, mover, receipt_of, receive,
    report, request, run, run_idle, run_with_chaos, try_move, until_progress, with_disk,
};
use crate::support::{Running, assert_contains, assert_grown, field, godwit, names, temp_dir};

#[test]
fn a_moved_guest_goes_on_and_finds_its_memory_right() {
    for cpus in ["1", "4"] {
        let dir = &*temp_dir();
        let mut source = run(dir, "a.sock", cpus, CHECK);
        assert_healthy(&mut source);
        let (mut target, to, token) = receive(dir, "token", "");
        let beat = source.line("heartbeat ");
        let receipt = migrate(dir, "a.sock", &to, &token, "").document();
        assert_eq!(receipt["outcome"]["result"], "completed");
        assert!(receipt["blackout"]["total_ms"].as_f64().unwrap() > 0.0);
        let left = source.end();
        assert_eq!(left.code, Some(0));
        assert_contains(&left.stderr, "VM migrated to the target");

        let first = target.line("heartbeat ");
        assert_grown("seq", &beat, &first);
        assert_grown("time_ns", &beat, &first);
        // No beat is lost, and none comes twice. One that the guest was telling when it moved begins here
        // and ends there.
        let whole = |line: &&String| line.starts_with("heartbeat ") && line.contains(" ticks=");
        let seen = left.stdout.iter().rfind(whole).unwrap();
        let last = left.stdout.last().unwrap();
        let split = last.starts_with('h') && !whole(&last);
        assert_eq!(
            field(seen, "seq") + 1 + u64::from(split),
            field(&first, "seq"),
            "{:?} then {:?}",
            left.stdout.iter().rev().take(3).collect::<Vec<_>>(),
            target.seen()
        );
        assert_healthy(&mut target);
        target.quit();
        assert_eq!(names(dir), ["token"]);
    }
}

#[test]
fn a_vm_with_a_gap_in_its_slots_migrates() {
    let dir = &*temp_dir();
    std::fs::write(dir.join("disk"), vec![0; 2 << 20]).unwrap();
    godwit(dir, "run --disk disk,slot=0").assert_failure(ErrorCode::ConfigInvalid);

    let options = "--memory 64M --disk disk,slot=9";
    let mut source = launch(dir, "a.sock", options, "every=50 blk=size:1M,flush:7");
    let before = report(&mut source, "blk writes=", "writes");
    let (mut target, to, token) = receive(dir, "token", "--socket b.sock");
    migrate(dir, "a.sock", &to, &token, "").assert_success();
    assert_disk_intact(&mut target);
    assert!(report(&mut target, "blk writes=", "writes") > before);

    let mut client = Client::connect(&dir.join("b.sock")).unwrap();
    client.pause().unwrap();
    let state = client.save().unwrap();
    let saved: Vec<PciDeviceState> = RecordReader::new(&state).unwrap().many().unwrap();
    let slots: Vec<_> = saved.iter().map(|device| device.slot).collect();
    assert_eq!(slots, [1, 9]);
}

#[test]
fn a_disk_goes_with_its_guest_and_no_write_is_lost_or_repeated() {
    let dir = &*temp_dir();
    let mut guest = with_disk(dir, "0.sock", BUSY_DISK);
    assert_eq!(report(&mut guest, "blk writes=", "lost"), 0);
    for turn in 0..3 {
        (guest, _) = move_on(dir, turn, "", "");
        assert_disk_intact(&mut guest);
        // Nobody else has the disk, and nobody else gets it.
        godwit(dir, "run --disk disk").assert_failure(ErrorCode::Disk);
    }
}

#[test]
fn a_target_that_cannot_have_the_guest_leaves_it_where_it_is() {
    let dir = &*temp_dir();
    let mut source = with_disk(dir, "a.sock", SMALL_CHECK);
    let (target, refused) = try_move(dir, "--disk disk0=missing", "");
    refused.assert_failure(ErrorCode::Disk);
    assert_contains(&refused.stderr, "does not exist");
    target.end().assert_failure(ErrorCode::Disk);
    assert_healthy(&mut source);
}

#[test]
fn a_guest_whose_disk_another_takes_at_the_last_moment_goes_on_at_the_source() {
    let dir = &*temp_dir();
    let mut source = with_disk(dir, "a.sock", SMALL_CHECK);
    assert_healthy(&mut source);
    // The target is to use a copy, which a third guest uses already: it learns that when the guest is
    // to run, after the source has given it up.
    std::fs::copy(dir.join("disk"), dir.join("copy")).unwrap();
    let mut third = Running::start(dir, "run --disk copy");
    third.line("heartbeat ");
    let (target, failed) = try_move(dir, "--disk disk0=copy", "");
    failed.assert_failure(ErrorCode::NeverStarted);
    assert_contains(&failed.stderr, "in use by another VM");
    assert_ne!(target.end().code, Some(0));
    assert_healthy(&mut source);
    third.line("heartbeat ");
}

#[test]
fn a_wrong_token_moves_nothing() {
    let dir = &*temp_dir();
    let mut source = run(dir, "a.sock", "1", SMALL_CHECK);
    let (_other, _, of_another) = receive(dir, "other", "");
    let (mut target, to, token) = receive(dir, "token", "--socket b.sock");
    for wrong in [of_another.as_str(), "nonsense", ""] {
        let refused = migrate(dir, "a.sock", &to, wrong, "");
        refused.assert_error();
        assert_eq!(refused.stderr.lines().count(), 1, "{}", refused.stderr);
    }
    // Nor does the right one while the VM is paused.
    let mut client = Client::connect(&dir.join("a.sock")).unwrap();
    client.pause().unwrap();
    migrate(dir, "a.sock", &to, &token, "").assert_failure(ErrorCode::WrongState);
    client.resume().unwrap();
    drop(client);
    assert_healthy(&mut source);
    // The right one still does.
    migrate(dir, "a.sock", &to, &token, "").assert_success();
    assert_healthy(&mut target);
    // Where it is, it does not go.
    migrate(dir, "b.sock", &to, &token, "").assert_failure(ErrorCode::AlreadyMigrating);
}

#[test]
fn nobody_at_the_target_is_noticed_and_the_guest_stays() {
    let dir = &*temp_dir();
    let mut source = run_idle(dir, "a.sock", 48);
    let (target, to, token) = receive(dir, "token", "");
    drop(target);
    let failed = migrate(dir, "a.sock", &to, &token, "");
    failed.assert_error();
    assert_memory_intact(&mut source);
}

#[test]
fn a_cancelled_migration_leaves_the_guest_undisturbed_and_the_next_succeeds() {
    let dir = &*temp_dir();
    let mut source = run_with_chaos(dir, "a.sock", SMALL_CHECK);
    assert_healthy(&mut source);
    let (target, to, token) = receive(dir, "token", "");
    let _hold = Hold::before_handover(&dir.join("a.sock"));
    let mover = mover(dir, "a.sock", request(&to, &token));
    until_progress(dir, "a.sock", |_| true);
    let mut client = Client::connect(&dir.join("a.sock")).unwrap();
    // While it moves, nobody else changes it, nor moves it.
    assert_refused(client.pause(), ErrorCode::WrongState);
    let another = client.migrate(request(&to, &token));
    assert_refused(another, ErrorCode::AlreadyMigrating);
    client.cancel_migration().unwrap();
    receipt_of(mover, false);
    assert_ne!(target.end().code, Some(0));
    assert_healthy(&mut source);

    let mut target = move_away(dir);
    assert_healthy(&mut target);
}

#[test]
fn a_target_that_is_killed_while_memory_is_copied_costs_nothing() {
    let dir = &*temp_dir();
    let mut source = run_idle(dir, "a.sock", 48);
    let (target, to, token) = receive(dir, "token", "");
    let mover = move_slowly(dir, "a.sock", &to, &token);
    // Dropping kills it with SIGKILL.
    drop(target);
    receipt_of(mover, false);
    assert_memory_intact(&mut source);
}

#[test]
fn a_source_that_stalls_keeps_its_vm_and_the_target_names_the_silence() {
    let dir = &*temp_dir();
    let mut source = run_idle(dir, "a.sock", 48);
    let (target, to, token) = receive(dir, "token", "");
    let mover = move_slowly(dir, "a.sock", &to, &token);
    // Before the first round, the target may still be in its handshake, which has other errors.
    until_progress(dir, "a.sock", |now| now["round"] != 0);
    source.signal(Signal::STOP);
    let ended = target.end();
    source.signal(Signal::CONT);
    ended.assert_failure(ErrorCode::LinkLost);
    let cause = "peer is dead or unreachable";
    assert!(ended.stderr.contains(cause), "{}", ended.stderr);
    receipt_of(mover, false);
    assert_memory_intact(&mut source);
}

#[test]
fn a_target_that_is_told_to_stop_ends_at_once_and_the_guest_stays() {
    let dir = &*temp_dir();
    let (idle, ..) = receive(dir, "idle", "");
    idle.signal(Signal::TERM);
    idle.end().assert_failure(ErrorCode::Cancelled);

    let mut source = run_idle(dir, "a.sock", 48);
    let (target, to, token) = receive(dir, "token", "");
    let mover = move_slowly(dir, "a.sock", &to, &token);
    target.signal(Signal::TERM);
    target.end().assert_failure(ErrorCode::Cancelled);
    let receipt = receipt_of(mover, false);
    let code = ErrorCode::Cancelled.exit_code();
    assert_eq!(receipt["outcome"]["codes"][0], code, "{receipt}");
    assert_memory_intact(&mut source);
}

#[test]
fn a_token_is_read_from_a_file_or_standard_input() {
    let dir = &*temp_dir();
    let _guest = run(dir, "a.sock", "1", "heartbeat=100");
    let (mut target, to, token) = receive(dir, "token", "");
    let migrate = format!("migrate --from a.sock --to {to}");
    let mut forecast = Running::start(dir, &format!("{migrate} --token - --forecast=1"));
    forecast.type_keys(format!("{token}\n").as_bytes());
    forecast.end().assert_success();
    godwit(dir, &format!("{migrate} --token-file token")).assert_success();
    target.line("heartbeat ");
}
