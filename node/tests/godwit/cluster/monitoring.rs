//! The alerts for Prometheus and the dashboard for Grafana ask only for what real nodes tell.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::net::TcpStream;

use godwit_testkit::{observed, until};
use serde_json::Value;

use super::Cluster;
use super::remote::{ask, client};
use crate::support::{cli, free_port, succeed};

const DEPLOY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy");
/// Labels that Prometheus and its alerts add, or that targets have by their configuration.
const OF_PROMETHEUS: [&str; 4] = ["alertname", "cluster", "instance", "job"];
/// What stands before a list of labels in a query.
const LISTS: [&str; 4] = ["by (", "on (", "ignoring (", "without ("];

/// The values of each label of each metric.
type Samples = BTreeMap<String, BTreeMap<String, BTreeSet<String>>>;

fn is_name(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_'
}

/// Splits `name="value", other=~"value"` into names, operators and values.
fn labels(list: &str) -> impl Iterator<Item = (&str, &str, &str)> {
    let parts = list.split_terminator('"').collect::<Vec<_>>();
    let pairs = parts
        .as_chunks::<2>()
        .0
        .iter()
        .map(|pair| (pair[0], pair[1]));
    let named = pairs.map(|(name, value)| {
        let name = name.trim_start_matches([',', ' ']);
        let (name, operator) = name.split_at(name.find(|c| !is_name(c)).unwrap_or(name.len()));
        (name, operator, value)
    });
    named.collect::<Vec<_>>().into_iter()
}

/// Adds what a node tells at `/metrics`.
fn add(samples: &mut Samples, text: &str) {
    for line in text.lines().filter(|line| !line.starts_with('#')) {
        let (name, rest) = line.split_at(line.find(|c| !is_name(c)).unwrap_or(line.len()));
        let found = samples.entry(name.to_owned()).or_default();
        let list = rest
            .strip_prefix('{')
            .and_then(|rest| rest.rsplit_once('}'));
        for (label, _, value) in list.into_iter().flat_map(|(list, _)| labels(list)) {
            found.entry(label.into()).or_default().insert(value.into());
        }
    }
}

/// What the queries in `text` ask for and `samples` do not have.
fn missing(text: &str, samples: &Samples) -> BTreeSet<String> {
    let mut missing = BTreeSet::new();
    for (at, _) in text.match_indices("godwit_") {
        if text[..at].ends_with(is_name) {
            continue;
        }
        let rest = &text[at..];
        let (name, rest) = rest.split_at(rest.find(|c| !is_name(c)).unwrap_or(rest.len()));
        let Some(found) = samples.get(name) else {
            missing.insert(name.to_owned());
            continue;
        };
        let list = rest.strip_prefix('{').and_then(|rest| rest.split_once('}'));
        for (label, operator, value) in list.into_iter().flat_map(|(list, _)| labels(list)) {
            let is_there = match found.get(label) {
                Some(values) => operator != "=" || values.contains(value),
                None => OF_PROMETHEUS.contains(&label),
            };
            if !is_there {
                missing.insert(format!("{name}{{{label}{operator}\"{value}\"}}"));
            }
        }
    }
    let known: BTreeSet<&str> = samples
        .values()
        .flat_map(BTreeMap::keys)
        .map(String::as_str)
        .collect();
    let lists = LISTS.iter().flat_map(|list| text.split(list).skip(1));
    let lists = lists
        .filter_map(|rest| rest.split_once(')'))
        .flat_map(|(list, _)| list.split(", "));
    let shown = text
        .split("$labels.")
        .skip(1)
        .map(|rest| rest.split(|c| !is_name(c)).next());
    for label in lists
        .chain(shown.flatten())
        .filter(|label| !label.is_empty())
    {
        if !known.contains(label) && !OF_PROMETHEUS.contains(&label) {
            missing.insert(format!("label {label}"));
        }
    }
    missing
}

/// All texts of a JSON document.
fn texts(value: &Value) -> Vec<&str> {
    match value {
        Value::String(text) => vec![text],
        Value::Array(items) => items.iter().flat_map(texts).collect(),
        Value::Object(fields) => fields.values().flat_map(texts).collect(),
        _ => Vec::new(),
    }
}

fn read(path: &str) -> String {
    std::fs::read_to_string(format!("{DEPLOY}/{path}")).unwrap()
}

/// What the port for monitoring answers.
fn scrape(port: u16) -> Option<String> {
    let mut socket = TcpStream::connect(("127.0.0.1", port)).ok()?;
    let request = "GET /metrics HTTP/1.1\r\nhost: godwit\r\nconnection: close\r\n\r\n";
    socket.write_all(request.as_bytes()).ok()?;
    let mut text = String::new();
    socket.read_to_string(&mut text).ok()?;
    Some(text.split_once("\r\n\r\n")?.1.to_owned())
}

#[test]
fn alerts_and_the_dashboard_name_only_metrics_and_labels_that_nodes_have() {
    let rules = read("prometheus/godwit.rules.yml");
    let dashboard: Value = serde_json::from_str(&read("grafana/godwit.json")).unwrap();
    let queries = [rules, texts(&dashboard).join("\n")].join("\n");

    let mut cluster = Cluster::of(2);
    let (api, monitoring) = (free_port(), free_port());
    let data = cluster.nodes[0].dir.clone();
    cluster.configure(0, "listen_api", format!("127.0.0.1:{api}"));
    cluster.configure(0, "listen_metrics", format!("127.0.0.1:{monitoring}"));
    cluster.restart(0);
    cluster.until_ready(0);
    let (api, eve) = (format!("https://127.0.0.1:{api}"), client(&data, "eve"));
    cluster.until("the API is there over TLS", |_| {
        ask(&api, &eve, "node list").code == 0
    });
    let status = cluster.run(0, "cluster status");
    assert_eq!(
        succeed(&mut cli("--version")),
        format!("godwit {}\n", status["version"].as_str().unwrap())
    );
    // It writes so much that its move takes as long as this test.
    let busy = "heartbeat=200 dirty=8M,rate:250,entropy:100";
    cluster.create_with("busy", busy, "--node a");
    cluster.until_filled("busy");
    let slowly = "vm migrate busy --mode pre-copy --bandwidth 128K --no-wait";
    cluster.run(0, slowly);
    cluster.create_target(&cluster.lab.dir().join("backups"));
    cluster.create_with("idle", "heartbeat", "--no-start");
    for command in [
        "backup create idle",
        "backup verify",
        "backup schedule nightly --at 02:00 --vms tier=none",
    ] {
        cluster.run(0, command);
    }

    let mut samples = Samples::new();
    until("no metric is missing", || {
        let told = scrape(monitoring)
            .into_iter()
            .chain(cluster.api(1).metrics().wait());
        told.for_each(|text| add(&mut samples, &text));
        let missing = missing(&queries, &samples);
        observed(missing.is_empty(), missing)
    });
}

#[test]
fn what_no_node_tells_is_found_in_queries() {
    let mut samples = Samples::new();
    add(
        &mut samples,
        "# HELP godwit_gone x\ngodwit_nodes{state=\"ready\"} 2\ngodwit_term 3\n# EOF\n",
    );
    let found = |query: &str| missing(query, &samples).into_iter().collect::<Vec<_>>();
    let fine =
        r#"max by (cluster, state) (godwit_nodes{state="ready", instance=~"a|b"}) > godwit_term"#;
    assert_eq!(found(fine), [""; 0]);
    assert_eq!(found("godwit_gone + godwit_term"), ["godwit_gone"]);
    assert_eq!(
        found("godwit_nodes{state=\"lost\"}"),
        ["godwit_nodes{state=\"lost\"}"]
    );
    assert_eq!(found("godwit_nodes{state=~\"lost\"}"), [""; 0]);
    assert_eq!(
        found("godwit_term{guest!=\"a\"}"),
        ["godwit_term{guest!=\"a\"}"]
    );
    assert_eq!(found("sum by (pool) (godwit_term)"), ["label pool"]);
    assert_eq!(found("{{ $labels.guest }}"), ["label guest"]);
}
