//! Guests that move over several addresses of their target at once.

use std::net::SocketAddr;
use std::path::Path;

use godwit_migration::transport::{CloseCode, Dialer, Token, TransportError, Tuning};
use godwit_proto::codes::ErrorCode;
use godwit_proto::migrate::VERSIONS;
use serde_json::Value;

use crate::migrate_modes::{has_post_copy, slow_post_copy};
use crate::moving::{
    Hold, MEMORY_CHECK, SMALL_CHECK, assert_all_memory_intact, assert_healthy,
    assert_memory_intact, migrate, move_slowly, mover, page_bytes, receipt_of, receive,
    receive_next, report, request, run, run_idle, run_with_chaos, until_progress,
};
use crate::peer::{dial, runtime};
use crate::relay::Relay;
use crate::support::{Running, godwit, temp_dir};

/// A process that waits for a guest at two addresses, which are these.
fn receive_at_two(dir: &Path, name: &str, more: &str) -> (Running, [String; 2], String) {
    let options = format!("--listen 127.0.0.2:0 {more}");
    let (target, to, token) = receive(dir, name, &options);
    let (one, other) = to.split_once(',').expect("both addresses are told");
    (target, [one.to_owned(), other.to_owned()], token)
}

/// The bytes that were sent, by address.
fn sent(receipt: &Value) -> Vec<(&str, u64)> {
    let endpoints = receipt["endpoints"].as_array().unwrap();
    endpoints
        .iter()
        .map(|endpoint| {
            let address = endpoint["address"].as_str().unwrap();
            (address, endpoint["sent_bytes"].as_u64().unwrap())
        })
        .collect()
}

fn warnings(receipt: &Value) -> Vec<&str> {
    let warnings = receipt["warnings"].as_array().unwrap();
    warnings.iter().map(|text| text.as_str().unwrap()).collect()
}

#[test]
fn memory_goes_over_both_addresses_in_every_mode_that_copies_it() {
    if !has_post_copy() {
        return;
    }
    let dir = &*temp_dir();
    let mut guest = run(dir, "0.sock", "2", MEMORY_CHECK);
    assert_memory_intact(&mut guest);
    for (turn, mode) in ["pre-copy", "post-copy", "hybrid"].into_iter().enumerate() {
        let here = format!("{turn}.sock");
        let (target, to, token) = receive_next(dir, turn, "--listen 127.0.0.2:0");
        // The cap makes it take so long that every stream has its turn.
        let options = format!("--mode={mode} --bandwidth=64M --compression=off");
        let receipt = migrate(dir, &here, &to, &token, &options).document();
        assert!(warnings(&receipt).is_empty(), "{mode}: {receipt}");
        let sent = sent(&receipt);
        let used: Vec<_> = sent.iter().map(|&(address, _)| address).collect();
        assert!(used.len() == 2 && used.join(",") == to, "{mode}: {used:?}");
        let total: u64 = sent.iter().map(|&(_, bytes)| bytes).sum();
        assert!(total > 48 << 20, "{mode}: {receipt}");
        // Streams help themselves, so one on a busy machine gets far less, but more than a greeting.
        for (address, bytes) in sent {
            assert!(bytes > 1 << 20, "{mode}: {bytes} of {total} to {address}");
        }
        assert_eq!(guest.end().code, Some(0), "{mode}");
        guest = target;
        assert_all_memory_intact(&mut guest);
    }
}

#[test]
fn without_an_address_the_guest_goes_where_the_token_says() {
    let dir = &*temp_dir();
    let source = run(dir, "a.sock", "1", SMALL_CHECK);
    let (mut target, to, token) = receive_at_two(dir, "token", "");
    let args = format!("migrate --from a.sock --token {token} --receipt");
    let moved = godwit(dir, &args);
    moved.assert_success();
    for address in to {
        let told = |line: &String| line.starts_with("path ") && line.ends_with(&address);
        assert!(moved.stdout.iter().any(told), "{:?}", moved.stdout);
    }
    assert_eq!(source.end().code, Some(0));
    assert_healthy(&mut target);
}

#[test]
fn a_guest_stays_when_one_of_its_ways_is_cut_before_the_switch_and_goes_by_the_other() {
    let dir = &*temp_dir();
    let mut source = run_idle(dir, "a.sock", 48);
    let (target, [one, other], token) = receive_at_two(dir, "token", "");
    let relay = Relay::start(&other);
    let to = format!("{one},{}", relay.address());
    let moving = move_slowly(dir, "a.sock", &to, &token);
    until_progress(dir, "a.sock", |now| now["round"] != 0);
    relay.cut();
    let receipt = receipt_of(moving, false);
    assert_eq!(
        receipt["outcome"]["result"], "stayed-at-source",
        "{receipt}"
    );
    let code = u64::from(ErrorCode::LinkLost.exit_code());
    assert_eq!(receipt["outcome"]["codes"][0], code, "{receipt}");
    assert_ne!(target.end().code, Some(0));
    assert_memory_intact(&mut source);

    let (mut target, to, token) = receive_at_two(dir, "again", "");
    let cut = format!("{},{}", relay.address(), to[0]);
    let receipt = migrate(dir, "a.sock", &cut, &token, "").document();
    let used: Vec<_> = sent(&receipt).iter().map(|&(address, _)| address).collect();
    assert_eq!(used, [&to[0]]);
    let told = matches!(warnings(&receipt)[..], [one] if one.contains(&relay.address()));
    assert!(told, "{receipt}");
    assert_eq!(source.end().code, Some(0));
    assert_memory_intact(&mut target);
}

#[test]
fn memory_that_follows_goes_on_by_what_is_left_when_one_way_is_cut_and_stays_so() {
    if !has_post_copy() {
        return;
    }
    let dir = &*temp_dir();
    for cut_first in [false, true] {
        let name = if cut_first { "first" } else { "second" };
        // It leaves most pages untouched, or it could fetch the lost ones over the other address before the fault is detected.
        // `a_link_that_is_cut_in_post_copy_is_made_again_and_no_page_is_lost` verifies the content of resent pages.
        let cmdline =
            "tick=10000 every=50 check=1M,rate:500,verify:30000 dirty=24M,rate:1,entropy:100";
        let mut source = run(dir, name, "1", cmdline);
        report(&mut source, "dirty id=", "filled");
        let (mut target, [one, other], token) = receive_at_two(dir, &format!("{name}.token"), "");
        // The first address also carries the state. The second carries nothing until the guest runs at the target.
        let relay = Relay::cut_after(if cut_first { &one } else { &other }, 3 << 20);
        let to = match cut_first {
            true => format!("{},{other}", relay.address()),
            false => format!("{one},{}", relay.address()),
        };
        let moving = mover(dir, name, slow_post_copy(&to, &token, 8 << 20));
        let receipt = receipt_of(moving, true);
        assert!(receipt["recoveries"].as_u64().unwrap() >= 1, "{receipt}");
        let told = warnings(&receipt);
        let told = matches!(told[..], [one] if one.contains(&relay.address()));
        assert!(told, "{receipt}");
        assert_eq!(sent(&receipt).len(), 2, "{receipt}");
        assert_eq!(source.end().code, Some(0));
        assert_memory_intact(&mut target);
    }
}

#[test]
fn the_cap_holds_for_all_addresses_together() {
    let dir = &*temp_dir();
    // With unlimited writes, the time to converge would depend on the machine's speed.
    let cmdline = "heartbeat=100 check=24M,rate:100,verify:100";
    let mut source = run(dir, "a.sock", "1", cmdline);
    source.line("check id=");
    let (mut target, to, token) = receive_at_two(dir, "token", "");
    let options = "--bandwidth=16M --compression=off --mode=pre-copy";
    let receipt = migrate(dir, "a.sock", &to.join(","), &token, options).document();
    let bytes = page_bytes(&receipt);
    let least_ms = bytes / f64::from(16 << 20) * 1e3;
    let took_ms = receipt["total_ms"].as_f64().unwrap();
    // Less a burst, and what QUIC still had to send.
    assert!(took_ms > least_ms * 0.8, "{took_ms} ms for {bytes} bytes");
    assert_eq!(source.end().code, Some(0));
    target.line("heartbeat ");
}

#[test]
fn strangers_at_any_address_are_refused_by_code_and_the_guest_moves_unharmed() {
    let dir = &*temp_dir();
    let mut source = run_with_chaos(dir, "a.sock", SMALL_CHECK);
    assert_healthy(&mut source);
    let (mut target, to, token) = receive_at_two(dir, "token", "");
    let hold = Hold::before_handover(&dir.join("a.sock"));
    let moving = mover(dir, "a.sock", request(&to.join(","), &token));
    // A held source reports no more progress, so it may never show a round.
    until_progress(dir, "a.sock", |_| true);
    let known: Token = token.parse().unwrap();
    let forged = Token::generate(known.target, &[]).unwrap();
    let assert_told = |refused: TransportError, expected| {
        let is_told = matches!(refused, TransportError::Refused { code, .. } if code == expected);
        assert!(is_told, "{refused:?}");
    };
    runtime().block_on(async {
        for address in &to {
            // The secret of another migration; the right one, that somebody else has used.
            let refused = dial(address, &forged.to_text()).await;
            assert_told(refused.unwrap_err(), CloseCode::BadToken);
            let refused = dial(address, &token).await;
            assert_told(refused.unwrap_err(), CloseCode::TokenUsed);
            let dialer = Dialer::new(known.clone(), Tuning::default(), VERSIONS).unwrap();
            let at: SocketAddr = address.parse().unwrap();
            assert_told(dialer.resume(at).await.unwrap_err(), CloseCode::TokenUsed);
        }
    });
    drop(hold);
    receipt_of(moving, true);
    assert_eq!(source.end().code, Some(0));
    assert_healthy(&mut target);
}

#[test]
fn addresses_that_are_too_many_or_twice_the_same_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    for listen in [
        "--listen=127.0.0.1:0 ".repeat(9),
        "--listen=127.0.0.1:7 ".repeat(2),
    ] {
        godwit(dir.path(), &format!("receive {listen}")).assert_failure(ErrorCode::Usage);
    }
}
