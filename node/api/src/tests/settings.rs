//! One request changes any set of a VM's settings, or none.

use godwit_proto::cluster::{FeatureLevel, ObservedState};
use godwit_proto::codes::ErrorCode::{self, Conflict, QuotaExceeded, RequestInvalid};
use godwit_proto::settings::{CLUSTER, Kind, Setting, Values};
use serde_json::{Value, json};

use super::{Answer, World};

const SETTINGS: &str = "/v1/guests/db/settings";

impl World {
    async fn configure(&self, values: Value) -> Answer {
        self.patch(SETTINGS, values).await
    }

    async fn settings(&self) -> Value {
        self.get(SETTINGS).await.ok()
    }

    /// A cluster at `level` with the VM `db`.
    async fn with_vm(level: FeatureLevel, start: bool) -> Self {
        let world = Self::at_level(level);
        let vm = json!({"name": "db", "start": start});
        world.create("guests", vm).await;
        if start {
            world.fake.report("db", ObservedState::Running);
        }
        world
    }
}

impl Answer {
    #[track_caller]
    fn has_code(&self, code: ErrorCode) -> &Self {
        assert_eq!(self.code(), u64::from(code.exit_code()), "{self:?}");
        self
    }
}

#[tokio::test]
async fn a_new_vm_has_the_declared_defaults() {
    let world = World::with_vm(FeatureLevel::SUPPORTED, false).await;
    let shown = Values::of(&world.settings().await);
    for setting in Setting::of_vms().filter(|one| !one.default.is_empty()) {
        assert_eq!(
            shown.get(setting.name),
            Some(&setting.default_value()),
            "{}",
            setting.name
        );
    }
}

#[tokio::test]
async fn every_cluster_setting_is_declared_with_the_range_that_the_cluster_accepts() {
    let world = World::with_vm(FeatureLevel::SUPPORTED, false).await;
    let document = crate::openapi::document();
    let fields = document["components"]["schemas"]["Configure"]["properties"].as_object();
    for name in fields.unwrap().keys().filter(|name| *name != "revision") {
        let declares = |one: &Setting| one.name.split('.').next() == Some(name);
        assert!(CLUSTER.iter().any(declares), "{name}");
    }
    for setting in CLUSTER {
        let Kind::Number { min, max, zero, .. } = setting.kind else {
            continue;
        };
        for number in [0, min - 1, min, max, max + 1] {
            // Each end of the lease's ranges needs the same end of the other.
            let lease = match number <= min {
                true => json!({"duration_ms": 1000, "renew_ms": 100}),
                false => json!({"duration_ms": 600_000, "renew_ms": 100}),
            };
            let overcommit = json!({"cpu_permille": 1000, "memory_permille": 1000});
            let mut request = Values::of(&json!({"lease": lease, "overcommit": overcommit}));
            request.insert(setting.name, number.into());
            let body = json!(request);
            let answer = world.change_settings(body.clone()).await;
            let is_valid = (min..=max).contains(&number) || number == 0 && !zero.is_empty();
            assert_eq!(answer.status.is_success(), is_valid, "{body}: {answer:?}");
        }
    }
}

#[tokio::test]
async fn a_request_changes_all_of_its_settings_or_none() {
    for level in [FeatureLevel::OPERATIONS, FeatureLevel::SUPPORTED] {
        for start in [false, true] {
            let world = World::with_vm(level, start).await;
            let before = world.settings().await;
            let mut request = json!({
                "labels": {"a": "1"}, "delete_protection": true, "tuning": {"pinned": true}, "vcpus": 2,
                "hardware": {"min_memory_bytes": 1 << 30},
            });
            // The minimum is valid only together with more memory.
            let answer = world.configure(request.clone()).await;
            answer.has_code(RequestInvalid).says("minimum memory");
            assert_eq!(world.settings().await, before);
            request["memory_bytes"] = (1 << 30).into();
            world.configure(request.clone()).await.ok();
            let after = Values::of(&world.settings().await);
            for (setting, value) in Values::of(&request).of_vm() {
                assert_eq!(after.get(setting.name), Some(value), "{}", setting.name);
            }
            let steps =
                after.0["revision"].as_u64().unwrap() - before["revision"].as_u64().unwrap();
            let is_atomic = level == FeatureLevel::SUPPORTED;
            assert_eq!(steps, if is_atomic { 1 } else { 4 });
        }
    }
}

#[tokio::test]
async fn a_setting_that_an_older_node_does_not_know_changes_nothing() {
    let world = World::with_vm(FeatureLevel::OPERATIONS, false).await;
    let before = world.settings().await;
    for name in ["description", "firmware"] {
        let answer = world.configure(json!({"vcpus": 2, name: "auto"})).await;
        answer
            .has_code(ErrorCode::FeatureLevel)
            .says("feature level 5");
    }
    assert_eq!(world.settings().await, before);
}

#[tokio::test]
async fn invalid_requests_name_the_setting() {
    let world = World::with_vm(FeatureLevel::SUPPORTED, false).await;
    let before = world.settings().await;
    for (request, text) in [
        (json!({"vcpu": 2}), "unknown setting"),
        (json!({"hardware.balloon": true}), "unknown setting"),
        (json!({"tuning": {"pin": true}}), "tuning.pin"),
        (json!({"tuning": 1}), "tuning must be an object"),
        (json!({"vcpus": 65}), "vcpus must be 1 to 64"),
        (
            json!({"tuning": {"cpu_limit_permille": 10}}),
            "must be 50 to 128000",
        ),
        (json!({"cpu": "fast"}), "cpu must be cluster or host"),
        (
            json!({"description": "a\u{1b}[2J"}),
            "description must be one line",
        ),
        (json!({"labels": "a=b"}), "labels must be a map"),
        (json!({"labels": {"stop-grace": "long"}}), "grace"),
        (json!({"hardware": {"uuid": "1"}}), "UUID"),
        (json!({"boot_order": "disk0"}), "which are none"),
        (
            json!({"boot": {"initrd": "/boot/initrd"}}),
            "needs a kernel",
        ),
        (
            json!({"boot": {"kernel": "disk"}, "firmware": "auto"}),
            "mutually exclusive",
        ),
        (
            json!({"boot": {"kernel": "/srv/closed/file"}}),
            "is not allowed",
        ),
        (
            json!({"boot": {"kernel": "disk", "initrd": "/srv/closed/file"}}),
            "is not allowed",
        ),
        (json!({"firmware": "/srv/closed/file"}), "is not allowed"),
        (json!({"standby": true}), "requires failover"),
        (json!({"huge_pages": "2m"}), "balloon"),
    ] {
        let answer = world.configure(request).await;
        assert_eq!(answer.says(text).status, 400, "{answer:?}");
    }
    let stale = json!({"revision": 1});
    world.configure(stale).await.has_code(Conflict);
    // An empty request is valid.
    world
        .configure(json!({"revision": before["revision"]}))
        .await
        .ok();
    assert_eq!(world.settings().await, before);
}

#[tokio::test]
async fn firmware_replaces_the_kernel_and_selects_its_nodes() {
    let world = World::with_vm(FeatureLevel::SUPPORTED, true).await;
    world
        .configure(json!({"boot": {"cmdline": "a"}, "node_selector": {"rack": "1"}}))
        .await
        .ok();
    for (firmware, selector) in [
        (
            json!("auto"),
            json!({"rack": "1", "uefi-firmware": "installed"}),
        ),
        (
            json!("bios"),
            json!({"rack": "1", "bios-firmware": "installed"}),
        ),
        (json!(null), json!({"rack": "1"})),
    ] {
        let changed = world.configure(json!({"firmware": firmware})).await.ok();
        assert!(
            changed["warnings"].to_string().contains("no disk to boot"),
            "{changed}"
        );
        assert_eq!(
            changed["object"]["pending"]["settings"]["firmware"],
            firmware
        );
        // The last change returns to the settings that the VM runs with.
        let status = json!(firmware.as_str().map(|_| "needs-restart"));
        assert_eq!(changed["object"]["pending"]["status"], status);
        let shown = world.settings().await;
        assert_eq!(shown["node_selector"], selector);
        assert!(shown["boot"]["cmdline"].is_null());
    }
}

#[tokio::test]
async fn a_new_first_disk_gets_a_warning() {
    let world = World::current();
    world.volumes(&["v", "w"]).await;
    let disks = json!([{"volume": "v", "id": "disk0"}, {"volume": "w", "id": "disk1"}]);
    let vm = json!({"name": "db", "firmware": "auto", "disks": disks, "start": false});
    world.create("guests", vm).await;
    let changed = world.configure(json!({"boot_order": "disk1"})).await.ok();
    let warnings = changed["warnings"].to_string();
    assert!(warnings.contains("boots from disk1 first"), "{changed}");
}

#[tokio::test]
async fn a_new_boot_file_that_does_not_exist_gets_a_warning() {
    let world = World::with_vm(FeatureLevel::SUPPORTED, true).await;
    for (boot, is_missing) in [
        (json!({"kernel": "/srv/missing"}), true),
        (json!({"kernel": "/srv/vmlinuz"}), false),
        (json!({"initrd": "/srv/missing"}), true),
    ] {
        let changed = world.configure(json!({"boot": boot})).await.ok();
        let warnings = changed["warnings"].to_string();
        assert_eq!(warnings.contains("does not exist"), is_missing, "{changed}");
    }
}

#[tokio::test]
async fn a_member_gains_nothing_by_combining_settings() {
    let world = World::with_teams().await;
    let quota = json!({"memory_bytes": 1536 << 20});
    world.put("/v1/projects/red/quota", quota).await.ok();
    let selector = json!({"node_selector": {"trusted": "yes"}});
    let path = "/v1/guests/red%2Fdb/settings";
    world.patch(path, selector).await.ok();
    let member = world.member("operator").await;
    let before = member.settings().await;
    let standby = json!({"failover": {"restart": {}}, "standby": true, "memory_bytes": 768 << 20});
    let denied = [
        json!({"tuning": {"disk_iops": 100}}),
        json!({"node_selector": {"trusted": null}}),
        json!({"boot": {"kernel": "/boot/vmlinuz"}}),
        json!({"labels": {"publish-tcp-22": "22"}}),
        json!({"failover": {"restart": {"priority": 9}}}),
        json!({"huge_pages": "2m", "hardware": {"balloon": false}}),
    ];
    let denied = denied.map(|request| (request, ErrorCode::Denied));
    for (mut request, code) in denied.into_iter().chain([(standby, QuotaExceeded)]) {
        request["description"] = "mine".into();
        member.configure(request).await.has_code(code);
        assert_eq!(member.settings().await, before);
    }
    member
        .configure(json!({"description": "mine", "vcpus": 2}))
        .await
        .ok();
}

#[tokio::test]
async fn a_node_selector_applies_immediately_so_that_nobody_can_cancel_it() {
    let world = World::with_vm(FeatureLevel::SUPPORTED, true).await;
    let request = json!({"node_selector": {"zone": "b"}, "firmware": "bios"});
    let changed = world.configure(request).await.ok();
    assert!(
        changed["warnings"].to_string().contains("no node has"),
        "{changed}"
    );
    let canceled = world.delete("/v1/guests/db/pending").await.ok();
    for vm in [&changed["object"], &canceled["object"]] {
        assert_eq!(vm["node_selector"], json!({"zone": "b"}));
    }
    let cleared = world.configure(json!({"node_selector": null})).await.ok();
    assert_eq!(cleared["object"]["node_selector"], json!({}));
    assert!(cleared["object"]["pending"].is_null());
}

#[tokio::test]
async fn uefi_variables_never_become_a_disk_of_the_guest() {
    let world = World::current();
    world.volumes(&["v"]).await;
    let disks = json!([{"volume": "v", "id": "uefi-variables"}]);
    let vm = json!({"name": "db", "firmware": "auto", "disks": disks, "start": false});
    world.create("guests", vm).await;
    let bios = json!({"firmware": "bios"});
    let answer = world.configure(bios.clone()).await;
    answer.has_code(RequestInvalid).says("vm disk remove");
    let removal = json!({"id": "uefi-variables"});
    world
        .post("/v1/guests/db/remove-device?force=true", removal)
        .await
        .ok();
    world.configure(bios).await.ok();
}

#[tokio::test]
async fn no_route_shrinks_a_vm_below_what_its_firmware_needs() {
    let world = World::current();
    let vm = json!({"name": "db", "firmware": "auto", "start": false});
    world.create("guests", vm).await;
    for bytes in [64 << 20, (128 << 20) + 4096] {
        let size = json!({"memory_bytes": bytes});
        for answer in [
            world.configure(size.clone()).await,
            world.put("/v1/guests/db/size", size).await,
        ] {
            answer.has_code(RequestInvalid).says("at least 128 MiB");
        }
    }
    let without_firmware =
        json!({"memory_bytes": 64 << 20, "firmware": null, "pc": {"machine": "minimal"}});
    world.configure(without_firmware).await.ok();
}

#[tokio::test]
async fn a_resize_with_a_migration_respects_firmware_that_is_still_pending() {
    let world = World::with_vm(FeatureLevel::SUPPORTED, true).await;
    world.configure(json!({"firmware": "bios"})).await.ok();
    let request = json!({"size": {"memory_bytes": 64 << 20}});
    let answer = world.post("/v1/guests/db/migrate", request).await;
    answer.has_code(RequestInvalid).says("at least 128 MiB");
}

#[tokio::test]
async fn settings_that_may_prevent_the_next_start_get_a_warning() {
    let huge_pages = json!({"huge_pages": "2m", "hardware": {"balloon": false}});
    for (start, request, warning) in [
        (false, json!({"memory_bytes": 1_u64 << 40}), Some("no node")),
        (false, json!({"cpu": "x86-64-v4"}), Some("no node")),
        (true, huge_pages, Some("256 free huge pages")),
        (false, json!({"vcpus": 2}), None),
        (true, json!({"rng": false}), None),
    ] {
        let world = World::with_vm(FeatureLevel::SUPPORTED, start).await;
        let warnings = &world.configure(request.clone()).await.ok()["warnings"];
        let is_right = warning.map_or(warnings.is_null(), |text| {
            warnings.to_string().contains(text)
        });
        assert!(is_right, "{request}: {warnings}");
    }
}

#[tokio::test]
async fn a_clone_warns_that_it_lacks_pending_changes() {
    let world = World::with_vm(FeatureLevel::SUPPORTED, true).await;
    world.configure(json!({"rng": false})).await.ok();
    let job = world
        .post("/v1/guests/db/clone", json!({"name": "copy"}))
        .await
        .ok();
    assert!(job["warnings"].to_string().contains("pending"), "{job}");
}
