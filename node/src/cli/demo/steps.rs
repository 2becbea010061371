//! The steps of the demo, in order.

use std::thread;
use std::time::{Duration, Instant};

use godwit_lab::SHARED_POOL;
use godwit_proto::codes::{CodedError, ErrorCode};
use hyper::Method;
use serde_json::{Value, json};

use super::super::client::Client;
use super::super::receipt;
use super::cluster::{Cluster, NODES};
use super::report::Report;

/// The work of the VMs: write memory and numbered disk blocks, and verify both. Only the VM whose downtime is shown is
/// busy, writing 16 MiB/s. With four busy VMs on two cores, the demo would measure the wait for a core.
const BUSY: &str =
    "tick=2000 every=500 check=24M,rate:4000,verify:6000 blk=rate:20,size:1M,flush:4";
const LIGHT: &str =
    "tick=20000 every=500 check=8M,rate:200,verify:1000 blk=rate:20,size:1M,flush:4";

/// Daemons have priority over migrations, so on a small machine frequent requests add to the downtime.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(150);

/// Runs all steps but the first, [`form`].
///
/// # Errors
/// A step failed.
pub(super) fn after_forming(cluster: &mut Cluster, report: &mut Report) -> Result<(), CodedError> {
    place(cluster, report)?;
    migrate(cluster, report)?;
    migrate_disk(cluster, report)?;
    empty(cluster, report)?;
    lose_node(cluster, report)?;
    lose_daemon(cluster, report)?;
    cluster.until_all_run()
}

/// Makes the cluster.
///
/// # Errors
/// The nodes did not form one.
pub(super) fn form(cluster: &mut Cluster, report: &mut Report) -> Result<(), CodedError> {
    let step = report.begin(
        "form a cluster",
        "Create a cluster",
        "Creating a three-node cluster.",
    );
    let status = cluster.lab.form()?;
    cluster.lab.create_shared_pool()?;
    let leader = text(&status["leader"]["name"]);
    report.done(&step, &format!("3 nodes, 3 voters, leader {leader}"));
    Ok(())
}

fn place(cluster: &mut Cluster, report: &mut Report) -> Result<(), CodedError> {
    let step = report.begin(
        "place four guests",
        "Create four VMs",
        "Creating four VMs: three with shared disks, and batch with a local disk.",
    );
    let guests = [
        ("web-1", json!({ "restart": { "priority": 10 } })),
        ("web-2", json!({ "restart": { "priority": 10 } })),
        ("db", json!({ "restart": { "priority": 50 } })),
        ("batch", json!("never")),
    ];
    let mut client = cluster.client(1)?;
    for (name, failover) in guests {
        // Only a VM with a shared disk can restart on another node.
        let (pool, node) = match failover == "never" {
            true => ("default", Some(NODES[0])),
            false => (SHARED_POOL, None),
        };
        let volume = json!({ "name": name, "pool": pool, "node": node, "size_bytes": 16 << 20 });
        change(&mut client, "/v1/volumes", &volume)?;
        let guest = json!({
            "name": name,
            "disks": [{ "volume": name }],
            "memory_bytes": 128 << 20,
            "failover": failover,
            "boot": { "cmdline": if name == "db" { BUSY } else { LIGHT } },
        });
        let explanation = change(&mut client, "/v1/guests/explain", &guest)?;
        report.say(&explained(name, &explanation));
        change(&mut client, "/v1/guests", &guest)?;
        cluster.guests.push(name.to_owned());
    }
    let places = running(cluster, 1)?;
    report.done(&step, &places);
    Ok(())
}

/// Waits until every guest runs. Returns where they run.
fn running(cluster: &Cluster, ask: usize) -> Result<String, CodedError> {
    let guests = cluster.until("all VMs are running", |cluster| {
        let guests = cluster.client(ask)?.get("/v1/guests")?;
        let items = guests["items"].as_array().cloned().unwrap_or_default();
        let run = items.iter().filter(|guest| guest["state"] == "running");
        Ok((run.count() == cluster.guests.len()).then_some(items))
    })?;
    let places = guests.iter().map(|guest| {
        format!(
            "{} on {}",
            text(&guest["name"]),
            text(&guest["node"]["name"])
        )
    });
    Ok(places.collect::<Vec<_>>().join(", "))
}

/// The node that a guest is placed on, and the reason.
fn explained(guest: &str, explanation: &Value) -> String {
    let nodes = explanation["nodes"].as_array();
    let chosen = nodes.into_iter().flatten();
    let mut chosen = chosen.filter(|node| node["verdict"] == "chosen");
    let Some(chosen) = chosen.next() else {
        return format!("{guest} cannot be placed on any node");
    };
    let reasons = chosen["reasons"].as_array().into_iter().flatten();
    let reasons: Vec<String> = reasons.map(text).collect();
    let (node, why) = (text(&chosen["name"]), reasons.join("; "));
    format!("{guest} is placed on {node}: {why}")
}

fn migrate(cluster: &mut Cluster, report: &mut Report) -> Result<(), CodedError> {
    let step = report.begin(
        "move a guest under load",
        "Live-migrate a VM under load",
        "Live-migrating VM db to another node while it writes to memory.",
    );
    let mut client = cluster.client(2)?;
    let db = text(&client.get("/v1/guests/db")?["id"]);
    cluster.until("db has filled its memory", |cluster| {
        Ok((cluster.canaries.progress(&db).memory_checks > 0).then_some(()))
    })?;
    let begun = change(&mut client, "/v1/guests/db/migrate", &json!({}))?;
    let id = text(&begun["id"]);
    let path = format!("/v1/migrations/{id}/progress?stale=true");
    let mut said = String::new();
    let migration = cluster.until("the migration completes", |cluster| {
        cluster.lab.sleep(PROGRESS_INTERVAL)?;
        let now = client.get(&path)?;
        let copies = now["progress"]["phase"] != "preparing" && !now["progress"].is_null();
        if copies {
            let line = receipt::progress(&now["progress"]);
            if line != said {
                report.say(line.trim());
                said = line;
            }
        }
        let over =
            now["migration"]["phase"] == "completed" || now["migration"]["phase"] == "aborted";
        Ok(over.then(|| now["migration"].clone()))
    })?;
    if migration["phase"] != "completed" {
        let text = format!("the migration failed: {}", migration["failure"]);
        return Err(CodedError::new(ErrorCode::Other, text));
    }
    let path = format!("/v1/migrations/{id}/receipt");
    let receipt = cluster.until("the migration report is available", |_| {
        client.get(&path).map(Some)
    })?;
    let blackout = find(&receipt, "blackout").and_then(|blackout| blackout["total_ms"].as_f64());
    let detail = format!(
        "{} to {}, {} ms downtime",
        text(&migration["source"]["name"]),
        text(&migration["target"]["name"]),
        blackout.map_or("?".to_owned(), |ms| format!("{ms:.1}"))
    );
    report.migration(blackout, &receipt);
    report.done(&step, &detail);
    Ok(())
}

fn migrate_disk(cluster: &mut Cluster, report: &mut Report) -> Result<(), CodedError> {
    let step = report.begin(
        "migrate a VM with its disk",
        "Live-migrate a VM with its local disk",
        "Live-migrating VM batch with its local disk while it writes, then rebooting it from the copy.",
    );
    let mut client = cluster.client(0)?;
    let path = "/v1/guests/batch";
    let id = text(&client.get(path)?["id"]);
    let writes_beyond = |count| {
        cluster.until("batch flushes writes", |cluster| {
            let flushed = cluster.canaries.progress(&id).flushed_writes;
            Ok((flushed > count).then_some(flushed))
        })
    };
    writes_beyond(0)?;
    let begun = change(&mut client, &format!("{path}/migrate"), &json!({}))?;
    let migration = cluster.until("the migration completes", |_| {
        let migration = client.get(&format!("/v1/migrations/{}", text(&begun["id"])))?;
        Ok((!migration["ended"].is_null()).then_some(migration))
    })?;
    if migration["phase"] != "completed" {
        let text = format!("the migration failed: {}", migration["failure"]);
        return Err(CodedError::new(ErrorCode::Other, text));
    }
    let flushed = writes_beyond(cluster.canaries.progress(&id).flushed_writes)?;
    let boots = cluster.canaries.progress(&id).boots;
    client.change::<()>(&Method::POST, &format!("{path}/stop?force=true"), None)?;
    cluster.until("batch has stopped", |_| {
        Ok(client.get(path)?["node"].is_null().then_some(()))
    })?;
    change(&mut client, &format!("{path}/start"), &json!({}))?;
    let lost = cluster.until("batch has read its disk", |cluster| {
        let progress = cluster.canaries.progress(&id);
        Ok((progress.boots > boots).then_some(progress.lost_writes))
    })?;
    cluster.until_all_run()?;
    let (from, to) = (
        text(&migration["source"]["name"]),
        text(&migration["target"]["name"]),
    );
    report.done(
        &step,
        &format!("{from} to {to}, {lost} of {flushed} flushed writes lost"),
    );
    Ok(())
}

fn empty(cluster: &mut Cluster, report: &mut Report) -> Result<(), CodedError> {
    let mut client = cluster.client(0)?;
    // A node that has a guest.
    let name = NODES[node_of(&mut client, "db")?];
    let step = report.begin(
        "empty a node",
        "Drain a node",
        &format!("Draining node {name} for maintenance."),
    );
    let before = guests_on(&mut client, name)?;
    let path = format!("/v1/nodes/{name}/drain");
    client.change::<()>(&Method::POST, &path, None)?;
    cluster.until("the node is drained", |_| {
        let left = guests_on(&mut client, name)?;
        Ok((left == 0).then_some(()))
    })?;
    client.change::<()>(&Method::POST, &format!("/v1/nodes/{name}/uncordon"), None)?;
    let places = running(cluster, 0)?;
    report.done(&step, &format!("{} migrated; {places}", vms(before)));
    Ok(())
}

fn guests_on(client: &mut Client, node: &str) -> Result<u64, CodedError> {
    let node = client.get(&format!("/v1/nodes/{node}"))?;
    Ok(node["guests"].as_u64().unwrap_or(0))
}

/// The index of the node that has a guest.
fn node_of(client: &mut Client, guest: &str) -> Result<usize, CodedError> {
    let found = client.get(&format!("/v1/guests/{guest}"))?;
    let name = text(&found["node"]["name"]);
    let index = NODES.iter().position(|node| **node == name);
    index.ok_or_else(|| CodedError::new(ErrorCode::Other, format!("VM {guest} is not on any node")))
}

fn lose_node(cluster: &mut Cluster, report: &mut Report) -> Result<(), CodedError> {
    // Not the node of `batch`, which is not restarted elsewhere and would be lost.
    let batch = node_of(&mut cluster.client(0)?, "batch")?;
    let victim = match node_of(&mut cluster.client(0)?, "db")? {
        node if node == batch => (node + 1) % NODES.len(),
        node => node,
    };
    let name = NODES[victim];
    let step = report.begin(
        "lose a node",
        "Fail over from a dead node",
        &format!("Simulating a failure of node {name}: killing its daemon and VMs with SIGKILL."),
    );
    let ask = cluster.other(victim);
    let lost = guests_on(&mut cluster.client(ask)?, name)?;
    cluster.lab.kill_node(victim);
    let died = Instant::now();
    let elsewhere = cluster.until("the VMs are running on other nodes", |cluster| {
        let mut client = cluster.client(ask)?;
        let guests = client.get("/v1/guests")?;
        let items = guests["items"].as_array().cloned().unwrap_or_default();
        let run = items
            .iter()
            .filter(|guest| guest["state"] == "running" && guest["node"]["name"] != name);
        Ok((run.count() == cluster.guests.len()).then(|| died.elapsed()))
    })?;
    let places = running(cluster, ask)?;
    let seconds = elsewhere.as_secs_f64();
    report.say(&places);
    report.done(
        &step,
        &format!(
            "{} failed over in {seconds:.2} s (the node lease expires first, then the disk leases)",
            vms(lost)
        ),
    );
    let step = report.begin(
        "the node returns",
        "Restart the dead node",
        &format!("Restarting node {name}."),
    );
    cluster.lab.start(victim)?;
    cluster.until("the node is ready", |cluster| {
        let node = cluster.client(ask)?.get(&format!("/v1/nodes/{name}"))?;
        Ok((node["state"] == "ready").then_some(()))
    })?;
    report.done(&step, "the node is ready and runs none of its former VMs");
    Ok(())
}

fn lose_daemon(cluster: &mut Cluster, report: &mut Report) -> Result<(), CodedError> {
    let victim = node_of(&mut cluster.client(0)?, "batch")?;
    let name = NODES[victim];
    let step = report.begin(
        "lose a daemon",
        "Kill and restart a daemon",
        &format!("Killing only the daemon on node {name}, then restarting it."),
    );
    let before = cluster.vm_processes(victim);
    cluster.lab.kill_daemon(victim);
    thread::sleep(Duration::from_millis(500));
    cluster.lab.start(victim)?;
    let places = running(cluster, victim)?;
    let after = cluster.vm_processes(victim);
    report.say(&places);
    if before != after {
        let text = format!("the VM process IDs changed from {before:?} to {after:?}");
        return Err(CodedError::new(ErrorCode::Other, text));
    }
    let checks = cluster.canaries.total().memory_checks;
    cluster.until("a VM has verified its memory again", |cluster| {
        Ok((cluster.canaries.total().memory_checks > checks).then_some(()))
    })?;
    report.done(&step, &format!("{} kept running", vms(after.len() as u64)));
    Ok(())
}

fn change(client: &mut Client, path: &str, document: &Value) -> Result<Value, CodedError> {
    client.change(&Method::POST, path, Some(document))
}

/// A number of VMs, such as `1 VM` or `2 VMs`.
fn vms(count: u64) -> String {
    match count {
        1 => "1 VM".to_owned(),
        _ => format!("{count} VMs"),
    }
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

/// The first field of that name, wherever it is.
fn find<'a>(document: &'a Value, name: &str) -> Option<&'a Value> {
    let fields = document.as_object()?;
    fields
        .get(name)
        .filter(|found| !found.is_null())
        .or_else(|| fields.values().find_map(|field| find(field, name)))
}
