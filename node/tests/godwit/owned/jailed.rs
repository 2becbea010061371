//! Snapshots of a guest whose process is in a jail: whoever asks for one makes its files.

use godwit_guest::guest_process::client::ClientError;
use godwit_proto::codes::ErrorCode;
use godwit_proto::process::{GuestState, Overrides, Request};

use super::{jailed, spec, state};
use crate::support::{Running, godwit, names};

fn code(refused: Result<impl std::fmt::Debug, ClientError>) -> ErrorCode {
    refused.unwrap_err().coded().code()
}

#[test]
fn a_snapshot_of_a_guest_in_a_jail_is_written_by_who_asks_for_it_and_restored() {
    let dir = tempfile::tempdir().unwrap();
    let (_process, mut client) = jailed(dir.path(), "jailed", spec());
    client.create(&spec()).unwrap();
    client.start().unwrap();
    let snapshot = "vmm-ctl --socket jailed/guest.sock snapshot snap";
    let taken = godwit(dir.path(), snapshot);
    assert_eq!(taken.code, Some(0), "{taken:?}");
    assert_eq!(state(&mut client), GuestState::Running);
    // It is there: another one is refused, and the guest runs on.
    let again = godwit(dir.path(), snapshot);
    assert_eq!(again.code, Some(25), "{again:?}");
    assert_eq!(state(&mut client), GuestState::Running);

    let mut restored = Running::start(dir.path(), "restore snap --eager --serial stdio");
    restored.line("heartbeat");
    restored.quit();
}

#[test]
fn a_process_in_a_jail_says_that_it_reaches_no_directory_and_leaves_nothing_there() {
    let dir = tempfile::tempdir().unwrap();
    let (_process, mut client) = jailed(dir.path(), "jailed", spec());
    let place = dir.path().join("snap").to_str().unwrap().to_owned();
    let restored = client.restore(&place, false, Overrides::default());
    assert_eq!(code(restored), ErrorCode::InJail);
    let request = Request::Snapshot { dir: place.clone() };
    assert_eq!(code(client.request(&request)), ErrorCode::InJail);
    // There is no guest to take one of.
    assert_eq!(code(client.snapshot(&place)), ErrorCode::WrongState);
    assert_eq!(names(dir.path()), ["jailed"]);
    client.create(&spec()).unwrap();
}
