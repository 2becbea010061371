//! The rotation of node certificates and the replacement of the CA, while a VM runs.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use godwit_peers::identity::Credentials;
use godwit_peers::peers::Peers;
use godwit_proto::peer::{Peer, PeerRequest, PeerResponse};
use serde_json::{Value, json};

use super::remote::{ask, client, serve_api};
use super::sites::Site;
use super::{Cluster, NAMES};
use crate::support::{PATIENCE, Running, cli, free_address, godwit};

impl Cluster {
    pub(super) fn credentials_of(&self, node: usize) -> Credentials {
        Credentials::load(&self.nodes[node].dir.join("identity"))
            .unwrap()
            .0
    }

    fn await_ca(&self, what: &str, is_reached: impl Fn(&Value) -> bool) {
        let status = self.api(0).with_retries(PATIENCE).ca_status().raw();
        self.until(what, |_| is_reached(&status.wait().unwrap()));
    }

    /// What node a responds to a peer with these credentials.
    fn response_to(&self, credentials: &Credentials) -> Option<PeerResponse> {
        let peer = Peer {
            id: self.credentials_of(0).node,
            address: self.nodes[0].site.address.clone(),
        };
        let runtime = tokio::runtime::Runtime::new().unwrap();
        runtime.block_on(async {
            let peers =
                Peers::bind(SocketAddr::from((Ipv4Addr::LOCALHOST, 0)), credentials).unwrap();
            let response = peers.call(&peer, &PeerRequest::NodeUsage, PATIENCE).await;
            peers.close().await;
            response.ok()
        })
    }
}

#[test]
fn certificates_rotate_and_the_ca_is_replaced_while_a_vm_runs() {
    let mut cluster = Cluster::of(3);
    let address = free_address();
    serve_api(&mut cluster, 1, &address);
    let api = format!("https://{address}");
    let connects = |identity: &Path| ask(&api, identity, "node list --stale").code == 0;
    cluster.until_current_level();
    cluster.create(0, "web", "never");
    let home = cluster.until_running(0, "web");
    let process = cluster.process_ids(home);
    let dirs = cluster.lab.data_dirs();
    let old_client = client(&dirs[0], "old");
    cluster.until("the client pins node b", |_| connects(&old_client));

    let lab = cluster.lab.dir().to_owned();
    let create_token = |cluster: &Cluster, name: &str| {
        let file = lab.join(name).display().to_string();
        cluster.run(
            0,
            &format!("identity create {name} --role admin --out {file}"),
        );
    };
    let accepts_token = |name: &str| {
        godwit(&lab, &format!("node list --api {api} --token-file {name}")).code == Some(0)
    };
    create_token(&cluster, "before");

    let superseded = cluster.credentials_of(1);
    cluster.run(0, "node rotate-certificate b");
    cluster.await_ca("node b rotates", |ca| ca["nodes"][1]["generation"] == 1);
    cluster.until("its old certificate is rejected", |cluster| {
        match cluster.response_to(&superseded)? {
            PeerResponse::Error(error) => error.to_string().contains("superseded").then_some(()),
            _ => None,
        }
    });
    assert!(connects(&old_client));

    cluster.kill(2);
    cluster.run(0, "cluster ca replace");
    cluster.await_ca("only node c is missing", |ca| {
        ca["waiting_for"] == json!(["c"])
    });
    cluster.fails(0, "cluster ca finish", "do not use the new CA yet: c");
    cluster.start(2);
    cluster.await_ca("all nodes use the new CA", |ca| ca["stage"] == "ready");
    let new_client = client(&dirs[0], "new");
    assert!(connects(&old_client) && connects(&new_client));
    create_token(&cluster, "after");
    cluster.until("both tokens work", |_| {
        accepts_token("before") && accepts_token("after")
    });
    let [old_watch, mut new_watch] = [&old_client, &new_client].map(|identity| {
        let mut command = cli(&format!("event watch -o json --api {api} --identity"));
        let mut watch = Running::spawn(&lab, command.arg(identity));
        watch.line("");
        watch
    });
    cluster.run(0, "cluster ca finish");
    old_watch.end_within(PATIENCE);
    assert!(!new_watch.is_over());
    drop(new_watch);
    cluster.until("the new token still works", |_| accepts_token("after"));
    assert!(!accepts_token("before"));
    let has_key = |dir: &PathBuf| dir.join("identity/authority.key").exists();
    cluster.until("the old CA and its key are gone", |_| {
        !dirs.iter().any(has_key) && !connects(&old_client)
    });
    cluster.until("node a trusts only the new CA", |cluster| {
        cluster.credentials_of(0).certificates.trusted().len() == 1
    });
    assert_eq!(cluster.process_ids(home), process);

    cluster.restart(1);
    cluster.until("node b serves the API again", |_| connects(&new_client));
    assert!(!connects(&old_client));
    let joined = cluster.add(Site::shared());
    cluster.lab.join(joined).unwrap();
    assert_eq!(
        cluster.credentials_of(joined).cluster(),
        superseded.cluster()
    );
    // It has no CA key, so it must ask a voter.
    cluster.run(0, "node rotate-certificate d");
    cluster.await_ca("node d rotates", |ca| {
        ca["nodes"][joined]["generation"] == 1
    });
    cluster.run(0, &format!("vm migrate web --to {}", NAMES[joined]));
    cluster.until_running_on(0, "web", |host| host == joined);

    let repository = cluster.repository(&cluster.lab.dir().join("state"));
    cluster.run(
        0,
        &format!(
            "cluster backup {repository} --init --data-dir {}",
            dirs[0].display()
        ),
    );
    cluster.run(0, "node rotate-certificate a");
    cluster.await_ca("the backup's certificate is superseded", |ca| {
        ca["nodes"][0]["generation"] == 2
    });
    assert_eq!(
        cluster.run(1, "cluster ca status")["nodes"][0]["generation"],
        2
    );
    cluster.lab.kill_node(0);
    for name in ["replica", "identity"] {
        fs::remove_dir_all(dirs[0].join(name)).unwrap();
    }
    let restore = format!("restore {repository} --yes");
    cluster.offline_fails(0, &restore, "but they respond");
    for node in 1..=joined {
        cluster.lab.kill_node(node);
    }
    cluster.offline_works(0, &restore);
    let restored = cluster.credentials_of(0).certificates.generation();
    assert!(
        restored > 2,
        "the former nodes reject generation {restored}"
    );
    cluster.start(0);
    cluster.await_ca("the restored node reports its certificate", |ca| {
        ca["nodes"][0]["generation"] == restored
    });
    cluster.run(0, "node rotate-certificate a");
    cluster.await_ca("the restored node has the CA key", |ca| {
        ca["nodes"][0]["generation"] == restored + 1
    });
    cluster.lab.start_with(1, |_| {}).unwrap();
    cluster.until("a former node learns of the restore", |_| {
        dirs[1].join("locked-out").exists()
    });
}
