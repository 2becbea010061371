//! A daemon that is restarted in another PID namespace than its guests, as in a new container beside them.

use godwit_proto::process::GuestState;

use super::Cluster;
use crate::pid_namespace::{inside, is_possible};
use crate::support::{GODWIT, Running};

#[test]
fn a_daemon_that_cannot_see_its_guests_does_not_start_them_a_second_time() {
    if !is_possible() {
        return;
    }
    let mut cluster = Cluster::of(1);
    cluster.create(0, "web", "never");
    cluster.until_running(0, "web");
    let first = cluster.process_ids(0);
    assert_eq!(first.len(), 1);
    cluster.kill(0);

    let node = ["node", "--data-dir", ".", "--socket", "api.sock"];
    let ended = Running::spawn(&cluster.nodes[0].dir, inside(GODWIT).args(node)).end();
    assert_eq!(ended.code, Some(1), "{}", ended.stderr);
    for said in [ended.stderr, cluster.ask(0, "vm list").stderr] {
        assert!(said.contains("runs in another PID namespace"), "{said}");
        assert!(said.contains("start the daemon in"), "{said}");
    }

    cluster.start(0);
    cluster.until_running(0, "web");
    assert_eq!(cluster.process_ids(0), first);
    assert_eq!(cluster.processes(0), [GuestState::Running]);
}
