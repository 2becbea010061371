//! Completion, and mistakes that are easy to correct.

use std::fs;
use std::process::Command;

use super::Daemon;
use crate::support::{GODWIT, assert_contains, assert_contains_all, ran};

#[test]
fn bash_completes_names_and_is_silent_without_a_cluster() {
    let daemon = Daemon::start();
    daemon.ok("vm create web --no-start");
    daemon.ok("vm create db --no-start");
    let complete = |words: &[&str]| {
        let script = r#"source <("$0" completions bash); COMP_WORDS=("$0" "$@"); COMP_CWORD=$#
            _godwit "$0" "${COMP_WORDS[-1]}" "${COMP_WORDS[-2]}"; echo "${COMPREPLY[*]}""#;
        let mut bash = Command::new("bash");
        bash.args(["-c", script, GODWIT]).args(words);
        let ran = ran(bash.env("GODWIT_SOCKET", &daemon.socket));
        assert_eq!(ran.stderr, "");
        ran.stdout.trim().to_owned()
    };
    assert_eq!(complete(&["vm", "start", ""]), "db web");
    assert_eq!(complete(&["vm", "stop", "db", "w"]), "web");
    assert_eq!(complete(&["vm", "migrate", "web", "--to", ""]), "a b");
    assert_eq!(complete(&["vm", "migr"]), "migrate");
    assert_eq!(complete(&["vm", "--socket", "absent", "start", "w"]), "");
}

#[test]
fn a_mistyped_listen_address_is_noticed_and_the_repeated_command_corrects_it() {
    let daemon = Daemon::start();
    let init = |options: &str| daemon.run(&format!("cluster init --data-dir node {options}"));
    let address = || {
        let config = fs::read(daemon.dir.path().join("node/config.json")).unwrap();
        serde_json::from_slice::<serde_json::Value>(&config).unwrap()["listen"].clone()
    };
    assert_contains(
        &init("--name a --listen 203.0.113.9:7400").stderr,
        "has the address 203.0.113.9",
    );
    assert_eq!(init("--name b --listen 127.0.0.1:7400").code, 61);
    let corrected = init("--name a --listen 127.0.0.1:7400");
    assert!(
        corrected.code == 0 && !corrected.stderr.contains("warning"),
        "{}",
        corrected.stderr
    );
    assert_eq!(init("--name a --listen 127.0.0.1:7400").code, 61);
    assert_eq!(address(), "127.0.0.1:7400");
}

#[test]
fn a_key_file_without_a_key_is_rejected() {
    let daemon = Daemon::start();
    for text in ["", "\u{feff}\r\n# none\r\n"] {
        fs::write(daemon.dir.path().join("alice.pub"), text).unwrap();
        for command in ["vm create web --image debian", "run debian.img"] {
            let error = daemon.fails(2, &format!("{command} --ssh-key alice.pub"));
            assert_contains_all(&error, &["alice.pub", "empty"]);
        }
    }
}
