//! Each part of a VM's definition comes back from a backup, or a warning names it.

use godwit_proto::api::VmDefinition;
use serde_json::{Value, json};

use super::World;
use super::teams::backup_id;

const UUID: &str = "01234567-89ab-cdef-0123-456789abcdef";

/// Restores the lost VM `red/lost` with `changes` to its definition. Returns both definitions, and the warnings.
async fn restore(
    changes: &Value,
    mut request: Value,
    as_member: bool,
) -> (VmDefinition, VmDefinition, String) {
    let world = World::with_teams().await;
    world
        .post("/v1/networks", json!({"name": "wan", "bridge": "br9"}))
        .await
        .ok();
    let group = json!({"name": "red/inner", "guests": {"a": "b", "zone": "inner"}, "rules": []});
    world.post("/v1/security-groups", group).await.ok();
    let before = {
        let mut backups = world.fake.backups.lock().unwrap();
        let stored = &mut backups.get_mut(&backup_id(1)).unwrap().1;
        (stored.guest.name, stored.id) = ("red/lost".into(), Some(UUID.into()));
        stored.guest.disks[0].volume = "red/lost-disk0".into();
        // The addresses of the other VMs are random.
        let state = world.fake.state();
        let is_free = |number: &u8| {
            state
                .guests()
                .flat_map(|vm| &vm.template.networks)
                .all(|nic| nic.mac[5] != *number)
        };
        stored.guest.networks[0].mac = Some(format!(
            "52:54:00:00:00:{:02x}",
            (9..20).find(is_free).unwrap()
        ));
        let mut document = json!(stored);
        for (path, value) in changes.as_object().unwrap() {
            *path
                .split('.')
                .fold(&mut document, |at, key| match key.parse::<usize>() {
                    Ok(index) => &mut at[index],
                    Err(_) => &mut at[key],
                }) = value.clone();
        }
        *stored = serde_json::from_value(document).unwrap();
        stored.clone()
    };
    let world = if as_member {
        world.member("operator").await
    } else {
        world
    };
    request["backup"] = backup_id(1).into();
    let job = world
        .post("/v1/backup-targets/offsite/restore", request)
        .await
        .ok();
    let id = job["id"].as_str().unwrap();
    world.run_job(id.parse().unwrap());
    let notes = world.get(&format!("/v1/jobs/{id}")).await.ok()["result"]["notes"].to_string();
    let state = world.fake.state();
    let guest = state.guest_named("red/lost").unwrap();
    let after = crate::definition(&state, guest, &guest.template);
    (before, after, notes)
}

#[tokio::test]
async fn a_restore_returns_every_setting() {
    let changes = json!({
        "delete_protection": true, "guest.vcpus": 2, "guest.guest_agent": true, "guest.queues": 2, "guest.hardware.max_vcpus": 3,
        "guest.labels": {"publish-tcp-8080": "80", "ssh-user": "me", "stop-grace": "9", "image": "base", "tier": "db"},
        "guest.tuning": {"pinned": true, "start_priority": 9, "cpu_weight": 300, "disk_iops": 50},
        "guest.networks.0.anti_spoofing": false, "guest.disks.0.read_only": true,
        "disks.0.original": {"id": UUID, "name": "red/root"},
        "guest.failover": {"restart": {}}, "standby": true,
    });
    let (mut before, after, notes) = restore(&changes, json!({}), false).await;
    before.guest.hardware.uuid = std::mem::replace(&mut before.id, after.id.clone());
    assert_eq!(after, before);
    assert!(
        !notes.contains("restored") && !notes.contains("left out"),
        "{notes}"
    );
}

#[tokio::test]
async fn a_restore_names_what_it_cannot_return() {
    for (path, value, warning, nics) in [
        (
            "guest.labels",
            json!({"publish-tcp-8080": "80"}),
            "published port 8080:80",
            1,
        ),
        ("guest.labels", json!({"a": "b"}), "label a=b", 1),
        (
            "guest.labels",
            json!({"a": "b", "zone": "inner"}),
            "the NICs are not",
            0,
        ),
        ("guest.tuning.start_priority", json!(9), "start priority", 1),
        ("guest.tuning.pinned", json!(true), "pinning", 1),
        ("guest.tuning.cpu_weight", json!(900), "CPU weight", 1),
        (
            "guest.boot.kernel",
            json!("/boot/linux"),
            "boots without",
            1,
        ),
        (
            "guest.networks.0.anti_spoofing",
            json!(false),
            "anti-spoofing",
            1,
        ),
        (
            "guest.networks.0.network",
            json!("wan"),
            "net0 on network wan",
            0,
        ),
        (
            "guest.networks.0.mac",
            json!("52:54:00:00:00:00"),
            "MAC address",
            1,
        ),
        (
            "guest.disks.0.volume",
            json!("red/old"),
            "volume red/old",
            1,
        ),
        (
            "guest.node_selector",
            json!({"disk": "none"}),
            "no node can run",
            1,
        ),
        (
            "security_groups.gone",
            json!(["tcp:1\n"]),
            "group gone no longer",
            1,
        ),
        ("security_groups.ssh", json!([]), "ssh has other rules", 1),
        (
            "placement_rules",
            json!(["hidden-rule"]),
            "a placement rule",
            1,
        ),
        (
            "cpu_baseline",
            json!({"vendor": "other", "features": ["rare"]}),
            "loses rare",
            1,
        ),
        ("had_pending_change", json!(true), "pending", 1),
        ("disks.0.damage", json!([0, 4096]), "damaged", 1),
    ] {
        let (_, after, notes) = restore(&json!({path: value}), json!({}), true).await;
        assert!(
            notes.contains(warning) && !notes.contains("hidden"),
            "{path}: {notes}"
        );
        assert_eq!(after.guest.networks.len(), nics, "{path}");
        assert_eq!(after.guest.hardware.uuid.as_deref(), Some(UUID));
    }
}

#[tokio::test]
async fn another_network_replaces_only_the_missing_ones_if_there_are_any() {
    for (second, expected) in [("gone", ["nat", "wan"]), ("nat", ["wan", "wan"])] {
        let changes = json!({"guest.networks": [{"network": "nat"}, {"network": second}]});
        let (_, after, notes) = restore(&changes, json!({"network": "wan"}), false).await;
        let networks = after.guest.networks.iter().map(|nic| &nic.network);
        assert!(networks.eq(expected));
        assert!(notes.contains(&format!("instead of {second}")), "{notes}");
    }
}
