//! Formats the state of replicas for people.

use godwit_proto::api::{
    DataUsageList, DiskCopy, Failover, Guest, Replica, ReplicaState, Replication, ReplicationState,
    Volume,
};
use godwit_system::size::bytes;

use crate::cli::common::session::Session;
use crate::cli::common::table::Facts;
use crate::cli::common::text::{age, assessment, confirmed, names, sign};

/// The state of a volume in one line, such as `1/2 resyncing (40%)`.
pub(crate) fn summary(found: &Replication) -> String {
    let mut text = format!(
        "{}/{} {}",
        found.in_sync_nodes(),
        found.wanted,
        found.state.name()
    );
    text = confirmed(&text, found.unconfirmed_since);
    if let Some(pool) = &found.moving_to {
        text += &format!(", moving to pool {}", pool.name);
    } else if found.state == ReplicationState::InSync && found.resync_percent().is_some() {
        text += ", copying";
    }
    if let Some(percent) = found.resync_percent() {
        text += &format!(" ({percent}%)");
    }
    if found.scrub_conflict_bytes > 0 {
        text += &format!(", conflict in {}", bytes(found.scrub_conflict_bytes));
    }
    if found.scrub_damaged_bytes > 0 {
        text += ", damaged";
    }
    // A scrub stays requested while there is nothing to compare.
    if found.scrubbing && (found.in_sync_nodes() > 1 || found.replicas.len() == 1) {
        text += ", scrubbing";
    }
    text
}

/// Where a scrub has found damage that it could not repair.
pub(crate) fn damage(found: &Replication) -> Option<String> {
    let (size, offset) = (bytes(found.scrub_damaged_bytes), found.scrub_damage_offset?);
    let ago = age(found.scrub_damage_found?);
    Some(format!(
        "within {size}, starting at offset {offset}, last found {ago} ago"
    ))
}

/// What to do about a damaged volume.
pub(crate) fn damage_fix(volume: &Volume) -> String {
    // A resync sets an intact replica aside if the primary fails its digest.
    let hint = match volume.retained.is_empty() {
        true => "",
        false => "; a copy in `godwit volume retained list` may be intact",
    };
    format!(
        "check the disk, restore or verify the data, then run `godwit volume clear-damage {}`{hint}",
        volume.name
    )
}

/// One replica in one line.
pub(crate) fn describe(replica: &Replica) -> String {
    let role = match (replica.primary, replica.prepared) {
        (true, _) => " (primary)",
        (false, true) => " (for a prepared drain)",
        (false, false) => "",
    };
    let detail = match replica.resync_percent {
        Some(percent) => format!(", {percent}%, {} transferred", bytes(replica.resync_bytes)),
        None if replica.state == ReplicaState::Stale => format!(" for {}", age(replica.since)),
        None => String::new(),
    };
    let message = replica
        .message
        .as_ref()
        .map_or_else(String::new, |text| format!(": {text}"));
    let sharing = match &replica.sharing_error {
        Some(error) => format!("; it cannot share blocks with related disks: {error}"),
        None if replica.sharing_pending => "; sharing blocks with related disks".into(),
        None => String::new(),
    };
    format!(
        "node {}, pool {}{role}: {}{detail}{message}{sharing}",
        replica.node.name,
        replica.pool.name,
        confirmed(&sign(&replica.state), replica.unconfirmed_since)
    )
}

/// The output of `volume show`.
pub(crate) fn facts(volume: &Volume, usage: Option<&DataUsageList>) -> String {
    let mut facts = Facts::default()
        .add("name", &volume.name)
        .add("id", &volume.id)
        .add_some("file", volume.file_id.clone())
        .add("size", bytes(volume.size_bytes))
        .add("pool", &volume.pool.name)
        .add("node", volume.node.as_ref().map_or("", |node| &node.name))
        .add_some(
            "backup",
            volume
                .backup
                .as_ref()
                .map(|it| format!("{} of {:.8}, read-only", it.disk, it.backup)),
        )
        .add("vm", volume.attached.as_ref().map_or("", |vm| &vm.name))
        .add("state", if volume.deleting { "being deleted" } else { "" })
        .add_some("warning", volume.in_doubt.as_ref().map(|it| &it.message));
    if let Some(found) = &volume.replication {
        let replicas: Vec<_> = found.replicas.iter().map(describe).collect();
        let scrub = found.scrubbed.map(|at| {
            format!(
                "{} ago, repaired {}, verified {} against digests",
                age(at),
                bytes(found.scrub_repaired_bytes),
                bytes(found.scrub_verified_bytes)
            )
        });
        let damage = damage(found).map(|place| format!("{place}\n{}", damage_fix(volume)));
        facts = facts
            .add("state", summary(found))
            .add("replicas", replicas.join("\n"))
            .add_some(
                "digests",
                usage
                    .and_then(|it| it.covered_percent)
                    .map(|percent| format!("{percent}% of the data")),
            )
            .add_some("last scrub", scrub)
            .add_some("damage", damage);
    }
    facts
        .add("retained copies", names(&volume.retained, "\n"))
        .add("created", volume.created.to_string())
        .to_string()
}

/// Which files have the current data after `volume delete --keep-image`. Empty unless there are several.
pub(crate) fn kept_copies(volume: &Volume) -> String {
    let replication = volume.replication.iter();
    let several = replication.filter(|found| found.replicas.len() > 1);
    let copies = several.flat_map(|found| &found.replicas).map(|replica| {
        let state = match replica.state {
            ReplicaState::InSync => "current",
            ReplicaState::Offline if replica.primary => "current, but offline",
            _ => "possibly outdated or partial",
        };
        format!(
            "; the copy on node {} in pool {} is {state}",
            replica.node.name, replica.pool.name
        )
    });
    copies.collect()
}

/// Whether a VM would survive the loss of its node.
pub(crate) fn protection(guest: &Guest) -> String {
    let Some(found) = &guest.protection else {
        return String::new();
    };
    match (&found.summary, &found.reason) {
        (Some(summary), _) => assessment(summary),
        // An older daemon.
        (None, Some(reason)) => format!("no: {reason}"),
        (None, None) => "yes".into(),
    }
}

/// Reports that failover does not work until the first copy of a VM's disks is complete.
pub(crate) fn report_pending_protection(session: &Session, guest: &Guest) {
    let disks = guest.disks.iter();
    let mut volumes = disks.filter_map(|disk| disk.replication.as_ref());
    if guest.failover != Failover::Never && volumes.any(|found| found.in_sync_nodes() < 2) {
        let name = &guest.name;
        session.say(&format!(
            "VM {name} is protected against the loss of its node once its disks are in sync on a second node; `godwit vm show {name}` shows the progress"
        ));
    }
}

/// The first phase of a migration with local disks.
pub(crate) fn disk_copy(copy: DiskCopy) -> String {
    format!(
        "copying disks, {}%, {} sent",
        copy.percent,
        bytes(copy.sent_bytes)
    )
}
