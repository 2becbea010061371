//! Tests a node's audit log in a temporary directory.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use godwit_proto::api::AuditOutcome::{Denied, Failed, Succeeded};
use godwit_proto::id::Timestamp;

use super::*;

pub(super) fn record(millis: u64, outcome: AuditOutcome) -> AuditRecord {
    AuditRecord {
        at: Timestamp::from_millis(millis).into(),
        node: String::new(),
        actor: "ann".into(),
        source: "local".into(),
        method: "POST".into(),
        path: "/v1/guests".into(),
        project: None,
        object: None,
        destination: None,
        roles: None,
        outcome,
        code: None,
        revision: None,
    }
}

/// The times of the records that `query` selects.
async fn times(log: &Arc<AuditLog>, query: &str) -> Vec<u64> {
    let records = log.answer(query).await.unwrap().into_iter();
    records.map(|record| record.at.0.as_millis()).collect()
}

#[tokio::test]
async fn a_query_sees_all_earlier_audit_records_across_files() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("audit");
    let log = AuditLog::with_segment_size(&path, "a", 400).unwrap();
    assert!(times(&log, "{}").await.is_empty());
    for millis in 1..=12 {
        let outcome = if millis == 11 { Denied } else { Succeeded };
        log.append(record(millis, outcome));
    }
    assert_eq!(times(&log, "{}").await, Vec::from_iter(1..=12));
    assert_eq!(times(&log, r#"{"limit": 5}"#).await, [8, 9, 10, 11, 12]);
    let since = r#"{"since": "1970-01-01T00:00:00.002Z", "limit": 2}"#;
    assert_eq!(times(&log, since).await, [2, 3]);
    assert_eq!(times(&log, r#"{"outcome": "denied"}"#).await, [11]);
    assert_eq!(log.answer("{}").await.unwrap()[0].node, "a");
    assert!(log.answer("[").await.is_err());
    let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
    assert_eq!(mode(&path), 0o700);
    assert_eq!(mode(&path.join("allowed-00000002.jsonl")), 0o600);
}

#[tokio::test]
async fn old_audit_files_are_deleted_and_denied_requests_evict_no_changes() {
    let dir = tempfile::tempdir().unwrap();
    // Each record completes a file.
    let log = AuditLog::with_segment_size(dir.path(), "a", 1).unwrap();
    log.append(record(1, Succeeded));
    for millis in 2..=6 {
        log.append(record(millis, Denied));
    }
    assert_eq!(times(&log, "{}").await, [1, 5, 6]);
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 3);
}

#[tokio::test]
async fn failed_requests_evict_no_changes_unless_they_have_made_one() {
    let dir = tempfile::tempdir().unwrap();
    let log = AuditLog::with_segment_size(dir.path(), "a", 1).unwrap();
    log.append(record(1, Succeeded));
    log.append(AuditRecord {
        revision: Some(7),
        ..record(2, Failed)
    });
    for millis in 3..=20 {
        log.append(record(millis, Failed));
    }
    assert_eq!(times(&log, "{}").await, [1, 2, 17, 18, 19, 20]);
}

#[tokio::test]
async fn a_node_cannot_answer_with_the_audit_records_of_another() {
    let of_a = |millis| AuditRecord {
        node: "a".into(),
        ..record(millis, Succeeded)
    };
    let responses = futures_util::stream::iter([
        ("worker".to_owned(), Ok(vec![of_a(2)])),
        ("a".to_owned(), Ok(vec![of_a(1)])),
    ]);
    let page = fan_out::merge(responses, &AuditQuery::default()).await;
    let nodes = Vec::from_iter(page.items.iter().map(|record| record.node.as_str()));
    assert_eq!(nodes, ["a", "worker"]);
}

#[tokio::test]
async fn logins_evict_no_changes() {
    let dir = tempfile::tempdir().unwrap();
    let log = AuditLog::with_segment_size(dir.path(), "a", 1).unwrap();
    log.append(record(1, Succeeded));
    for (millis, path) in (2..=40).zip(["/login", "/oidc/callback"].into_iter().cycle()) {
        log.append(AuditRecord {
            path: path.into(),
            ..record(millis, Succeeded)
        });
    }
    assert_eq!(times(&log, "{}").await, [1, 39, 40]);
}

#[tokio::test]
async fn the_audit_log_continues_after_a_restart_with_a_torn_line() {
    let dir = tempfile::tempdir().unwrap();
    let log = AuditLog::open(dir.path(), "a").unwrap();
    log.append(record(1, Succeeded));
    log.append(record(2, Succeeded));
    log.sync().await;
    let path = dir.path().join("allowed-00000001.jsonl");
    let whole = fs::read(&path).unwrap();
    fs::write(&path, &whole[..whole.len() - 9]).unwrap();
    let log = AuditLog::open(dir.path(), "a").unwrap();
    assert_eq!(times(&log, "{}").await, [1]);
    log.append(record(3, Succeeded));
    assert_eq!(times(&log, "{}").await, [1, 3]);
}

#[tokio::test]
async fn audit_records_that_cannot_be_written_are_counted_and_writing_resumes() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("audit");
    fs::write(&path, "not a directory").unwrap();
    let log = AuditLog::open(&path, "a").unwrap();
    log.append(record(1, Succeeded));
    assert!(log.answer("{}").await.is_err());
    assert_eq!(log.lost(), 1);
    fs::remove_file(&path).unwrap();
    log.append(record(2, Succeeded));
    assert_eq!(times(&log, "{}").await, [2]);
}

#[tokio::test]
async fn an_oversized_audit_record_is_shortened_and_kept() {
    let dir = tempfile::tempdir().unwrap();
    let text = "\"".repeat(10_000);
    let log = AuditLog::open(dir.path(), &text).unwrap();
    log.append(AuditRecord {
        actor: text.clone(),
        source: text.clone(),
        method: text.clone(),
        path: "\u{1}".repeat(10_000),
        project: Some(text.clone()),
        destination: Some(text.clone()),
        roles: Some(text.clone()),
        object: Some(text),
        ..record(1, Failed)
    });
    assert_eq!(times(&log, "{}").await, [1]);
}
