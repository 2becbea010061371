//! What is left of releases `0126b1b` and `249b1025` after an upgrade: a low feature level, and VM processes.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixListener;
use std::{fs, thread};

use serde_json::{Value, json};

use super::Cluster;
use super::volume_safety::WRITES;
use crate::support::{GODWIT, assert_contains, cli, ran};

impl Cluster {
    /// Starts a daemon that lets the feature level rise.
    fn start_upgraded(&mut self, node: usize) {
        self.lab.set_command(node, vec![GODWIT.into()]);
        self.start(node);
    }

    fn await_converted_and_migrate(&self) {
        self.until("the volume is converted", |cluster| {
            cluster.volume(0, "v")["replication"].is_object()
        });
        self.run(0, "vm migrate g --to b");
        self.await_flush(1);
    }
}

#[test]
fn a_stopped_cluster_runs_its_vms_while_a_node_is_down_and_migrates_disks_once_it_is_back() {
    let mut cluster = Cluster::before_upgrade(3);
    cluster.import_volume();
    cluster.run_with_volume(WRITES);
    let flushed = cluster.await_flush(0);
    cluster.run(0, "vm stop g --force");
    (0..3).for_each(|node| cluster.kill(node));
    (0..2).for_each(|node| cluster.start_upgraded(node));
    (0..2).for_each(|node| cluster.until_ready(node));

    cluster.run(0, "vm start g");
    assert!(cluster.found_after_boot(0) >= flushed);
    assert_eq!(cluster.run(0, "cluster status")["feature_level"], 1);
    cluster.refuses(0, "vm migrate g --to b", 80, "remove them: c");

    cluster.start_upgraded(2);
    cluster.await_converted_and_migrate();
}

#[test]
fn the_process_of_an_unsupported_release_keeps_running_and_migrates_after_a_restart() {
    let mut cluster = Cluster::before_upgrade(2);
    cluster.import_volume();
    cluster.run_with_volume(WRITES);
    let process = cluster.process_ids(0);
    (0..2).for_each(|node| cluster.kill(node));
    // The daemon recognizes such a process by the absence of these files.
    for name in ["binary", "mirror.sock"] {
        fs::remove_file(cluster.sockets(0)[0].with_file_name(name)).unwrap();
    }
    (0..2).for_each(|node| cluster.start_upgraded(node));
    (0..2).for_each(|node| cluster.until_ready(node));
    cluster.until_current_level();

    assert_contains(&cluster.log(0), "started by an unsupported Godwit release");
    cluster.fails(0, "vm migrate g --to b", "stop it and start it again");
    cluster.fails(
        0,
        "volume resize v --size 8M",
        "stop its VM and start it again",
    );
    cluster.await_flush(0);
    assert_eq!(cluster.process_ids(0), process);

    cluster.run(0, "vm stop g --force");
    cluster.run(0, "vm start g");
    cluster.await_converted_and_migrate();
}

#[test]
fn the_cli_names_an_unsupported_daemon_that_lacks_a_route() {
    let cluster = Cluster::of(1);
    let mut status = cluster.run(0, "cluster status");
    status["feature_level"] = Value::Null;
    let socket = cluster.lab.dir().join("old.sock");
    let listener = UnixListener::bind(&socket).unwrap();
    let daemon = thread::spawn(move || {
        let missing =
            json!({"code": 60, "name": "not-found", "message": "no such route", "causes": []});
        for (line, body) in [("404 Not Found", missing), ("200 OK", status)] {
            let (mut stream, _) = listener.accept().unwrap();
            BufReader::new(&stream)
                .lines()
                .find(|line| line.as_ref().unwrap().is_empty());
            let body = body.to_string();
            let head = format!(
                "Content-Type: application/json\r\nContent-Length: {}",
                body.len()
            );
            write!(
                stream,
                "HTTP/1.1 {line}\r\n{head}\r\nConnection: close\r\n\r\n{body}"
            )
            .unwrap();
        }
    });
    let said = ran(cli("job list --socket").arg(socket));
    said.assert_ended(80, "node a runs an unsupported");
    said.assert_ended(80, "0.2.0");
    daemon.join().unwrap();
}
