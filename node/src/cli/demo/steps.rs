//! The steps of the demo, in order.

use std::thread;
use std::time::{Duration, Instant};

use godwit_client::Client;
use godwit_lab::SHARED_POOL;
use godwit_proto::api::{
    CreateGuest, CreateVolume, Explanation, Failover, Guest, GuestState, MigrateGuest, Migration,
    MigrationPhase, Named, NewDisk, Node, NodeState, ReplicationState, StartDrain, StartGuest,
    VerdictKind, Volume,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use serde_json::Value;

use super::cluster::{Cluster, NODES};
use super::report::Report;
use super::standby;
use crate::cli::vm::receipt;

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
    super::hang::hang(cluster, report)?;
    place(cluster, report)?;
    migrate(cluster, report)?;
    migrate_disk(cluster, report)?;
    empty(cluster, report)?;
    lose_node(cluster, report)?;
    lose_daemon(cluster, report)?;
    super::crowd::crowd(cluster, report)?;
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
    let leader = name_of(status.leader.as_ref());
    report.done(&step, &format!("3 nodes, 3 voters, leader {leader}"));
    Ok(())
}

fn place(cluster: &mut Cluster, report: &mut Report) -> Result<(), CodedError> {
    let step = report.begin(
        "place four guests",
        "Create four VMs",
        "Creating four VMs: two with shared disks, db with a replicated disk, and batch with a local disk.",
    );
    let guests = [
        ("web-1", Failover::Restart { priority: 10 }),
        ("web-2", Failover::Restart { priority: 10 }),
        ("db", Failover::Restart { priority: 50 }),
        ("batch", Failover::Never),
    ];
    let client = cluster.client(1);
    for (name, failover) in guests {
        // Only a VM with a shared or replicated disk can restart on another node.
        let (pool, node, replicas) = match name {
            "batch" => ("default", Some(NODES[0].into()), None),
            "db" => ("default", Some(NODES[1].into()), Some(2)),
            _ => (SHARED_POOL, None, None),
        };
        let volume = CreateVolume {
            node,
            replicas,
            ..CreateVolume::new(name, pool, 16 << 20)
        };
        client.create(&volume).wait()?;
        let mut guest = CreateGuest {
            disks: vec![NewDisk::new(name)],
            memory_bytes: 128 << 20,
            failover,
            ..CreateGuest::new(name)
        };
        guest.boot.cmdline = Some(if name == "db" { BUSY } else { LIGHT }.into());
        report.say(&explained(name, &client.explain_new_guest(&guest).wait()?));
        client.create(&guest).wait()?;
        cluster.guests.push(name.to_owned());
    }
    let places = running(cluster, 1)?;
    until_db_is_in_sync(cluster, 1)?;
    report.done(&step, &places);
    Ok(())
}

/// Waits until every guest runs. Returns where they run.
fn running(cluster: &Cluster, ask: usize) -> Result<String, CodedError> {
    let guests = cluster.until("all VMs are running", |cluster| {
        let guests = cluster.client(ask).list::<Guest>().wait()?.items;
        let run = guests
            .iter()
            .filter(|guest| guest.state == GuestState::Running);
        Ok((run.count() == cluster.guests.len()).then_some(guests))
    })?;
    let places = guests
        .iter()
        .map(|guest| format!("{} on {}", guest.name, name_of(guest.node.as_ref())));
    Ok(places.collect::<Vec<_>>().join(", "))
}

fn until_db_is_in_sync(cluster: &Cluster, ask: usize) -> Result<(), CodedError> {
    cluster.until("the replicas of db are in sync", |cluster| {
        Ok(is_in_sync(&cluster.client(ask), "db")?.then_some(()))
    })
}

pub(super) fn is_in_sync(client: &Client, volume: &str) -> Result<bool, CodedError> {
    let replication = client.show::<Volume>(volume).wait()?.replication;
    Ok(replication.is_some_and(|found| found.state == ReplicationState::InSync))
}

/// Migrates a VM to the node that the scheduler chooses.
fn migrate_away(cluster: &Cluster, vm: &str) -> Result<Migration, CodedError> {
    let client = cluster.client(0);
    let begun = client.migrate_guest(vm, &MigrateGuest::default()).wait()?;
    let migration = cluster.until("the migration completes", |_| {
        let migration = client.show::<Migration>(&begun.id).wait()?;
        Ok(migration.ended.is_some().then_some(migration))
    })?;
    require_completed(&migration)?;
    Ok(migration)
}

/// The node that a guest is placed on, and the reason.
fn explained(guest: &str, explanation: &Explanation) -> String {
    let mut nodes = explanation.nodes.iter();
    match nodes.find(|node| node.verdict == VerdictKind::Chosen) {
        Some(node) => format!(
            "{guest} is placed on {}: {}",
            node.name,
            node.reasons.join("; ")
        ),
        None => format!("{guest} cannot be placed on any node"),
    }
}

fn migrate(cluster: &mut Cluster, report: &mut Report) -> Result<(), CodedError> {
    let step = report.begin(
        "move a guest under load",
        "Live-migrate a VM under load",
        "Live-migrating VM db to another node while it writes to memory.",
    );
    let client = cluster.client(2);
    let db = client.show::<Guest>("db").wait()?.id;
    cluster.until("db has filled its memory", |cluster| {
        Ok((cluster.canaries.progress(&db).memory_checks > 0).then_some(()))
    })?;
    let id = client
        .migrate_guest("db", &MigrateGuest::default())
        .wait()?
        .id;
    let mut said = String::new();
    let migration = cluster.until("the migration completes", |cluster| {
        cluster.lab.sleep(PROGRESS_INTERVAL)?;
        let now = client.migration_progress(&id).stale(true).wait()?;
        if let Some(progress) = now.progress.filter(|sample| sample["phase"] != "preparing") {
            let line = receipt::progress(&progress);
            if line != said {
                report.say(line.trim());
                said = line;
            }
        }
        Ok(now.migration.phase.is_finished().then_some(now.migration))
    })?;
    require_completed(&migration)?;
    let receipt = cluster.until("the migration report is available", |_| {
        Ok(Some(client.migration_report(&id).wait()?))
    })?;
    let blackout = find(&receipt, "blackout").and_then(|blackout| blackout["total_ms"].as_f64());
    let detail = format!(
        "{} to {}, {} ms downtime",
        migration.source.name,
        migration.target.name,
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
    let client = cluster.client(0);
    let id = client.show::<Guest>("batch").wait()?.id;
    let writes_beyond = |count| {
        cluster.until("batch flushes writes", |cluster| {
            let flushed = cluster.canaries.progress(&id).flushed_writes;
            Ok((flushed > count).then_some(flushed))
        })
    };
    writes_beyond(0)?;
    let migration = migrate_away(cluster, &id)?;
    let flushed = writes_beyond(cluster.canaries.progress(&id).flushed_writes)?;
    let boots = cluster.canaries.progress(&id).boots;
    cluster.force_off(&client, &id, "batch has stopped")?;
    client.start_guest(&id, &StartGuest::default()).wait()?;
    let lost = cluster.until("batch has read its disk", |cluster| {
        let progress = cluster.canaries.progress(&id);
        Ok((progress.boots > boots).then_some(progress.lost_writes))
    })?;
    cluster.until_all_run()?;
    let (from, to) = (migration.source.name, migration.target.name);
    report.done(
        &step,
        &format!("{from} to {to}, {lost} of {flushed} flushed writes lost"),
    );
    Ok(())
}

fn empty(cluster: &mut Cluster, report: &mut Report) -> Result<(), CodedError> {
    let client = cluster.client(0);
    // A node that has a guest.
    let name = NODES[node_of(&client, "db")?];
    let step = report.begin(
        "empty a node",
        "Drain a node",
        &format!("Draining node {name} for maintenance."),
    );
    let before = guests_on(&client, name)?;
    client.drain_node(name, &StartDrain::default()).wait()?;
    cluster.until("the node is drained", |_| {
        let left = guests_on(&client, name)?;
        Ok((left == 0).then_some(()))
    })?;
    client.uncordon_node(name).wait()?;
    let places = running(cluster, 0)?;
    report.done(&step, &format!("{} migrated; {places}", vms(before)));
    Ok(())
}

fn guests_on(client: &Client, node: &str) -> Result<u64, CodedError> {
    Ok(client.show::<Node>(node).wait()?.guests)
}

/// The index of the node that has a guest.
pub(super) fn node_of(client: &Client, guest: &str) -> Result<usize, CodedError> {
    let found = client.show::<Guest>(guest).wait()?;
    let name = name_of(found.node.as_ref());
    let index = NODES.iter().position(|node| *node == name);
    index.ok_or_else(|| CodedError::new(ErrorCode::Other, format!("VM {guest} is not on any node")))
}

fn lose_node(cluster: &mut Cluster, report: &mut Report) -> Result<(), CodedError> {
    let victim = node_of(&cluster.client(0), "db")?;
    // It has no failover, and would be down until the node returns.
    if node_of(&cluster.client(0), "batch")? == victim {
        let target = migrate_away(cluster, "batch")?.target.name;
        report.say(&format!("batch migrated to {target}, away from db"));
    }
    let name = NODES[victim];
    let step = report.begin(
        "lose a node",
        "Fail over from a dead node",
        &format!("Simulating a failure of node {name}, which runs db: killing all its processes with SIGKILL."),
    );
    let ledger = standby::create(cluster, name, report)?;
    until_db_is_in_sync(cluster, 0)?;
    let ask = cluster.other(victim);
    let lost = guests_on(&cluster.client(ask), name)?;
    let id = cluster.client(ask).show::<Guest>("db").wait()?.id;
    cluster.lab.kill_node(victim);
    let (died, before) = (Instant::now(), cluster.canaries.progress(&id));
    let takeover = standby::outcome(cluster, &ledger, name, report)?;
    report.say(&takeover);
    let lost_writes = cluster.until("db has read its replica", |cluster| {
        let progress = cluster.canaries.progress(&id);
        Ok((progress.boots > before.boots).then_some(progress.lost_writes))
    })?;
    let (db_seconds, flushed) = (died.elapsed().as_secs_f64(), before.flushed_writes);
    let elsewhere = cluster.until("the VMs are running on other nodes", |cluster| {
        let guests = cluster.client(ask).list::<Guest>().wait()?.items;
        let run = guests
            .iter()
            .filter(|vm| vm.state == GuestState::Running && name_of(vm.node.as_ref()) != name);
        Ok((run.count() == cluster.guests.len()).then(|| died.elapsed()))
    })?;
    let places = running(cluster, ask)?;
    let seconds = elsewhere.as_secs_f64();
    report.say(&places);
    report.done(
        &step,
        &format!(
            "{} failed over in {seconds:.2} s; db booted from its replica after {db_seconds:.2} s, \
             {lost_writes} of {flushed} flushed writes lost; {takeover}",
            vms(lost)
        ),
    );
    standby::delete(cluster, ask)?;
    let step = report.begin(
        "the node returns",
        "Restart the dead node",
        &format!("Restarting node {name}."),
    );
    cluster.lab.start(victim)?;
    cluster.until("the node is ready", |cluster| {
        let node = cluster.client(ask).show::<Node>(name).wait()?;
        Ok((node.state == NodeState::Ready).then_some(()))
    })?;
    until_db_is_in_sync(cluster, ask)?;
    report.done(
        &step,
        "the node is ready, runs none of its former VMs, and has resynced its replica",
    );
    Ok(())
}

fn lose_daemon(cluster: &mut Cluster, report: &mut Report) -> Result<(), CodedError> {
    let victim = node_of(&cluster.client(0), "batch")?;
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

fn require_completed(migration: &Migration) -> Result<(), CodedError> {
    if migration.phase == MigrationPhase::Completed {
        return Ok(());
    }
    let reason = migration.failure.as_ref().map_or("", |it| &it.message);
    let text = format!("the migration failed: {reason}");
    Err(CodedError::new(ErrorCode::Other, text))
}

/// A number of VMs, such as `1 VM` or `2 VMs`.
fn vms(count: u64) -> String {
    match count {
        1 => "1 VM".to_owned(),
        _ => format!("{count} VMs"),
    }
}

fn name_of(node: Option<&Named>) -> &str {
    node.map_or("", |node| &node.name)
}

/// The first field of that name, wherever it is.
fn find<'a>(document: &'a Value, name: &str) -> Option<&'a Value> {
    let fields = document.as_object()?;
    fields
        .get(name)
        .filter(|found| !found.is_null())
        .or_else(|| fields.values().find_map(|field| find(field, name)))
}
