//! Measuring two hosts, which are one here.

use godwit_testkit::{Load, claim};

use crate::moving::receive;
use crate::support::{godwit, temp_dir};

const SMALL: &str = "--memory 64M --dirty 8M --rate 1000";

#[test]
fn test_guests_are_moved_as_often_as_asked_and_measured() {
    claim(Load::VM);
    let dir = &*temp_dir();
    // The timeout also applies while the source boots and fills its next VM.
    let (target, to, token) = receive(dir, "token", "--bench --patience 15");
    let bench = |more: &str| {
        let bench = format!("bench migrate --to {to} --token {token} {SMALL} {more}");
        godwit(dir, &bench)
    };
    let document = bench("--times 3 --json").document();
    assert_eq!(document["trips"], 3);
    assert_eq!(document["guest"]["dirty_bytes"], 8 << 20);
    let receipts = document["receipts"].as_array().unwrap();
    let mut blackouts: Vec<f64> = receipts
        .iter()
        .map(|receipt| receipt["blackout"]["total_ms"].as_f64().unwrap())
        .collect();
    blackouts.sort_by(f64::total_cmp);
    let blackout = &document["measured"]["blackout_ms"];
    assert_eq!(blackout["median"], blackouts[1]);
    assert_eq!(blackout["min"], blackouts[0]);
    assert_eq!(blackout["max"], blackouts[2]);
    let sent = document["measured"]["sent_mib"]["min"].as_f64().unwrap();
    assert!(sent > 0.1, "{document}");

    // By the same token, by another process.
    let table = bench("--times 1 --mode pre-copy");
    table.assert_success();
    let mut lines = table.stdout.iter();
    assert!(
        lines.any(|line| line.starts_with("downtime ")),
        "{table:#?}"
    );
    let ended = target.end();
    ended.assert_success();
    assert!(ended.stderr.contains("received 4 VMs"), "{}", ended.stderr);
}

#[test]
fn a_measurement_that_cannot_be_made_says_why() {
    let dir = &*temp_dir();
    let (target, to, token) = receive(dir, "token", "--bench");
    let words = format!("bench migrate --to {to} --token {token}");
    for (more, code) in [
        ("--mode local", 2),
        ("--times 0", 2),
        ("--memory 64M --dirty 1G", 2),
    ] {
        let refused = godwit(dir, &format!("{words} {more}"));
        assert_eq!(refused.code, Some(code), "{more:?}: {}", refused.stderr);
    }
    drop(target);
    let gone = godwit(dir, &format!("{words} {SMALL}"));
    assert_eq!(gone.code, Some(23), "{}", gone.stderr);
}
