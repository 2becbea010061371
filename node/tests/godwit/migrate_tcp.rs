//! Migration with `--transport tcp` (MIG-100).

use crate::moving::{SMALL_CHECK, assert_healthy, report, run, try_move};
use crate::support::temp_dir;

#[test]
fn a_vm_migrates_over_tcp() {
    let dir = &*temp_dir();
    let mut source = run(dir, "a.sock", "2", SMALL_CHECK);
    report(&mut source, "check id=", "filled");
    let (mut target, moved) = try_move(dir, "", "--transport tcp --mode pre-copy --verify");
    let report = moved.document();
    assert!(!report["warnings"].to_string().contains("TCP"), "{report}");
    assert_eq!(source.end().code, Some(0));
    assert_healthy(&mut target);
}
