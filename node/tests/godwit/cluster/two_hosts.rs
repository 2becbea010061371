//! Two hosts and a witness.

use super::sites::Site;
use super::{Cluster, Node};
use crate::support::{cli, succeed};

#[test]
fn a_vm_fails_over_between_two_hosts_with_a_witness() {
    let mut cluster = Cluster::of(2);
    let witness = cluster.add(Site::shared());
    let (token, Node { dir, site }) = (cluster.token(), &cluster.nodes[witness]);
    let join = format!(
        "cluster join {token} --witness --name c --listen {}",
        site.address
    );
    succeed(cli(&join).arg("--data-dir").arg(dir));
    // Without /dev/kvm, a host would refuse to start with this option.
    cluster.start_with(witness, |daemon| {
        daemon.args(["--accel", "kvm"]);
    });
    for index in 0..3 {
        cluster.until("all three nodes vote", |cluster| {
            let status = cluster.lab.api(index).cluster_status().wait().ok()?;
            (status.voters.len() == 3 && !status.voters_changing).then_some(())
        });
    }
    cluster.restart(witness);
    assert_eq!(cluster.run(witness, "node show c")["witness"], true);
    let status = cluster.run(witness, "cluster status");
    assert_eq!(status["witnesses"][0]["name"], "c");
    let dir = cluster.nodes[witness].dir.to_str().unwrap();
    let report = cluster
        .ask(witness, &format!("doctor --data-dir {dir}"))
        .document;
    let mut findings = report["findings"].as_array().unwrap().iter();
    assert!(findings.all(|one| one["subject"] != "kvm"), "{report:#}");

    cluster.create(witness, "ha", "restart");
    let old = cluster.until_running(witness, "ha");
    cluster.refuses(old, "vm migrate ha --to c", 63, "it is a witness");

    cluster.lab.kill_node(old);
    let new = 1 - old;
    cluster.until_running_on(witness, "ha", |host| host == new);
    cluster.refuses(new, "cluster leave --yes", 24, "last available host");
}
