//! A worker runs VMs, and has no other rights.

use super::Cluster;
use super::sites::Site;
use crate::support::{assert_contains, cli, succeed};

#[test]
fn a_worker_runs_and_migrates_vms_but_cannot_manage_the_cluster() {
    // A third node that is not a worker would make all three vote.
    let mut cluster = Cluster::of(2);
    let worker = cluster.add(Site::shared());
    let token = succeed(cli("cluster token --worker --data-dir").arg(&cluster.nodes[0].dir));
    cluster.join(worker, token.trim()).assert_success();
    cluster.start(worker);
    cluster.until("the worker is ready", |cluster| {
        let node = cluster.ask(0, "node show c").document;
        node["state"] == "ready" && node["worker"] == true
    });

    cluster.run(0, "node cordon a");
    cluster.run(0, "node cordon b");
    cluster.create(0, "web", "never");
    let wait_for = |node: usize| {
        cluster.until_running_on(0, "web", |host| host == node);
    };
    wait_for(worker);
    cluster.run(0, "vm logs web");
    cluster.run(0, "node uncordon a");
    cluster.run(0, "vm migrate web --to a");
    wait_for(0);

    for command in [
        "vm stop web",
        "vm logs web",
        "node cordon a",
        "node uncordon b",
    ] {
        cluster.fails(worker, command, "is a worker");
    }
    assert_eq!(cluster.runs_on(worker, "web"), Some(0));
    let audit = cluster.answered(worker, "audit");
    assert_eq!(audit.code, Some(0), "{}", audit.stderr);
    assert_contains(&audit.stderr, "is a worker");
    assert!(!audit.stderr.contains("did not respond"));
    let export = cluster.ask(worker, "audit --export");
    export.assert_failed("is a worker");

    cluster.run(0, "vm migrate web --to c");
    wait_for(worker);
    cluster.run(0, "node drain c --retain 0");
    wait_for(0);
    cluster.fails(worker, "node uncordon c", "is a worker");

    let status = cluster.run(0, "cluster status");
    assert_eq!(status["voters"].as_array().unwrap().len(), 1, "{status:#}");
    assert_ne!(status["voters"][0]["name"], "c");
    let dirs = cluster.lab.data_dirs();
    let has_key = |node: usize| dirs[node].join("identity/authority.key").exists();
    assert!(has_key(0) && !has_key(worker));

    // The worker has a copy of the log, in which a token would let it pose as the source of any migration.
    let logs = std::fs::read_dir(cluster.nodes[worker].dir.join("replica/log")).unwrap();
    let stored: Vec<u8> = logs
        .flat_map(|entry| std::fs::read(entry.unwrap().path()).unwrap_or_default())
        .collect();
    let contains = |text: &[u8]| stored.windows(text.len()).any(|window| window == text);
    assert!(contains(b"withheld") && !contains(b"godwit1_"));

    cluster.run(0, "cluster ca replace");
    cluster.until("the worker has a certificate from the new CA", |cluster| {
        cluster.run(0, "cluster ca status")["stage"] == "ready"
    });
    let files = crate::support::names(&cluster.nodes[worker].dir.join("identity"));
    let is_ca_key = |name: &String| name.starts_with("authority") && name.contains(".key");
    assert!(!files.iter().any(is_ca_key), "{files:?}");

    cluster.run(0, "node uncordon c");
    // The read brings the worker's state up to date, so that leaving begins with a drain.
    cluster.run(worker, "node show c");
    cluster.run(worker, "cluster leave");
    cluster.fails(0, "node show c", "not found");
    assert_eq!(cluster.runs_on(0, "web"), Some(0));
}
