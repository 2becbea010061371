//! The examples of the guide, run as their readers run them. `chaos-tests/tests/nested` has the one with a Linux guest.

use std::net::UdpSocket;
use std::path::Path;
use std::process::Command;

use godwit_testkit::{Load, claim};

use crate::support::{GODWIT, Ran, free_port, names, ran, say_skipped};

const EXAMPLES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/guide/examples");
/// Seconds after which an example is asked to end. It cleans up then, too.
const LIMIT: &str = "120";

impl Ran {
    /// Asserts that it succeeded and wrote these texts, in this order.
    #[track_caller]
    fn showed(&self, texts: &[&str]) {
        let Self { stdout, stderr, .. } = self;
        assert_eq!(self.code, 0, "{stdout}\n{stderr}");
        let mut rest = stdout.as_str();
        for text in texts {
            let Some((_, after)) = rest.split_once(text) else {
                panic!("no {text:?} in its place: {stdout}\n{stderr}");
            };
            rest = after;
        }
    }
}

/// Runs an example to its end, and asserts that it leaves no file behind. It leaves no process either: daemons and
/// guests have its output open, which is read until all have closed it.
fn run(example: &str, port: &str) -> Ran {
    let dir = tempfile::tempdir().unwrap();
    let programs = Path::new(GODWIT).parent().unwrap().display();
    let path = format!("{programs}:{}", std::env::var("PATH").unwrap());
    let ended = ran(Command::new("timeout")
        .args([LIMIT, "sh", &format!("{EXAMPLES}/{example}")])
        .env("PATH", path)
        .env("TMPDIR", dir.path())
        .env("PORT", port));
    assert_eq!(names(dir.path()), [""; 0], "{}", ended.stderr);
    ended
}

#[test]
fn the_example_of_a_cluster_moves_a_guest_and_drains_a_node() {
    claim(Load::cluster(3));
    let port = free_port().to_string();
    run("cluster.sh", &port).showed(&[
        "VM web is running on node alpha",
        "VM web is running on node bravo",
        "node bravo is empty",
        "\ncheck ",
        " wrong=0 ",
        "deleted VM web",
    ]);
}

#[test]
fn an_example_that_fails_tells_why_and_leaves_nothing_behind() {
    let port = free_port().to_string();
    let _held = [1, 2, 3].map(|host| UdpSocket::bind(format!("127.0.0.{host}:{port}")).unwrap());
    let ended = run("cluster.sh", &port);
    assert_ne!(ended.code, 0, "{}", ended.stdout);
    let reason = format!("cannot listen on 127.0.0.1:{port}");
    assert!(ended.stderr.contains(&reason), "{}", ended.stderr);
}

#[test]
fn the_example_of_the_api_makes_watches_and_stops_a_guest() {
    if Command::new("curl").arg("--version").output().is_err() {
        return say_skipped("there is no curl");
    }
    claim(Load::cluster(3));
    run("api.sh", "").showed(&[
        r#""name":"web""#,
        r#""state":"running""#,
        // The request that is repeated, and the one that fails.
        r#"{"revision":"#,
        r#""fix":"label node alpha with disk=ssd""#,
        r#""state":"stopped""#,
        r#""code":60"#,
    ]);
}
