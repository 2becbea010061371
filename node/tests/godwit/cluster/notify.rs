//! Notifications from real daemons.

use std::io::{self, BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use serde_json::Value;

use super::{Cluster, NAMES};

const MESSAGE_TIMEOUT: Duration = Duration::from_secs(120);

/// Returns the message, unless it comes from the node `blocked`.
fn receive(stream: TcpStream, blocked: &str) -> io::Result<Option<Value>> {
    let mut stream = BufReader::new(stream);
    while stream.read_line(&mut String::new())? > 2 {}
    let body: Option<Result<Value, _>> = serde_json::Deserializer::from_reader(&mut stream)
        .into_iter()
        .next();
    let Some(body) = body.transpose()?.filter(|body| body["node"] != blocked) else {
        return Ok(None);
    };
    stream
        .get_mut()
        .write_all(b"HTTP/1.1 204 No Content\r\n\r\n")?;
    Ok(Some(body))
}

/// Returns the URL of a webhook, and its messages.
fn webhook(blocked: &'static str) -> (String, mpsc::Receiver<Value>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/", listener.local_addr().unwrap());
    let (sender, messages) = mpsc::channel();
    thread::spawn(move || {
        let streams = listener.incoming().flatten();
        streams
            .filter_map(|stream| receive(stream, blocked).ok()?)
            .try_for_each(|message| sender.send(message))
    });
    (url, messages)
}

#[test]
fn another_node_delivers_what_the_leader_cannot() {
    let cluster = Cluster::of(2);
    let leader = cluster.leader(0);
    let (url, messages) = webhook(NAMES[leader]);
    cluster.run(0, &format!("notify add hook --webhook {url}"));
    cluster.run(0, "identity create ci --role viewer --valid 1d");
    let message = messages.recv_timeout(MESSAGE_TIMEOUT).unwrap();
    assert_eq!(message["node"], NAMES[1 - leader]);
    assert!(
        message["problems"]
            .to_string()
            .contains("identity-expiring"),
        "{message}"
    );
}

#[test]
fn a_new_leader_reports_the_old_one_and_the_last_node_reports_the_quorum() {
    let (url, messages) = webhook("");
    // A slow election is reported as a lost quorum before the lost node is, and may then not be repeated.
    let mut received = String::new();
    let mut expect = |kind: &str| {
        while !received.contains(kind) {
            let message = messages.recv_timeout(MESSAGE_TIMEOUT).expect(kind);
            received.push_str(&message["problems"].to_string());
        }
    };

    let mut cluster = Cluster::with_short_leases(3);
    cluster.run(0, &format!("notify add hook --webhook {url}"));
    // Afterward, each node has the receiver's key.
    for node in 0..3 {
        cluster.run(node, "notify test");
    }
    let leader = cluster.leader(0);
    // The node with the lower ID reports sooner.
    let id = |node: &usize| cluster.node(0, *node)["id"].to_string();
    let second = (0..3)
        .filter(|node| *node != leader)
        .max_by_key(id)
        .unwrap();
    cluster.kill(leader);
    expect("node-lost");
    cluster.kill(second);
    expect("no-quorum");
}
