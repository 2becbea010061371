//! Keys, tokens and disks of a node are for its user alone.

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};

use super::{Cluster, HEARTBEAT};
use crate::private::{core_limit, open_to_others};
use crate::support::{cli, free_address};

pub(super) fn join(data: &Path, token: &str, stdin: Stdio) -> Output {
    let listen = free_address();
    let mut command = cli(&format!(
        "cluster join {token} --name new --listen {listen}"
    ));
    command.arg("--data-dir").arg(data);
    command.stdin(stdin).output().unwrap()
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
    let joined = join(&dir.join("one"), "-", write().into());
    assert!(joined.status.success(), "{joined:?}");
    write();
    let by_file = format!("--token-file {}", token.display());
    let joined = join(&dir.join("two"), &by_file, Stdio::null());
    assert!(joined.status.success(), "{joined:?}");
    // None, and two.
    let none = join(&dir.join("three"), "-", Stdio::null());
    assert_eq!(none.status.code(), Some(2), "{none:?}");
    assert!(String::from_utf8_lossy(&none.stderr).contains("no token found in standard input"));
    for wrong in ["", &format!("{by_file} -")] {
        let refused = join(&dir.join("three"), wrong, Stdio::null());
        assert_eq!(refused.status.code(), Some(2), "{refused:?}");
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
