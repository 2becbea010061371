//! Migration with `--transport tcp` (MIG-100).

use crate::moving::{SMALL_CHECK, assert_healthy, migrate, receive, report, run};

#[test]
fn a_vm_migrates_over_tcp() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let mut source = run(dir, "a.sock", "2", SMALL_CHECK);
    report(&mut source, "check id=", "filled");
    let (mut target, to, token) = receive(dir, "token", "");
    let options = "--transport tcp --mode pre-copy --verify";
    let report = migrate(dir, "a.sock", &to, &token, options).document();
    assert!(!report["warnings"].to_string().contains("TCP"), "{report}");
    assert_eq!(source.end().code, Some(0));
    assert_healthy(&mut target);
}
