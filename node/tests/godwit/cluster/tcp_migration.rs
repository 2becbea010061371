//! `--transport tcp` between jailed VM processes (MIG-100).

use serde_json::Value;

use super::{CHECKS_MEMORY, Cluster};

/// Migrates the VM with `--transport tcp`, and returns the warnings of its report.
fn migrate(cluster: &Cluster, to: &str) -> String {
    let command = [
        "vm",
        "migrate",
        "web",
        "--to",
        to,
        "--transport",
        "tcp",
        "--mode",
        "pre-copy",
        "--verify",
    ];
    let ended = cluster.done(0, &command);
    assert_eq!(ended["migration"]["transport"], "tcp", "{ended}");
    let id = ended["migration"]["id"].as_str().unwrap();
    cluster.until("the report is stored", |cluster| {
        let report = cluster.ask(0, &["migration", "report", id]).document;
        report.get("warnings").map(Value::to_string)
    })
}

#[test]
fn jailed_vms_migrate_over_tcp_only_where_the_daemon_allows_it() {
    let mut cluster = Cluster::with_long_leases(3);
    for node in [1, 2] {
        cluster.kill(node);
        cluster.start_as(node, &["--allow-tcp-migration"], &[]);
    }
    cluster.create_with(0, "web", "never", CHECKS_MEMORY, &["--node", "a"]);

    let warnings = migrate(&cluster, "b");
    assert!(warnings.contains("TCP: cannot connect"), "{warnings}");
    let warnings = migrate(&cluster, "c");
    assert!(!warnings.contains("TCP"), "{warnings}");
    let warnings = migrate(&cluster, "a");
    assert!(warnings.contains("cannot listen on TCP"), "{warnings}");
}
