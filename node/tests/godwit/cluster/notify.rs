//! Notifications from real daemons.

use std::io::{self, BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use serde_json::Value;

use super::{Cluster, NAMES};

const MESSAGE_TIMEOUT: Duration = Duration::from_secs(120);

fn receive(stream: TcpStream) -> io::Result<Value> {
    let mut stream = BufReader::new(stream);
    while stream.read_line(&mut String::new())? > 2 {}
    let body = serde_json::Deserializer::from_reader(&mut stream)
        .into_iter()
        .next();
    stream
        .get_mut()
        .write_all(b"HTTP/1.1 204 No Content\r\n\r\n")?;
    Ok(body.transpose()?.unwrap_or_default())
}

#[test]
fn a_new_leader_reports_the_old_one_and_the_last_node_reports_the_quorum() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/", listener.local_addr().unwrap());
    let (sender, messages) = mpsc::channel();
    thread::spawn(move || {
        listener
            .incoming()
            .flatten()
            .flat_map(receive)
            .try_for_each(|message| sender.send(message))
    });
    // A slow election is reported as a lost quorum before the lost node is, and may then not be repeated.
    let mut received = String::new();
    let mut expect = |kind: &str| {
        while !received.contains(kind) {
            let message = messages.recv_timeout(MESSAGE_TIMEOUT).expect(kind);
            received.push_str(&message["problems"].to_string());
        }
    };

    let mut cluster = Cluster::of(3);
    cluster.until("the receiver is added", |cluster| {
        cluster.ask(0, &["notify", "add", "hook", "--webhook", &url]);
        (0..3)
            .all(|node| cluster.ask(node, &["notify", "test"]).code == Some(0))
            .then_some(())
    });
    let leader = cluster.leader(0);
    // The node with the lower ID reports sooner.
    let id = |node: &usize| cluster.done(0, &["node", "show", NAMES[*node]])["id"].to_string();
    let second = (0..3)
        .filter(|node| *node != leader)
        .max_by_key(id)
        .unwrap();
    cluster.kill(leader);
    expect("node-lost");
    cluster.kill(second);
    expect("no-quorum");
}
