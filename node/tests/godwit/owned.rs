//! A guest process that a cluster gave its guest to: it runs the guest only while it may.

mod jailed;
mod on_disk;

use std::path::Path;
use std::time::Duration;

use godwit_guest::guest_process::assignment::Assignment;
use godwit_guest::guest_process::client::Client;
use godwit_guest::guest_process::mandate::boot_time;
use godwit_guest::guest_process::spawn::{GuestProcess, GuestProgram};
use godwit_guest::migrate::Described;
use godwit_proto::codes::ErrorCode;
use godwit_proto::guest::{GuestSpec, SerialSpec};
use godwit_proto::id::{Epoch, GuestId, MigrationId};
use godwit_proto::migrate::Mode;
use godwit_proto::process::{
    AwaitRequest, ExitReason, GuestState, Leaving, Mandate, MandateState, Origin, Overrides,
    Parting, Proof,
};
use godwit_testkit::{observed, stays_true};

use godwit_vmm::processor::ProcessorChoice;

use crate::moving::{assert_refused, request};
use crate::support::{GODWIT, PATIENCE};

const MOVE: MigrationId = MigrationId::from_bytes([3; 16]);

fn spec() -> GuestSpec {
    let mut spec = GuestSpec::new("owned", 64 << 20);
    spec.boot.cmdline = Some("heartbeat=100 tick=10000 check=16M,rate:2000,verify:10000".into());
    spec
}

fn mandate(epoch: u64, origin: Origin) -> Mandate {
    Mandate {
        guest: GuestId::from_bytes([1; 16]),
        epoch: Epoch::new(epoch),
        leased: true,
        origin,
        disk: None,
    }
}

fn proof(epoch: u64, good_for: Duration) -> Proof {
    Proof {
        epoch: Epoch::new(epoch),
        until_ns: u64::try_from((boot_time() + good_for).as_nanos()).unwrap(),
    }
}

/// A process with a client.
fn process(dir: &Path, name: &str) -> (GuestProcess, Client) {
    let dir = dir.join(name);
    std::fs::create_dir(&dir).unwrap();
    let process = GuestProcess::spawn(Path::new(GODWIT), &dir).unwrap();
    let client = process.client().unwrap();
    (process.kill_on_drop(true), client)
}

/// A process in a jail, which is assigned a guest and does not have it yet.
fn jailed(dir: &Path, name: &str, spec: GuestSpec) -> (GuestProcess, Client) {
    let dir = dir.join(name);
    std::fs::create_dir(&dir).unwrap();
    let program = GuestProgram {
        allows_tcp: false,
        chaos: false,
        path: GODWIT.into(),
        processor: ProcessorChoice::Auto,
        jail: true,
    };
    let (guest, moves) = (GuestId::from_bytes([1; 16]), Vec::new());
    let assignment = Assignment::new(guest, Described { spec, moves }, None, program.jail);
    let process = program.spawn(&dir, &assignment, &[]).unwrap();
    let process = process.kill_on_drop(true);
    let client = process.client().unwrap();
    (process, client)
}

/// One that runs a guest under epoch 5.
fn running(dir: &Path, name: &str) -> (GuestProcess, Client) {
    let (process, mut client) = process(dir, name);
    client.mandate(mandate(5, Origin::Fresh)).unwrap();
    client.create(&spec()).unwrap();
    client.prove(proof(5, PATIENCE)).unwrap();
    until(&mut client, |client| state(client) == GuestState::Running);
    (process, client)
}

fn state(client: &mut Client) -> GuestState {
    client.stats().unwrap().state
}

#[track_caller]
fn until(client: &mut Client, mut holds: impl FnMut(&mut Client) -> bool) {
    godwit_testkit::until("the VM process reaches the state", || {
        observed(holds(client), client.standing())
    });
}

fn leaving(client: &mut Client) -> Option<Leaving> {
    let departure = client.standing().unwrap().departure?;
    assert_eq!(departure.migration, MOVE);
    Some(departure.stage)
}

/// Waits until a migration has ended at its source, and returns how.
fn parting(source: &mut Client) -> Parting {
    godwit_testkit::until("the migration ends", || match leaving(source) {
        Some(Leaving::Ended { parting, .. }) => Ok(parting),
        stage => Err(format!("{stage:?}")),
    })
}

/// Waits until a migration has ended with the guest at its source, for this reason.
#[track_caller]
fn until_kept(source: &mut Client, reason: &str) {
    // The end of an earlier migration may still be reported.
    let is_kept =
        |parting| matches!(parting, Parting::Kept(error) if error.to_string().contains(reason));
    until(source, |source| is_kept(parting(source)));
}

/// A process that awaits the guest under epoch 6: where, and with which token.
fn awaiting(dir: &Path) -> (GuestProcess, Client, String, String) {
    awaiting_with(dir, mandate(6, Origin::Moved(MOVE)))
}

/// One whose node says what the guest is here.
fn awaiting_described(
    dir: &Path,
    name: &str,
    change: fn(&mut GuestSpec),
) -> (GuestProcess, Client, String, String) {
    let log = dir.join(name).join("serial.log");
    let serial = SerialSpec::File(log.to_str().unwrap().into());
    let mut spec = GuestSpec {
        serial: serial.clone(),
        ..spec()
    };
    change(&mut spec);
    let overrides = Overrides {
        serial: Some(serial),
        ..Overrides::default()
    };
    await_guest(
        jailed(dir, name, spec),
        mandate(6, Origin::Moved(MOVE)),
        overrides,
    )
}

fn awaiting_with(dir: &Path, mandate: Mandate) -> (GuestProcess, Client, String, String) {
    await_guest(process(dir, "target"), mandate, Overrides::default())
}

fn await_guest(
    (process, mut client): (GuestProcess, Client),
    mandate: Mandate,
    overrides: Overrides,
) -> (GuestProcess, Client, String, String) {
    client.mandate(mandate).unwrap();
    let request = AwaitRequest {
        listen: "127.0.0.1:0".into(),
        patience_ms: 60_000,
        overrides,
        overcommit: true,
        retains_memory: false,
    };
    let (to, token) = client.await_guest(request).unwrap();
    (process, client, to, token)
}

#[test]
fn a_leased_guest_runs_with_a_proof_stops_without_and_goes_on_with_the_next() {
    let dir = tempfile::tempdir().unwrap();
    let (_process, mut client) = process(dir.path(), "one");
    client.mandate(mandate(5, Origin::Fresh)).unwrap();
    client.create(&spec()).unwrap();
    assert_eq!(state(&mut client), GuestState::Created);
    // Asking does not help either.
    client.start().unwrap();
    assert_eq!(state(&mut client), GuestState::Created);
    client.prove(proof(4, PATIENCE)).unwrap();
    assert_eq!(
        state(&mut client),
        GuestState::Created,
        "of an earlier epoch"
    );
    // It starts without the short proof, which may expire before it arrives.
    client.set_leased(false).unwrap();
    let short = proof(5, Duration::from_secs(1));
    let expiry = Duration::from_nanos(short.until_ns);
    client.prove(short).unwrap();
    client.set_leased(true).unwrap();
    assert!(state(&mut client) == GuestState::Running || boot_time() >= expiry);
    // Nobody says anything any more: the process stops the guest by itself.
    drop(client);
    let mut client = _process.client().unwrap();
    until(&mut client, |client| state(client) == GuestState::Paused);
    assert_eq!(client.standing().unwrap().state, MandateState::Suspended);
    client.start().unwrap();
    assert_eq!(state(&mut client), GuestState::Paused);
    client.prove(proof(5, PATIENCE)).unwrap();
    assert_eq!(state(&mut client), GuestState::Running);
}

#[test]
fn a_leased_guest_starts_with_its_first_proof() {
    let dir = tempfile::tempdir().unwrap();
    let (_process, mut client) = process(dir.path(), "one");
    client.mandate(mandate(5, Origin::Fresh)).unwrap();
    client.create(&spec()).unwrap();
    client.start().unwrap();
    client.prove(proof(5, PATIENCE)).unwrap();
    assert_eq!(state(&mut client), GuestState::Running);
}

#[test]
fn a_guest_that_cannot_be_started_elsewhere_needs_no_proof() {
    let dir = tempfile::tempdir().unwrap();
    let (_process, mut client) = process(dir.path(), "one");
    let free = Mandate {
        leased: false,
        ..mandate(5, Origin::Fresh)
    };
    client.mandate(free).unwrap();
    client.create(&spec()).unwrap();
    until(&mut client, |client| state(client) == GuestState::Running);
    client.set_leased(true).unwrap();
    assert_eq!(state(&mut client), GuestState::Paused);
    client.set_leased(false).unwrap();
    assert_eq!(state(&mut client), GuestState::Running);
}

#[test]
fn a_later_epoch_destroys_a_copy_and_an_earlier_one_does_not() {
    let dir = tempfile::tempdir().unwrap();
    let (_process, mut client) = running(dir.path(), "one");
    client.revoke(Epoch::new(5)).unwrap();
    assert_eq!(state(&mut client), GuestState::Running);
    let earlier = client.mandate(mandate(4, Origin::Fresh));
    assert_refused(earlier, ErrorCode::WrongState);
    client.revoke(Epoch::new(6)).unwrap();
    match client.wait_exit(PATIENCE).unwrap() {
        ExitReason::Failed(error) => assert_eq!(error.code(), ErrorCode::StaleEpoch),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_running_vm_continues_under_a_later_mandate_once_that_is_proved() {
    let dir = tempfile::tempdir().unwrap();
    let (_process, mut client) = running(dir.path(), "one");
    client.mandate(mandate(7, Origin::Fresh)).unwrap();
    client.prove(proof(5, PATIENCE)).unwrap();
    assert_eq!(state(&mut client), GuestState::Paused);
    client.prove(proof(7, PATIENCE)).unwrap();
    until(&mut client, |client| state(client) == GuestState::Running);
}

#[test]
fn a_guest_is_handed_over_when_the_window_is_open_and_not_before() {
    let dir = tempfile::tempdir().unwrap();
    let (_source, mut source) = running(dir.path(), "source");
    let (_target, mut target, to, token) = awaiting(dir.path());
    target.prove(proof(6, PATIENCE)).unwrap();
    source.leave(MOVE, request(&to, &token)).unwrap();
    until(&mut source, |source| {
        leaving(source) == Some(Leaving::AwaitsWindow)
    });
    stays_true(Duration::from_millis(300), "the source waits", || {
        leaving(&mut source) == Some(Leaving::AwaitsWindow)
    });
    assert_eq!(state(&mut source), GuestState::Running);
    source.open_window().unwrap();
    assert!(matches!(parting(&mut source), Parting::Moved));
    assert_eq!(state(&mut source), GuestState::Paused);
    source.prove(proof(5, PATIENCE)).unwrap();
    assert_eq!(state(&mut source), GuestState::Paused);
    until(&mut target, |target| state(target) == GuestState::Running);
    let standing = target.standing().unwrap();
    assert_eq!(standing.state, MandateState::Running);
    assert_eq!(standing.mandate.unwrap().epoch, Epoch::new(6));
}

#[test]
fn a_target_takes_the_guest_that_its_node_describes_and_no_other() {
    let dir = tempfile::tempdir().unwrap();
    let (_source, mut source) = running(dir.path(), "source");
    let another = |spec: &mut GuestSpec| spec.memory.size_bytes = 32 << 20;
    let (_other, _client, to, token) = awaiting_described(dir.path(), "other", another);
    source.leave(MOVE, request(&to, &token)).unwrap();
    until_kept(&mut source, "mismatch in memory)");
    assert_eq!(state(&mut source), GuestState::Running);

    // Nor does it take the memory of whoever listens where the source says.
    let (_third, _client, to, token) = awaiting_described(dir.path(), "third", |_| {});
    let mut local = request(&to, &token);
    local.terms.mode = Some(Mode::Local);
    let socket = dir.path().join("source/guest.sock");
    local.local = Some(socket.to_str().unwrap().into());
    source.leave(MOVE, local).unwrap();
    until_kept(&mut source, "local mode only in an upgrade");

    let (_target, mut target, to, token) = awaiting_described(dir.path(), "target", |_| {});
    target.prove(proof(6, PATIENCE)).unwrap();
    source.leave(MOVE, request(&to, &token)).unwrap();
    source.open_window().unwrap();
    until(&mut target, |target| target.standing().unwrap().ran);
    // Its console leads where this node says: the source has none.
    let serial = dir.path().join("target/serial.log");
    until(&mut target, |_| {
        std::fs::read(&serial).is_ok_and(|text| !text.is_empty())
    });
}

#[test]
fn a_target_without_a_proof_never_runs_the_guest_and_the_source_does_under_a_later_epoch() {
    let dir = tempfile::tempdir().unwrap();
    let (_source, mut source) = running(dir.path(), "source");
    let (_target, _client, to, token) = awaiting(dir.path());
    source.leave(MOVE, request(&to, &token)).unwrap();
    source.open_window().unwrap();
    assert!(matches!(parting(&mut source), Parting::NeverRan(_)));
    let standing = source.standing().unwrap();
    assert_eq!(standing.state, MandateState::Over);
    // It gave the guest up: a proof of the same epoch is worth nothing.
    source.prove(proof(5, PATIENCE)).unwrap();
    assert_eq!(state(&mut source), GuestState::Paused);
    source.mandate(mandate(7, Origin::Fresh)).unwrap();
    source.prove(proof(7, PATIENCE)).unwrap();
    assert_eq!(state(&mut source), GuestState::Running);
}

#[test]
fn that_a_guest_never_ran_in_a_process_is_what_the_process_says_at_its_end() {
    let dir = tempfile::tempdir().unwrap();
    let (_target, mut target, _, _) = awaiting(dir.path());
    let standing = target.standing().unwrap();
    assert_eq!(standing.state, MandateState::Waiting);
    assert!(!standing.ran);
    match target.stop().unwrap() {
        ExitReason::NeverRan(error) => assert_eq!(error.code(), ErrorCode::Cancelled),
        reason => panic!("{reason:?}"),
    }
    // One that ran here ends as any other, however it came.
    let dir = tempfile::tempdir().unwrap();
    let (_source, mut source) = running(dir.path(), "source");
    let (_target, mut target, to, token) = awaiting(dir.path());
    target.prove(proof(6, PATIENCE)).unwrap();
    source.leave(MOVE, request(&to, &token)).unwrap();
    source.open_window().unwrap();
    until(&mut target, |target| target.standing().unwrap().ran);
    parting(&mut source);
    assert_eq!(target.stop().unwrap(), ExitReason::Stopped);
}
