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
        .create("networks", json!({"name": "wan", "bridge": "br9"}))
        .await;
    let group = json!({"name": "red/inner", "guests": {"a": "b", "zone": "inner"}, "rules": []});
    world.create("security-groups", group).await;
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
async fn a_restore_raises_memory_that_is_too_small_for_the_firmware() {
    let changes = json!({"guest.firmware": "auto", "guest.memory_bytes": 64 << 20});
    let (_, after, notes) = restore(&changes, json!({}), false).await;
    assert_eq!(after.guest.memory_bytes, 128 << 20);
    assert!(notes.contains("raised to 128 MiB"), "{notes}");
}

#[tokio::test]
async fn a_restore_names_what_it_cannot_return() {
    let with_nic = vec![
        (
            json!({"guest.labels": {"publish-tcp-8080": "80"}}),
            "published port 8080:80",
        ),
        (json!({"guest.labels": {"a": "b"}}), "label a=b"),
        (json!({"guest.tuning.start_priority": 9}), "start priority"),
        (json!({"guest.tuning.pinned": true}), "pinning"),
        (json!({"guest.tuning.cpu_weight": 900}), "CPU weight"),
        (json!({"guest.boot.kernel": "/boot/linux"}), "boots without"),
        (
            json!({"guest.networks.0.anti_spoofing": false}),
            "anti-spoofing",
        ),
        (
            json!({"guest.networks.0.mac": "52:54:00:00:00:00"}),
            "MAC address",
        ),
        (json!({"guest.disks.0.volume": "red/old"}), "volume red/old"),
        (
            json!({"guest.node_selector": {"disk": "none"}}),
            "no node can run",
        ),
        (
            json!({"security_groups.gone": ["tcp:1\n"]}),
            "group gone no longer",
        ),
        (json!({"security_groups.ssh": []}), "ssh has other rules"),
        (
            json!({"placement_rules": ["hidden-rule"]}),
            "a placement rule",
        ),
        (
            json!({"cpu_baseline": {"vendor": "other", "features": ["rare"]}}),
            "loses rare",
        ),
        (json!({"had_pending_change": true}), "pending"),
        (json!({"disks.0.damage": [0, 4096]}), "damaged"),
    ];
    let without_nic = vec![
        (
            json!({"guest.labels": {"a": "b", "zone": "inner"}}),
            "the NICs are not",
        ),
        (
            json!({"guest.networks.0.network": "wan"}),
            "net0 on network wan",
        ),
    ];
    for (nics, cases) in [(1, with_nic), (0, without_nic)] {
        for (changes, warning) in cases {
            let (_, after, notes) = restore(&changes, json!({}), true).await;
            assert!(notes.contains(warning), "{changes}: {notes}");
            assert!(!notes.contains("hidden"), "{changes}: {notes}");
            assert_eq!(after.guest.networks.len(), nics, "{changes}");
            assert_eq!(after.guest.hardware.uuid.as_deref(), Some(UUID));
        }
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
