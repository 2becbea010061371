//! `godwit vm forward` over a guest that answers with what it is told.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Stdio;

use super::Daemon;
use crate::support::Running;

#[test]
fn a_port_of_a_guest_carries_bytes_both_ways() {
    let daemon = Daemon::start();
    daemon.ok("vm create web");
    let mut command = daemon.command("vm forward web 22");
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    child.stdin.as_mut().unwrap().write_all(b"hello\n").unwrap();
    let mut answer = [0; 6];
    let answered = child.stdout.as_mut().unwrap().read_exact(&mut answer);
    child.kill().unwrap();
    child.wait().unwrap();
    answered.unwrap();
    assert_eq!(&answer, b"hello\n");
    daemon.fails(69, "vm forward web 80");
}

#[test]
fn a_local_port_leads_each_connection_to_the_guest() {
    let daemon = Daemon::start();
    daemon.ok("vm create web");
    let mut command = daemon.command("vm forward web 0:22");
    let forward = Running::spawn(daemon.dir.path(), &mut command);
    let line = forward.until_said("to port 22 of VM web");
    let address = line.split(' ').nth(2).unwrap();
    assert!(address.starts_with("127.0.0.1:"), "{line}");
    // Two at a time, and one after another.
    let mut connections: Vec<_> = (0..2)
        .map(|_| TcpStream::connect(address).unwrap())
        .collect();
    for (connection, text) in connections.iter_mut().zip([b"first!", b"second"]) {
        connection.write_all(text).unwrap();
        let mut answer = [0; 6];
        connection.read_exact(&mut answer).unwrap();
        assert_eq!(&answer, text);
    }
    drop(connections);
    let mut last = TcpStream::connect(address).unwrap();
    last.write_all(b"x").unwrap();
    last.read_exact(&mut [0]).unwrap();

    // A port that the guest does not serve: the connection ends, and the command says why.
    let mut command = daemon.command("vm forward web 0:80");
    let forward = Running::spawn(daemon.dir.path(), &mut command);
    let line = forward.until_said("to port 80 of VM web");
    let mut refused = TcpStream::connect(line.split(' ').nth(2).unwrap()).unwrap();
    assert_eq!(refused.read(&mut [0]).unwrap_or(0), 0);
    forward.until_said("a connection was closed: ");
    daemon.fails(60, "vm forward nobody 0:80");
}
