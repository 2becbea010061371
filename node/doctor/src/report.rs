//! `godwit doctor --report`: one file with what a bug report needs from all nodes.
//!
//! Of VMs, it has only the fields in [`VM_FIELDS`], because their command lines and labels may hold secrets.

use std::fs::{File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use godwit_client::{Call, Client, EventFilter};
use godwit_proto::api::{Guest, Migration, Network, Node, Pool};
use godwit_proto::codes::{CodedError, ErrorCode};
use serde_json::{Map, Value, json};

use super::finding::{Finding, lines};
use crate::Daemon;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// How many nodes are asked at a time.
const CONCURRENT_NODES: usize = 16;
const VM_FIELDS: [&str; 15] = [
    "name",
    "state",
    "intent",
    "node",
    "failure",
    "vcpus",
    "memory_bytes",
    "huge_pages",
    "cpu",
    "processor",
    "firmware",
    "hardware",
    "pc",
    "failover",
    "disks",
];

/// A report whose file exists, and is still empty.
#[derive(Debug)]
pub struct Report(File, PathBuf);

impl Report {
    /// Creates the file before the checks, which take a while.
    ///
    /// # Errors
    /// The file exists, or cannot be created.
    pub fn create(path: &Path) -> Result<Self, CodedError> {
        let file = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(path);
        Ok(Self(
            file.map_err(|error| unwritable(path, &error))?,
            path.into(),
        ))
    }

    /// What cannot be read is replaced by the reason.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn write(mut self, daemon: &Daemon, findings: &[Finding]) -> Result<(), CodedError> {
        let client = daemon
            .client
            .clone()
            .map(|client| client.with_timeout(REQUEST_TIMEOUT));
        let mut report = json!({
            "this_host": {
                "facts": godwit_daemon::host::report::facts(),
                "checks": Vec::from_iter(lines(findings).lines()),
            },
            "cluster": client.map_or_else(|error| failure(&error), |client| cluster(&client)),
        });
        redact(&mut report);
        writeln!(self.0, "{report:#}").map_err(|error| unwritable(&self.1, &error))
    }
}

fn unwritable(path: &Path, error: &std::io::Error) -> CodedError {
    let text = format!("cannot write the report {}: {error}", path.display());
    CodedError::new(ErrorCode::Other, text)
        .with_fix("name a new file in a directory that you can write to")
}

fn failure(error: &dyn std::fmt::Display) -> Value {
    json!({ "unavailable": error.to_string() })
}

fn fetch<T>(call: Call<T>) -> Value {
    call.raw().wait().unwrap_or_else(|error| failure(&error))
}

fn cluster(client: &Client) -> Value {
    let status = fetch(client.cluster_status());
    if status.get("unavailable").is_some() {
        return status;
    }
    let (nodes, mut vms) = (
        fetch(client.list::<Node>().stale(true)),
        fetch(client.list::<Guest>().stale(true)),
    );
    let items = vms.get_mut("items").and_then(Value::as_array_mut);
    for vm in items.into_iter().flatten().filter_map(Value::as_object_mut) {
        vm.retain(|field, _| VM_FIELDS.contains(&field.as_str()));
    }
    json!({
        "status": status,
        "problems": fetch(client.problems()),
        "settings": fetch(client.settings().stale(true)),
        "hosts": hosts(client, &nodes),
        "nodes": nodes,
        "pools": fetch(client.list::<Pool>().stale(true)),
        "networks": fetch(client.list::<Network>().stale(true)),
        "vms": vms,
        "migrations": fetch(client.list::<Migration>().stale(true)),
        "events": fetch(client.events(EventFilter { limit: Some(1000), ..EventFilter::default() }).stale(true)),
    })
}

fn hosts(client: &Client, nodes: &Value) -> Map<String, Value> {
    let items = nodes["items"].as_array().into_iter().flatten();
    let names: Vec<_> = items.filter_map(|node| node["name"].as_str()).collect();
    let mut hosts = Map::new();
    for names in names.chunks(CONCURRENT_NODES) {
        thread::scope(|scope| {
            let ask =
                |name| scope.spawn(move || (String::from(name), fetch(client.host_report(name))));
            let asked: Vec<_> = names.iter().copied().map(ask).collect();
            hosts.extend(asked.into_iter().filter_map(|thread| thread.join().ok()));
        });
    }
    hosts
}

/// Removes labels, and everything but the scheme and the host of each URL, whose other parts are often credentials.
fn redact(value: &mut Value) {
    match value {
        Value::String(text) => {
            *text = text
                .split_inclusive(char::is_whitespace)
                .map(without_url_details)
                .collect();
        }
        Value::Array(items) => items.iter_mut().for_each(redact),
        Value::Object(fields) => {
            fields.remove("labels");
            fields.values_mut().for_each(redact);
        }
        _ => {}
    }
}

fn without_url_details(word: &str) -> String {
    let Some((scheme, rest)) = word.trim_end().split_once("://") else {
        return word.into();
    };
    // A password may contain slashes, and a path may contain an at sign.
    let host = rest
        .rsplit_once('@')
        .map_or(rest.split(['/', '?', '#']).next(), |_| None);
    format!(
        "{scheme}://{}/...{}",
        host.unwrap_or("..."),
        &word[word.trim_end().len()..]
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_has_neither_labels_nor_the_details_of_urls() {
        let mut report = json!({
            "labels": {"password": "secret"},
            "events": ["POST https://hooks.example/T0/secret?token=secret failed", "s3://key:se/cret@host/bucket"],
        });
        redact(&mut report);
        assert_eq!(
            report,
            json!({"events": ["POST https://hooks.example/... failed", "s3://.../..."]})
        );
    }
}
