//! The example of the guide that boots Linux, run as its readers run it. It has the software processor: a few seconds,
//! and the same on every machine.

use std::os::unix::fs::symlink;
use std::process::Command;

use godwit_chaos_tests::nested::Assets;

use super::{available, godwit_binary};

const EXAMPLE: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../docs/guide/examples/linux-guest.sh"
);

#[test]
#[ignore = "slow"]
fn slow_the_example_of_a_linux_guest_boots_a_debian_kernel() {
    let Some(assets) = available(Assets::fetch()) else {
        return;
    };
    let dir = tempfile::tempdir().expect("a temporary directory");
    let programs = dir.path().join("bin");
    let linked = std::fs::create_dir(&programs)
        .and_then(|()| symlink(godwit_binary(), programs.join("godwit")))
        .and_then(|()| symlink(assets.busybox(), programs.join("busybox")));
    linked.expect("links to the programs");
    let path = std::env::var("PATH").unwrap_or_default();
    let ended = Command::new("sh")
        .arg(EXAMPLE)
        .arg(assets.kernel())
        .env("PATH", format!("{}:{path}", programs.display()))
        .env("PROCESSOR", "software")
        .output()
        .expect("a shell");
    let console = String::from_utf8_lossy(&ended.stdout);
    assert!(ended.status.success(), "{ended:?}");
    assert!(console.contains("Hello from Linux 6.1"), "{console}");
    assert!(console.contains("reboot: Power down"), "{console}");
}
