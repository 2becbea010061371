//! The same with a lease on a disk that several nodes reach.

use std::path::Path;
use std::time::Duration;

use godwit_guest::guest_process::client::Client;
use godwit_guest::guest_process::spawn::GuestProcess;
use godwit_proto::cluster::{DiskLease, DiskOwner, LeaseProfile};
use godwit_proto::id::{Epoch, NodeId};
use godwit_proto::process::{DiskTerms, ExitReason, GuestState, Mandate, MandateState, Origin};
use godwit_proto::record::Record;
use godwit_testkit::stays_true;
use rustix::process::{Pid, Signal, kill_process};

use super::{MOVE, awaiting_with, mandate, parting, process, proof, spec, state, until};
use crate::moving::request;
use crate::support::PATIENCE;

const TWO_LEASES: Duration = Duration::from_millis(2 * LEASE.duration_ms as u64);
const LEASE: LeaseProfile = LeaseProfile {
    duration_ms: 2_000,
    renew_ms: 300,
};

fn node(epoch: u64) -> NodeId {
    NodeId::from_bytes([u8::try_from(epoch).unwrap(); 16])
}

/// A mandate with a lease in the pool `dir`, for a node of its own.
fn on_disk(dir: &Path, epoch: u64, origin: Origin, before: Option<u64>) -> Mandate {
    let file = dir.join("leases/guest").to_str().unwrap().to_owned();
    Mandate {
        disk: Some(DiskTerms {
            file,
            node: node(epoch),
            predecessor: before.map(|epoch| DiskOwner {
                node: node(epoch),
                epoch: Epoch::new(epoch),
            }),
            lease: LEASE,
        }),
        ..mandate(epoch, origin)
    }
}

/// A process that runs a guest under epoch 5, by its lease in the pool `dir` alone.
fn running(dir: &Path, name: &str) -> (GuestProcess, Client) {
    let (process, mut client) = process(dir, name);
    let mandate = on_disk(dir, 5, Origin::FailedOver, None);
    client.mandate(mandate).unwrap();
    client.create(&spec()).unwrap();
    until(&mut client, |client| state(client) == GuestState::Running);
    (process, client)
}

/// What lies on the disk.
fn found(dir: &Path) -> DiskLease {
    let block = std::fs::read(dir.join("leases/guest")).unwrap();
    let length = u32::from_le_bytes(block[..4].try_into().unwrap());
    DiskLease::decode(&block[4..][..usize::try_from(length).unwrap()]).unwrap()
}

#[test]
fn a_guest_whose_lease_on_the_disk_is_renewed_runs_on_without_its_node() {
    let dir = tempfile::tempdir().unwrap();
    // The node proves nothing at all.
    let (_process, mut client) = running(dir.path(), "one");
    let first = found(dir.path());
    assert_eq!((first.owner.epoch, first.released), (Epoch::new(5), false));
    stays_true(TWO_LEASES, "the VM runs", || {
        state(&mut client) == GuestState::Running
    });
    assert!(found(dir.path()).counter > first.counter);
    assert_eq!(client.stop().unwrap(), ExitReason::Stopped);
    assert!(found(dir.path()).released, "the next one need not wait");
}

#[test]
fn who_takes_over_waits_for_the_lease_on_the_disk_and_the_one_before_never_runs_again() {
    let dir = tempfile::tempdir().unwrap();
    let (old_process, mut old) = running(dir.path(), "old");

    let (_process, mut new) = process(dir.path(), "new");
    new.mandate(on_disk(dir.path(), 6, Origin::FailedOver, None))
        .unwrap();
    new.create(&spec()).unwrap();
    // Whatever its node says: the old one is alive.
    new.prove(proof(6, PATIENCE)).unwrap();
    stays_true(TWO_LEASES, "only the old VM runs", || {
        (state(&mut new), state(&mut old)) == (GuestState::Created, GuestState::Running)
    });
    let pid = Pid::from_raw(old_process.pid()).unwrap();
    kill_process(pid, Signal::STOP).unwrap();
    until(&mut new, |new| state(new) == GuestState::Running);
    kill_process(pid, Signal::CONT).unwrap();
    match old.wait_exit(PATIENCE).unwrap() {
        ExitReason::Failed(error) => assert!(error.message.contains("later epoch"), "{error}"),
        reason => panic!("{reason:?}"),
    }
    assert_eq!(state(&mut new), GuestState::Running);
    assert_eq!(found(dir.path()).owner.epoch, Epoch::new(6));
}

#[test]
fn the_lease_on_the_disk_goes_along_with_a_guest_that_is_moved() {
    let dir = tempfile::tempdir().unwrap();
    let (_source, mut source) = running(dir.path(), "source");
    let coming = on_disk(dir.path(), 6, Origin::Moved(MOVE), Some(5));
    let (_target, mut target, to, token) = awaiting_with(dir.path(), coming);
    assert_eq!(found(dir.path()).owner.epoch, Epoch::new(5));
    target.prove(proof(6, PATIENCE)).unwrap();
    source.leave(MOVE, request(&to, &token)).unwrap();
    source.open_window().unwrap();
    parting(&mut source);
    assert_eq!(source.standing().unwrap().state, MandateState::Over);
    until(&mut target, |_| {
        found(dir.path()).owner.epoch == Epoch::new(6)
    });
    assert_eq!(state(&mut target), GuestState::Running);
    assert_eq!(found(dir.path()).owner.node, node(6));
}

#[test]
fn a_lease_that_cannot_be_kept_is_refused_with_the_reason() {
    let dir = tempfile::tempdir().unwrap();
    let (_process, mut client) = process(dir.path(), "one");
    let absent = dir.path().join("absent");
    let refused = client.mandate(on_disk(&absent, 5, Origin::FailedOver, None));
    let error = refused.unwrap_err().coded();
    assert_eq!(error.code(), godwit_proto::codes::ErrorCode::Disk);
    // It may be asked again when the pool is there.
    std::fs::create_dir(&absent).unwrap();
    client
        .mandate(on_disk(&absent, 5, Origin::FailedOver, None))
        .unwrap();
}
