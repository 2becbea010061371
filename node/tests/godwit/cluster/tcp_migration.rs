//! `--transport tcp` between jailed VM processes (MIG-100).

use serde_json::Value;

use super::Cluster;

/// Migrates the VM with these options, checks the transport that it requests, and returns the warnings of its report.
fn migrate(cluster: &Cluster, to: &str, options: &str, transport: &str) -> String {
    let command = format!("vm migrate web --to {to} --mode pre-copy --verify");
    let ended = cluster.run(0, &format!("{command} {options}"));
    assert_eq!(ended["migration"]["transport"], transport, "{ended}");
    let id = ended["migration"]["id"].as_str().unwrap();
    cluster.until("the report is stored", |cluster| {
        let report = cluster.ask(0, &format!("migration report {id}")).document;
        report.get("warnings").map(Value::to_string)
    })
}

#[test]
fn jailed_vms_migrate_over_tcp_only_where_the_daemon_allows_it() {
    let mut cluster = Cluster::of(3);
    for node in [1, 2] {
        cluster.restart_with(node, "--allow-tcp-migration");
        cluster.until_ready(node);
    }
    cluster.create_with("web", "heartbeat=500 check=1M,rate:200", "--node a");

    let warnings = migrate(&cluster, "b", "--transport tcp", "tcp");
    assert!(warnings.contains("TCP: cannot connect"), "{warnings}");
    cluster.run(0, "cluster settings --migration-transport tcp");
    let warnings = migrate(&cluster, "c", "", "tcp");
    assert!(!warnings.contains("TCP"), "{warnings}");
    let warnings = migrate(&cluster, "a", "", "tcp");
    assert!(warnings.contains("cannot listen on TCP"), "{warnings}");
    let warnings = migrate(&cluster, "b", "--transport quic", "quic");
    assert!(!warnings.contains("TCP"), "{warnings}");
}
