//! Settings, secrets, and deliveries to servers on loopback.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::process::{Command, Stdio};

use data_encoding::BASE64;
use godwit_control_plane::problems::Problem;
use godwit_control_plane::state::State;
use godwit_proto::api::ProblemKind;
use godwit_proto::cluster::ObjectRef;
use serde_json::{Value, json};

use super::*;

const MARKUP: &str = "x\r\nBcc: eve@b.test <!channel> @all [a](b) =?utf-8?q?=0A?= é";

fn settings(kind: &str, url: &str, extra: &Value) -> CreateReceiver {
    let mut all = json!({"name": "r", "type": kind, "url": url});
    if kind == "smtp" {
        (all["from"], all["to"]) = (json!("godwit@a.test"), json!(["ops@a.test"]));
    }
    all.as_object_mut()
        .unwrap()
        .extend(extra.as_object().unwrap().clone());
    serde_json::from_value(all).unwrap()
}

fn batch(kind: ProblemKind) -> Batch {
    Batch {
        raised: vec![Problem::new(kind, ObjectRef::Settings, MARKUP)],
        resolved: Vec::new(),
    }
}

fn send(kind: &str, url: &str, extra: &Value) -> Result<Accepted, String> {
    let batch = batch(ProblemKind::VmDown);
    let message = notification(&State::new("lab"), "a", now_millis(), &batch);
    let endpoint = Endpoint::new(settings(kind, url, extra)).unwrap();
    endpoint.send(&message)
}

/// Sends to a server that responds with `status`. Returns the result, and the request's head and body.
fn post(kind: &str, status: u16) -> (Result<Accepted, String>, String, String) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/hunter2", listener.local_addr().unwrap());
    let server = std::thread::spawn(move || {
        let (mut stream, mut head) = (BufReader::new(listener.accept().unwrap().0), String::new());
        while stream.read_line(&mut head).unwrap() > 2 {}
        let length = head
            .lines()
            .find_map(|line| line.strip_prefix("content-length: "));
        let mut body = vec![0; length.unwrap().parse().unwrap()];
        stream.read_exact(&mut body).unwrap();
        let response =
            format!("HTTP/1.1 {status} X\r\nlocation: /b\r\ncontent-length: 7\r\n\r\nhunter2");
        stream.get_mut().write_all(response.as_bytes()).unwrap();
        (head, String::from_utf8(body).unwrap())
    });
    let result = send(kind, &url, &json!({"token": "t0ken"}));
    let (head, body) = server.join().unwrap();
    (result, head, body)
}

#[test]
fn a_setting_is_used_or_rejected_without_quoting_a_secret() {
    let (web, mail) = ("https://a.test/hunter2", "smtp://a.test");
    let (hook, login) = ("webhook", json!({"user": "u", "password": "hunter2"}));
    for (kind, url, extra, expected) in [
        (hook, "a.test/hunter2", json!({}), "invalid URL"),
        (hook, "ftp://a.test/hunter2", json!({}), "https://"),
        (hook, "http://a.test/hunter2\nb", json!({}), "white space"),
        (hook, "http://u:hunter2@a.test", json!({}), "separately"),
        (hook, "http://a.test", json!({"ca": ""}), "TLS"),
        (hook, web, json!({"ca": "hunter2"}), "PEM"),
        (hook, web, json!({"token": "hunter2\nx: y"}), "one word"),
        ("slack", web, json!({"to": ["a@a.test"]}), "only for SMTP"),
        ("ntfy", "https://a.test", json!({}), "topic"),
        ("smtp", "a.test:25", json!({}), "smtps://"),
        ("smtp", mail, json!({"to": []}), "recipient"),
        ("smtp", mail, json!({"to": ["a@a.test\r\nDATA"]}), "address"),
        ("smtp", mail, json!({"password": "hunter2"}), "together"),
        ("smtp", "smtp+plain://a.test", login, "encryption"),
    ] {
        let error = Endpoint::new(settings(kind, url, &extra)).err().unwrap();
        assert!(
            error.contains(expected) && !error.contains("hunter2"),
            "{url} {extra}: {error}"
        );
    }
}

#[test]
fn sealed_settings_open_only_with_their_key() {
    let settings = settings("webhook", "https://a.test/hunter2", &json!({}));
    let (sealed, key) = keys::seal(&settings).unwrap();
    assert!(!String::from_utf8_lossy(&sealed.ciphertext).contains("hunter2"));
    keys::unseal(&sealed, &keys::seal(&settings).unwrap().1).unwrap_err();
    assert_eq!(keys::unseal(&sealed, &key), Ok(settings));
}

#[test]
fn names_stay_text_in_webhooks_and_only_success_counts() {
    for (kind, expected) in [
        ("webhook", r#""kind":"vm-down""#),
        ("slack", "&lt;!channel&gt; @\u{200b}all [a]\u{200b}(b)"),
        ("ntfy", "Critical: VM x  Bcc"),
    ] {
        let (result, head, body) = post(kind, 200);
        assert_eq!(result, Ok(Accepted::default()));
        assert!(body.contains(expected), "{body}");
        assert!(
            head.contains("Bearer t0ken") && !head.contains("\nBcc") && !head.contains("=?"),
            "{head}"
        );
    }
    for status in [302, 404, 429, 500] {
        let error = post("webhook", status).0.unwrap_err();
        assert!(
            error.contains(&status.to_string()) && !error.contains("hunter2"),
            "{error}"
        );
    }
}

#[test]
fn mail_is_encrypted_and_authenticated_as_configured() {
    let pem = |label: &str, der: &[u8]| {
        let lines: Vec<_> = der.chunks(48).map(|line| BASE64.encode(line)).collect();
        format!(
            "-----BEGIN {label}-----\n{}\n-----END {label}-----\n",
            lines.join("\n")
        )
    };
    let python = || Command::new("/usr/bin/python3");
    if !python()
        .args(["-c", "import aiosmtpd"])
        .status()
        .is_ok_and(|status| status.success())
    {
        return godwit_testkit::skipped!("python3-aiosmtpd is not installed");
    }
    // As from `openssl req -x509`.
    let mut params = rcgen::CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let key = rcgen::KeyPair::generate().unwrap();
    let ca = pem("CERTIFICATE", params.self_signed(&key).unwrap().der());
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, pem("PRIVATE KEY", &key.serialize_der()) + &ca).unwrap();
    let mut server = python()
        .args(["-c", include_str!("mail_server.py")])
        .arg(file.path())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(server.stdout.take().unwrap()).lines();
    let mut next = || serde_json::from_str::<Value>(&lines.next().unwrap().unwrap()).unwrap();
    let ports = next();
    let login = |password: &str| json!({"ca": ca, "user": "u", "password": password});
    let one_gone = json!({"to": ["gone@a.test", "ops@a.test"]});
    let without_ca = json!({"user": "u", "password": "wrong"});
    for (scheme, port, extra, expected) in [
        ("smtp", 0, login("hunter2"), None),
        ("smtps", 1, login("hunter2"), None),
        ("smtp+plain", 2, json!({}), None),
        ("smtp+plain", 2, one_gone, None),
        ("smtp+plain", 2, json!({"to": ["gone@a.test"]}), Some("550")),
        ("smtps", 1, without_ca, Some("certificate")),
        ("smtp", 0, login("wrong"), Some("535")),
        ("smtp", 0, json!({}), Some("certificate")),
        ("smtp", 2, login("hunter2"), Some("STARTTLS")),
    ] {
        let url = format!("{scheme}://127.0.0.1:{}", ports[port]);
        let sent = send("smtp", &url, &extra);
        if let Some(expected) = expected {
            let error = sent.unwrap_err();
            assert!(error.contains(expected), "{error}");
            continue;
        }
        let rejected = sent.unwrap().rejected.unwrap_or_default();
        assert_eq!(
            rejected.contains("gone@a.test"),
            extra["to"].is_array(),
            "{rejected}"
        );
        let mail = next();
        assert_eq!(mail["to"], json!(["ops@a.test"]));
        assert_eq!(mail["login"], extra["user"].is_string());
        assert!(mail["headers"]["Bcc"].is_null(), "{mail}");
        assert!(
            mail["body"].as_str().unwrap().contains("é is down"),
            "{mail}"
        );
    }
    // This closes its input, which ends it.
    server.wait().unwrap();
}

#[test]
fn a_quorum_alert_is_remembered_across_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let id = ReceiverId::from_bytes([1; 16]);
    let load = || OwnAlerts::load(dir.path().join("alerts"), NodeId::from_bytes([2; 16]), "a");
    let mut batch = batch(ProblemKind::NoQuorum);
    for is_open in [true, false] {
        load().record(id, &batch).unwrap();
        assert_eq!(load().has_no_quorum(id), is_open);
        std::mem::swap(&mut batch.raised, &mut batch.resolved);
    }
}
