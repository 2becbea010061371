//! The follower against a scripted server.

use std::sync::atomic::{AtomicU32, Ordering};

use godwit_proto::api::{Failure, OperationStatus, Volume};
use serde_json::{Value, json};

use super::*;
use crate::parse;
use crate::tests::{failure, response, serve};

/// A document with `fields`, and those that every object has.
fn object(mut fields: Value) -> Value {
    let common =
        json!({"id": "1", "name": "x", "revision": 1, "created": "2026-01-01T00:00:00.000Z"});
    for (name, value) in common.as_object().unwrap() {
        fields
            .as_object_mut()
            .unwrap()
            .entry(name)
            .or_insert(value.clone());
    }
    fields
}

fn ok(fields: Value) -> String {
    response(200, &object(fields).to_string())
}

fn record(state: &str) -> String {
    let failure = (state == "failed").then(disk_failure);
    ok(json!({
        "kind": "backup", "state": state, "phase": "queued", "failure": failure, "objects": [], "requester": "eve",
        "cancelable": true,
    }))
}

fn disk_failure() -> Failure {
    (&CodedError::new(ErrorCode::Disk, "full")).into()
}

fn named(id: &str) -> Value {
    json!({"id": id, "name": id})
}

fn keep_on(_: &OperationRecord) -> Result<ControlFlow<()>, CodedError> {
    Ok(ControlFlow::Continue(()))
}

/// The method and the path of each request.
fn requests(heads: &[String]) -> Vec<&str> {
    let lines = heads.iter().map(|head| head.split(" HTTP").next().unwrap());
    lines.collect()
}

#[test]
fn every_kind_is_followed_across_an_election_and_a_daemon_restart() {
    let subjects = [
        Subject::Record("1"),
        Subject::Migration("1"),
        Subject::Job("1"),
        Subject::Drain("1"),
        Subject::Rebalance("1"),
    ];
    for subject in subjects {
        let no_leader = failure(503, ErrorCode::NoQuorum);
        let (client, server, _dir) = serve(vec![
            record("running"),
            no_leader.clone(),
            no_leader,
            record("running"),
            // Two connections close without a response.
            String::new(),
            String::new(),
            record("failed"),
        ]);
        let (interruptions, mut shown) = (Arc::new(AtomicU32::new(0)), 0);
        let counter = interruptions.clone();
        let follower = client.follower().on_interruption(move |_| {
            counter.fetch_add(1, Ordering::Relaxed);
        });
        let last = follower.follow(subject, |record| {
            shown += 1;
            keep_on(record)
        });
        assert_eq!(last.unwrap().result().unwrap_err().code(), ErrorCode::Disk);
        assert_eq!((shown, interruptions.load(Ordering::Relaxed)), (2, 2));
        let heads = server.join().unwrap();
        assert_eq!(requests(&heads), ["GET /v1/operation-records/1"; 7]);
    }
}

#[test]
fn a_long_interruption_is_an_error_and_no_outcome() {
    let (client, server, _dir) = serve(vec![record("running")]);
    let (mut server, tolerated) = (Some(server), Duration::from_millis(50));
    let (follower, began) = (client.follower().tolerating(tolerated), Instant::now());
    let error = follower.follow(Subject::Job("1"), |record| {
        server.take().unwrap().join().unwrap();
        keep_on(record)
    });
    assert_eq!(error.unwrap_err().code(), ErrorCode::NoDaemon);
    assert!(began.elapsed() >= tolerated);
}

#[test]
fn giving_up_cancels_nothing_and_is_no_success() {
    let (client, server, _dir) = serve(vec![record("running"); 2]);
    let (follower, subject) = (client.follower(), Subject::Migration("1"));
    let left = follower.follow(subject, |_| Ok(ControlFlow::Break(())));
    let timed_out = follower.limit(Duration::ZERO).follow(subject, keep_on);
    for last in [left, timed_out] {
        let error = last.unwrap().result().unwrap_err();
        assert_eq!(error.code(), ErrorCode::TimedOut);
        assert_eq!(error.message, "operation x is still running (queued)");
    }
    let heads = server.join().unwrap();
    assert_eq!(requests(&heads), ["GET /v1/operation-records/1"; 2]);
}

#[test]
fn a_name_keeps_the_operation_that_it_selected_first() {
    let (client, server, _dir) = serve(vec![record("running"), record("succeeded")]);
    let follower = client.follower().stale(true);
    let last = follower.follow(Subject::Record("backup-web"), keep_on);
    last.unwrap().result().unwrap();
    assert_eq!(
        requests(&server.join().unwrap()),
        [
            "GET /v1/operation-records/backup-web?stale=true",
            "GET /v1/operation-records/1?stale=true"
        ]
    );
}

#[test]
fn without_records_the_subject_gives_the_outcome() {
    use OperationStatus::{Canceled, Failed, Succeeded};
    let migration = |phase: &str, memory_follows: bool| {
        ok(json!({
            "guest": named("g"), "source": named("a"), "target": named("b"), "epoch": 1, "successor": 2, "reason": "asked",
            "asked_by": "eve", "phase": phase, "has_receipt": false, "memory_follows": memory_follows,
        }))
    };
    let job = |state: &str, failure: Option<Failure>| {
        ok(
            json!({"kind": "backup", "state": state, "since": "2026-01-01T00:00:00.000Z", "attempts": 1, "failure": failure}),
        )
    };
    let drain = |state: &str| {
        ok(json!({"kind": "drain", "node": named("a"), "state": state, "blockers": []}))
    };
    let rebalance = |state: &str| ok(json!({"automatic": false, "state": state, "moves": []}));
    let cases = [
        (
            Subject::Migration("1"),
            "migrations",
            [migration("completed", true), migration("completed", false)],
            "post-copy",
            Succeeded,
        ),
        (
            Subject::Migration("1"),
            "migrations",
            [migration("window-open", false), migration("aborted", false)],
            "handover",
            Failed,
        ),
        (
            Subject::Job("1"),
            "jobs",
            [job("queued", None), job("failed", Some(disk_failure()))],
            "queued",
            Failed,
        ),
        (
            Subject::Drain("1"),
            "operations",
            [drain("paused"), drain("aborted")],
            "paused",
            Canceled,
        ),
        (
            Subject::Rebalance("1"),
            "rebalances",
            [rebalance("running"), rebalance("done")],
            "migrating",
            Succeeded,
        ),
    ];
    // From a daemon of release 2aef8829, from a newer one at feature level 3, and from a dry run.
    let rejections = [
        failure(404, ErrorCode::NotFound),
        failure(409, ErrorCode::FeatureLevel),
        failure(400, ErrorCode::RequestInvalid),
    ];
    for (subject, collection, readings, phase, outcome) in cases {
        for rejection in rejections.clone() {
            let (client, server, _dir) = serve([&[rejection], &readings[..]].concat());
            let mut phases = Vec::new();
            let last = client.follower().follow(subject, |record| {
                phases.push(record.stage());
                keep_on(record)
            });
            let last = last.unwrap();
            assert_eq!((phases, last.state), (vec![phase.to_owned()], outcome));
            assert_eq!(last.result().is_ok(), outcome == Succeeded);
            let (heads, path) = (server.join().unwrap(), format!("GET /v1/{collection}/1"));
            assert_eq!(requests(&heads)[1..], [&path; 2]);
        }
    }
}

#[test]
fn an_earlier_operation_on_a_volume_does_not_give_the_outcome() {
    let fields =
        json!({"name": "red/data", "pool": named("old"), "size_bytes": 1, "deleting": false});
    let volume: Volume = parse(object(fields.clone())).unwrap();
    let (client, server, _dir) = serve(vec![record("succeeded"), ok(fields)]);
    let subject = Subject::VolumeMove(&volume, "new");
    let last = client.follower().follow(subject, keep_on).unwrap();
    assert_eq!(last.state, OperationStatus::Canceled);
    assert_eq!(
        requests(&server.join().unwrap()),
        [
            "GET /v1/operation-records/red%2Fvolume-move-data",
            "GET /v1/volumes/1"
        ]
    );
}
