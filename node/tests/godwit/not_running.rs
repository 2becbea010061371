//! Daemons that cannot run, as commands on that machine report them.

use std::net::UdpSocket;
use std::path::Path;

use godwit_proto::codes::ErrorCode;
use godwit_testkit::{observed, until};
use rustix::process::Signal;

use crate::support::{Ended, Running, assert_contains, godwit, temp_dir};

pub const NODE: &str = "node --data-dir data --socket socket";

pub fn make_node(dir: &Path, listen: &str) {
    let init = "cluster init --data-dir data --name a";
    godwit(dir, &format!("{init} --listen {listen}")).assert_success();
}

fn ask(dir: &Path) -> Ended {
    godwit(dir, "vm list --socket socket")
}

pub fn until_it_answers(dir: &Path, daemon: &Running) {
    until("the daemon answers", || {
        observed(ask(dir).code == Some(0), daemon.said())
    });
}

#[test]
fn an_address_that_is_taken_is_an_error_at_once_and_every_command_says_so() {
    let dir = &*temp_dir();
    let taken = UdpSocket::bind("127.0.0.1:0").unwrap();
    make_node(dir, &taken.local_addr().unwrap().to_string());
    let ended = godwit(dir, NODE);
    assert_eq!(ended.code, Some(1), "{}", ended.stderr);
    assert!(!ended.stderr.contains("waiting"), "{}", ended.stderr);
    let said = ask(dir);
    said.assert_failure(ErrorCode::NoDaemon);
    assert_contains(&said.stderr, "cannot listen on 127.0.0.1");
}

#[test]
fn an_address_that_the_machine_does_not_have_yet_is_waited_for_until_a_signal() {
    let dir = &*temp_dir();
    // RFC 5737: for documentation, on no machine.
    make_node(dir, "192.0.2.1:7400");
    let daemon = Running::start(dir, NODE);
    until("commands name the missing address", || {
        let said = ask(dir).stderr;
        observed(
            said.contains("address 192.0.2.1 is not configured on this host"),
            said,
        )
    });
    daemon.signal(Signal::TERM);
    let ended = daemon.end();
    ended.assert_success();
    assert_eq!(
        ended.stderr.matches("waiting up to").count(),
        1,
        "{}",
        ended.stderr
    );
    assert!(!ask(dir).stderr.contains("192.0.2.1"), "it was told to end");
}
