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
        "guest.disks.0.volume": "red/lost-root", "disks.0.original": {"id": UUID, "name": "red/root"},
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
        (
            json!({"guest.disks.0.volume": "red/data"}),
            "volume red/data",
        ),
        (
            json!({"guest.disks.0.volume": "blue/new"}),
            "volume blue/new",
        ),
        (json!({"guest.disks.0.volume": "red/A.b"}), "volume red/A.b"),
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

const RESTORE: &str = "/v1/backup-targets/offsite/restore";
const DB: &str = "/v1/guests/red%2Fdb";

/// The teams' cluster, in which no job is queued for `red/db`.
async fn idle_world() -> World {
    let world = World::with_teams().await;
    world
        .post_empty("/v1/jobs/red%2Fsnapshot-db/cancel")
        .await
        .ok();
    world
}

#[tokio::test]
async fn a_restore_in_place_returns_the_hardware_and_keeps_the_identity() {
    let world = idle_world().await;
    {
        let mut backups = world.fake.backups.lock().unwrap();
        let saved = &mut backups.get_mut(&backup_id(1)).unwrap().1.guest;
        (saved.vcpus, saved.labels) = (2, [("old".into(), "label".into())].into());
        saved.disks[0].slot = Some(4);
        let nic = &mut saved.networks[0];
        (nic.network, nic.mac, nic.slot) = ("gone".into(), None, Some(9));
    }
    let before = world.get(DB).await.ok();
    let member = world.member("operator").await;
    let exists = member.post(RESTORE, json!({"backup": backup_id(1)})).await;
    assert!(exists.body.to_string().contains("--replace"));
    let request = json!({"backup": backup_id(1), "replace": true});
    let job = member.post(RESTORE, request).await.ok();
    let id = job["id"].as_str().unwrap();
    world.run_job(id.parse().unwrap());

    let after = world.get(DB).await.ok();
    for kept in [
        "/id",
        "/labels",
        "/intent",
        "/disks/0/volume",
        "/networks/0/network",
        "/networks/0/mac",
    ] {
        assert_eq!(after.pointer(kept), before.pointer(kept), "{kept}");
    }
    let restored = ["/vcpus", "/disks/0/slot", "/networks/0/slot"];
    assert_eq!(
        restored.map(|path| after.pointer(path).and_then(Value::as_u64)),
        [2, 4, 9].map(Some)
    );
    let notes = member.get(&format!("/v1/jobs/{id}")).await.ok()["result"]["notes"].to_string();
    assert!(
        notes.contains("(vcpus)") && !notes.contains("another VM"),
        "{notes}"
    );
}

#[tokio::test]
async fn a_restore_in_place_does_not_overwrite_a_volume_that_has_taken_the_id_of_a_disk() {
    let world = idle_world().await;
    let id = world.get(DB).await.ok()["id"].as_str().map(str::to_owned);
    {
        let mut backups = world.fake.backups.lock().unwrap();
        let saved = &mut backups.get_mut(&backup_id(1)).unwrap().1;
        (saved.id, saved.guest.disks[0].volume) = (id, "red/removed".into());
    }
    let request = json!({"backup": backup_id(1), "replace": true});
    let response = world.post(RESTORE, request).await;
    assert_eq!(response.status, 409, "{}", response.body);
    assert!(response.body.to_string().contains("vm disk remove red/db"));
}

#[tokio::test]
async fn a_restore_in_place_stays_within_its_project_and_its_quota() {
    let world = idle_world().await;
    let (member, viewer) = (world.member("operator").await, world.member("viewer").await);
    for (caller, backup, mut request, status) in [
        (&member, 2, json!({"name": "red/db"}), 404),
        (&member, 1, json!({"name": "blue/hidden-db"}), 403),
        (&world, 2, json!({"name": "red/db"}), 400),
        (&world, 1, json!({"name": "blue/hidden-db"}), 400),
        (&viewer, 1, json!({}), 403),
        (&member, 1, json!({"name": "absent"}), 404),
        (&member, 1, json!({"isolated": true}), 400),
    ] {
        (request["backup"], request["replace"]) = (backup_id(backup).into(), true.into());
        let response = caller.post(RESTORE, request.clone()).await;
        assert_eq!(response.status, status, "{request}: {}", response.body);
    }
    // The old and the new disks exist together for a while.
    let used = world.get("/v1/projects/red").await.ok()["used"]["disk_bytes"].clone();
    world
        .put("/v1/projects/red/quota", json!({"disk_bytes": used}))
        .await
        .ok();
    let response = member
        .post(RESTORE, json!({"backup": backup_id(1), "replace": true}))
        .await;
    assert!(
        response.body.to_string().contains("quota"),
        "{}",
        response.body
    );
}

#[tokio::test]
async fn the_description_of_a_snapshot_is_one_line_of_text() {
    let world = idle_world().await;
    let path = format!("{DB}/snapshots");
    for text in ["a\nb".to_owned(), "\u{1b}[2J".into(), "x".repeat(5000)] {
        let request = json!({"name": "noted", "description": text});
        assert_eq!(world.post(&path, request).await.status, 400);
    }
    let text = "<b>before</b> the \"upgrade\"";
    let job = world
        .post(&path, json!({"name": "noted", "description": text}))
        .await
        .ok();
    world.run_job(job["id"].as_str().unwrap().parse().unwrap());
    let shown = world.get("/v1/snapshots/red%2Fdb.noted").await.ok();
    assert_eq!(shown["description"], text);
}
