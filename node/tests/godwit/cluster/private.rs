//! Keys, tokens and disks of a node are for its user alone.

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use super::{Cluster, HEARTBEAT};
use crate::private::{core_limit, open_to_others};
use crate::support::{Ran, cli, free_address, ran};

pub(super) fn join(data: &Path, token: &str, stdin: Stdio) -> Ran {
    let listen = free_address();
    let mut command = cli(&format!(
        "cluster join {token} --name new --listen {listen}"
    ));
    ran(command.arg("--data-dir").arg(data).stdin(stdin))
}

#[test]
fn a_join_token_is_read_from_a_file_or_standard_input() {
    let cluster = Cluster::of(1);
    let dir = cluster.lab.dir();
    let token = dir.join("token");
    let write = || {
        let mut file = File::create(&token).unwrap();
        writeln!(file, "{}", cluster.token()).unwrap();
        File::open(&token).unwrap()
    };
    join(&dir.join("one"), "-", write().into()).assert_success();
    write();
    let by_file = format!("--token-file {}", token.display());
    join(&dir.join("two"), &by_file, Stdio::null()).assert_success();
    // None, and two.
    let none = join(&dir.join("three"), "-", Stdio::null());
    none.assert_ended(2, "no token found in standard input");
    for wrong in ["", &format!("{by_file} -")] {
        let refused = join(&dir.join("three"), wrong, Stdio::null());
        assert_eq!(refused.code, 2, "{refused:?}");
    }
}

#[test]
fn nobody_else_reads_what_a_node_and_its_guests_write() {
    let cluster = Cluster::of(1);
    let pool = cluster.create_pool("disks", "shared");
    cluster.run(0, "volume create root --pool disks --size 1M");
    cluster.create_with("db", HEARTBEAT, "--disk root");
    cluster.until_running(0, "db");
    let data = &cluster.nodes[0].dir;
    let mut open = open_to_others(data);
    open.extend(open_to_others(&pool));
    assert_eq!(open, [] as [PathBuf; 0]);
    let daemon = cluster.lab.daemon(0).unwrap().as_raw_nonzero().get();
    let guests = cluster.process_ids(0);
    assert_eq!(guests.len(), 1);
    for pid in [daemon, guests[0].as_raw_nonzero().get()] {
        assert!(["0", "1"].contains(&&*core_limit(pid)));
    }
}
