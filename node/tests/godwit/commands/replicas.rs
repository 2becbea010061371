//! The commands about replicas.

use std::process::Stdio;

use godwit_proto::cluster::{ReplicaChange, WriterReport};
use godwit_testkit::until;

use super::Daemon;
use super::fake::node_id;
use crate::support::until_exit;

#[test]
fn commands_show_the_state_of_replicas_and_reject_impossible_numbers() {
    let daemon = Daemon::start();
    daemon.fake.raise_level();
    let expect = |line: &str, code: i32, part: &str| {
        let ran = daemon.run(line);
        let text = ran.stdout + &ran.stderr;
        assert!(
            ran.code == code && text.contains(part),
            "{line}: {} {text}",
            ran.code
        );
    };
    expect(
        "volume create v --pool local --size 1G --replicas 3",
        65,
        "add a node",
    );
    expect("volume create v --pool local --size 1G", 0, "on node a");
    expect(
        "vm create db --disk v --failover restart --replicas 1",
        2,
        "two replicas",
    );
    expect(
        "vm create db --disk v --replicas 3 --dry-run",
        65,
        "add a node",
    );
    expect(
        "vm create db --disk v --failover restart",
        0,
        "once its disks are in sync",
    );
    expect("cluster status", 0, "HA VM db is unprotected");
    expect("volume scrub v", 24, "a scrub needs two");

    daemon
        .fake
        .change_replicas("v", |_| ReplicaChange::Add(node_id(1)));
    daemon
        .fake
        .report_as_writer("v", |_| WriterReport::Progress {
            replica: 2,
            percent: 40,
            bytes: 1024,
        });
    for line in ["volume list", "volume show v", "vm show db"] {
        expect(line, 0, "1/2 resyncing (40%)");
    }
    daemon.fake.admit_replica("v", 2);
    expect("volume show v", 0, "node b, pool local: in-sync");
    let mut command = daemon.command("volume scrub v");
    let mut scrub = command.stderr(Stdio::null()).spawn().unwrap();
    until("the scrub has begun", || {
        daemon.json("volume show v")["replication"]["scrubbing"] == true
    });
    daemon.ok("operation cancel scrub-v");
    assert_eq!(until_exit(&mut scrub).code(), Some(43));
    expect("volume scrub v --detach", 0, "scrubbing volume v");
    expect("volume move v --pool shared", 24, "local pool");
    expect("volume discard-replica v --node a", 24, "primary");
    expect(
        "cluster settings --resync-rate 10M --replace-replicas-after 0 --scrub-interval 48h",
        0,
        "10 MiB/s\nreplace-replicas-after   never\nscrub-interval           2d",
    );

    expect(
        "volume create w --pool local --size 1G --node a",
        0,
        "on node a",
    );
    daemon
        .fake
        .change_replicas("w", |_| ReplicaChange::Add(node_id(1)));
    expect(
        "volume delete w --keep-image",
        0,
        "node a in pool local is current; the copy on node b in pool local is possibly outdated",
    );
}
