//! Migration with `--transport tcp` (MIG-100).

use serde_json::Value;

use crate::moving::{SMALL_CHECK, assert_healthy, receive, report, run};
use crate::support::godwit;

#[test]
fn a_vm_migrates_over_tcp() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let mut source = run(dir, "a.sock", "2", SMALL_CHECK);
    report(&mut source, "check id=", "filled");
    let (mut target, to, token) = receive(dir, "token", &[]);
    let command = [
        "migrate", "--from", "a.sock", "--to", &to, "--token", &token,
    ];
    let options = [
        "--transport",
        "tcp",
        "--mode",
        "pre-copy",
        "--verify",
        "--json",
    ];
    let ended = godwit(dir, &[&command[..], &options].concat());
    assert_eq!(ended.code, Some(0), "{}", ended.stderr);
    let report: Value = serde_json::from_str(ended.stdout.last().unwrap()).unwrap();
    assert!(!report["warnings"].to_string().contains("TCP"), "{report}");
    assert_eq!(source.end().code, Some(0));
    assert_healthy(&mut target);
}
