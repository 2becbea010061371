//! Keys, tokens and disks of a node are for its user alone.

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use super::{CHECKS_MEMORY, Cluster};
use crate::private::{core_limit, open_to_others};
use crate::support::{GODWIT, free_address};

pub(super) fn join(data: &Path, token: &[&str], stdin: Stdio) -> Output {
    let mut command = Command::new(GODWIT);
    command.args(["cluster", "join"]).args(token);
    command.args(["--name", "new", "--listen", &free_address(), "--data-dir"]);
    command.arg(data).stdin(stdin).output().unwrap()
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
    let joined = join(&dir.join("one"), &["-"], write().into());
    assert!(joined.status.success(), "{joined:?}");
    write();
    let by_file = ["--token-file", token.to_str().unwrap()];
    let joined = join(&dir.join("two"), &by_file, Stdio::null());
    assert!(joined.status.success(), "{joined:?}");
    // None, and two.
    let none = join(&dir.join("three"), &["-"], Stdio::null());
    assert_eq!(none.status.code(), Some(2), "{none:?}");
    assert!(String::from_utf8_lossy(&none.stderr).contains("no token found in standard input"));
    for wrong in [&[][..], &[by_file[0], by_file[1], "-"]] {
        let refused = join(&dir.join("three"), wrong, Stdio::null());
        assert_eq!(refused.status.code(), Some(2), "{refused:?}");
    }
}

#[test]
fn nobody_else_reads_what_a_node_and_its_guests_write() {
    let cluster = Cluster::of(1);
    let pool = cluster.lab.dir().join("pool");
    std::fs::create_dir(&pool).unwrap();
    let path = pool.to_str().unwrap();
    let create = ["pool", "create", "disks", "--kind", "shared", "--path"];
    cluster.done(0, &[&create[..], &[path]].concat());
    let volume = [
        "volume", "create", "root", "--pool", "disks", "--size", "1M",
    ];
    cluster.done(0, &volume);
    cluster.create_with(0, "db", "never", CHECKS_MEMORY, &["--disk", "root"]);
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
