//! Commands that ask a node over TLS.

use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

use super::{Cluster, NAMES};
use crate::support::{Ran, cli, free_address, free_port, ran, succeed};

fn client_command(data: &Path, name: &str, file: &Path) -> Command {
    let mut command = cli(&format!("cluster client {name} --data-dir"));
    command.arg(data).arg("--out").arg(file);
    command
}

/// Makes the identity of a client; the file.
pub(super) fn client(data: &Path, name: &str) -> PathBuf {
    let file = data.join(format!("{name}.pem"));
    succeed(&mut client_command(data, name, &file));
    file
}

pub(super) fn ask(api: &str, identity: &Path, line: &str) -> Ran {
    let mut command = cli(&format!("{line} -o json --api {api} --identity"));
    ran(command.arg(identity))
}

pub(super) fn serve_api(cluster: &mut Cluster, node: usize, address: &str) {
    cluster.configure(node, "listen_api", address);
    cluster.restart(node);
}

#[test]
fn a_client_rejects_another_node_at_a_pinned_address() {
    let mut cluster = Cluster::of(2);
    let port = free_port();
    let address = format!("127.0.0.1:{port}");
    let api = format!("https://{address}");
    let list = |identity: &Path| ask(&api, identity, "node list --stale");
    let eve = client(&cluster.nodes[0].dir, "eve");
    // As older versions and `--no-pin` write it.
    let unpinned = eve.with_file_name("unpinned.pem");
    let pem = std::fs::read_to_string(&eve).unwrap();
    std::fs::write(&unpinned, &pem[pem.find("-----").unwrap()..]).unwrap();
    let responds = |_: &Cluster| list(&unpinned).code == 0;
    serve_api(&mut cluster, 0, &address);
    cluster.until("the first node responds", responds);
    list(&eve).assert_success();

    serve_api(&mut cluster, 0, &format!("127.0.0.1:{}", free_port()));
    serve_api(&mut cluster, 1, &address);
    cluster.until("the second node responds", responds);
    let rejected = list(&eve);
    assert_eq!(rejected.code, 78, "{rejected:?}");
    let text = rejected.stdout + &rejected.stderr;
    let (_, line) = text.split_once(" with \\\"").expect(&text);
    let (line, _) = line.split_once('\\').unwrap();
    std::fs::write(eve.with_added_extension("known-nodes"), line).unwrap();
    list(&eve).assert_success();
}

#[test]
fn a_client_on_no_node_steers_the_cluster_over_tls() {
    let mut cluster = Cluster::of(1);
    let port = free_port();
    let data = cluster.nodes[0].dir.clone();
    let config = data.join("config.json");
    serve_api(&mut cluster, 0, &format!("127.0.0.1:{port}"));
    let api = format!("https://127.0.0.1:{port}");
    let eve = client(&data, "eve");
    cluster.until("the API is served", |_| {
        ask(&api, &eve, "node list").code == 0
    });
    ask(&api, &eve, "node cordon a").assert_success();
    let status = ask(&api, &eve, "cluster status");
    let status: Value = serde_json::from_str(&status.stdout).unwrap();
    assert_eq!(status["node"]["name"], NAMES[0]);
    // A client of another cluster, no identity, a damaged one, nobody there, and no TLS.
    let other = Cluster::of(1);
    let mallory = client(&other.nodes[0].dir, "mallory");
    let refused = ask(&api, &mallory, "node list");
    assert_eq!(refused.code, 78, "{refused:?}");
    let none = ran(cli(&format!("node list --api {api}")).env_remove("GODWIT_IDENTITY"));
    assert_eq!(none.code, 2, "{none:?}");
    let damaged = ask(&api, &config, "node list");
    assert_eq!(damaged.code, 78, "{damaged:?}");
    let nobody = ask(&format!("https://{}", free_address()), &eve, "node list");
    assert_eq!(nobody.code, 74, "{nobody:?}");
    let plain = ask(&api.replace("https", "http"), &eve, "node list");
    assert_eq!(plain.code, 2, "{plain:?}");
    // A name is no more than a name, and a file is not written over.
    for (name, code) in [("a.node.godwit", 2), ("eve", 1)] {
        let refused = ran(&mut client_command(&data, name, &eve));
        assert_eq!(refused.code, code, "{refused:?}");
    }
}
