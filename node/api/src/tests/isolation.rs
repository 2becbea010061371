//! What the members of one project learn about the others.

use godwit_proto::api::{BackupSource, Named, PROJECT};
use godwit_proto::cluster::{BackupCommand, BackupRecord, BackupTarget, Command, Job, Task};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{GuestId, Timestamp};
use serde_json::{Value, json};

use super::teams::backup_id;
use super::watching::Watching;
use super::{Answer, World};

const OF_PROJECTS: [&str; 9] = [
    "guests",
    "volumes",
    "images",
    "snapshots",
    "security-groups",
    "jobs",
    "operation-records",
    "migrations",
    "identities",
];

/// A cluster in which the other projects also have a migration.
async fn busy() -> World {
    let world = World::with_teams().await;
    for name in ["blue/hidden-web", "hidden-web"] {
        world.migrate(name).await.ok();
    }
    world
}

/// The collection and the ID of each object outside `red`.
async fn foreign(world: &World) -> Vec<(&'static str, String)> {
    let mut found = Vec::new();
    for collection in OF_PROJECTS {
        let page = world.get(&format!("/v1/{collection}")).await.ok();
        let before = found.len();
        for item in page["items"].as_array().unwrap() {
            if item["name"].as_str().unwrap().contains("hidden") {
                found.push((collection, item["id"].as_str().unwrap().to_owned()));
            }
        }
        assert!(found.len() >= before + 2, "{page}");
    }
    found
}

#[track_caller]
fn assert_reveals_nothing(response: &Value, foreign: &[(&str, String)]) {
    let text = response.to_string();
    let words = ["hidden", "blue", "/pools/", "/var/lib", "\"lan\""];
    let ids = foreign.iter().map(|(_, id)| id.as_str());
    for secret in ids.chain(words) {
        assert!(!text.contains(secret), "{secret} is in {text}");
    }
}

#[tokio::test]
async fn a_member_reads_nothing_about_other_projects_or_the_files_of_hosts() {
    let world = busy().await;
    let (admin, foreign) = (world.member("admin").await, foreign(&world).await);
    let others = [
        "guests?node=a",
        "guests?node=b",
        "guests/web",
        "guests/web/explain",
        "projects",
        "nodes",
        "nodes/a",
        "pools",
        "networks",
        "rules",
        "operations",
        "backup-targets",
        "backup-targets/offsite/backups",
        "events?limit=1000",
        "events?from=0&limit=1000",
        "usage",
        "cluster",
        "cluster/settings",
        "audit",
    ];
    for path in OF_PROJECTS.into_iter().chain(others) {
        let response = admin.get(&format!("/v1/{path}")).await.ok();
        assert_reveals_nothing(&response, &foreign);
    }
    assert_eq!(admin.names("guests").await, ["red/db", "red/web"]);
    assert_eq!(admin.names("identities").await, ["red/admin", "red/spare"]);
    assert_eq!(admin.names("projects").await, ["red"]);
    assert_eq!(admin.names("networks").await, ["nat"]);
    let events = admin.get("/v1/events").await.ok().to_string();
    assert!(events.contains("created VM red/web"), "{events}");
    let usage = admin.get("/v1/usage").await.ok();
    assert_eq!(usage["guests"].as_object().unwrap().len(), 1);
    let status = admin.get("/v1/cluster").await.ok();
    let counts = status["guests"].as_object().unwrap().values();
    assert_eq!(counts.filter_map(Value::as_u64).sum::<u64>(), 2);
    assert_eq!(status["migrations"], 0);
    admin.get("/metrics").await.refused(403, 82);
}

#[tokio::test]
async fn an_error_does_not_show_whether_an_object_of_another_project_exists() {
    let world = busy().await;
    let admin = world.member("admin").await;
    let unused = "00000000-0000-4000-8000-000000000000";
    for (collection, id) in foreign(&world).await {
        let found = admin.get(&format!("/v1/{collection}/{id}")).await;
        let absent = admin.get(&format!("/v1/{collection}/{unused}")).await;
        let found = found.refused(404, 60).error();
        assert_eq!(found.replace(&id, unused), absent.error());
        let events = admin.get(&format!("/v1/events?object={id}")).await.ok();
        assert_eq!(events["items"], json!([]));
        if matches!(
            collection,
            "guests" | "volumes" | "images" | "snapshots" | "security-groups"
        ) {
            let deleted = admin.delete(&format!("/v1/{collection}/{id}")).await;
            deleted.refused(404, 60);
        }
        if collection == "volumes" {
            let disk = json!({"name": "new", "disks": [{"volume": id}]});
            admin.post("/v1/guests", disk).await.refused(404, 60);
        }
        if collection == "images" {
            let copy = json!({"name": "new", "pool": "shared", "size_bytes": 0, "image": id});
            admin.post("/v1/volumes", copy).await.refused(404, 60);
        }
    }
    let absent = admin.get("/v1/guests/green%2Fnothing").await.error();
    for project in ["blue", "default"] {
        let expected = absent.replace("green", project);
        for path in [
            format!("/v1/guests/{project}%2Fhidden-web"),
            format!("/v1/guests/{project}%2Fnothing"),
            format!("/v1/events?object=guest/{project}/hidden-web"),
        ] {
            assert_eq!(admin.get(&path).await.refused(403, 82).error(), expected);
        }
        let shown = admin.get(&format!("/v1/projects/{project}")).await;
        shown.refused(404, 60);
        let confined = admin.with_header(PROJECT, project);
        confined.get("/v1/guests").await.refused(403, 82);
    }
    admin.get("/v1/guests/hidden-web").await.refused(404, 60);
    let name = json!({"name": "hidden-web", "start": false});
    admin.create("guests", name).await;
}

#[tokio::test]
async fn a_member_is_not_told_why_a_vm_does_not_fit() {
    let world = World::with_teams().await;
    let operator = world.member("operator").await;
    let huge = json!({"name": "red/huge", "memory_bytes": 32_u64 << 30});
    let full = world.post("/v1/guests", huge.clone()).await;
    full.refused(422, 63).says("insufficient memory");
    let short = operator.post("/v1/guests", huge.clone()).await;
    let short = short.refused(422, 63).error();
    assert!(short.contains("operators of the cluster") && !short.contains("insufficient"));
    for (caller, is_explained) in [(&world, true), (&operator, false)] {
        let found = caller.post("/v1/guests/explain", huge.clone()).await.ok();
        let reasons = found["nodes"][0]["reasons"].as_array();
        let has_reasons = reasons.is_some_and(|reasons| !reasons.is_empty());
        assert_eq!(has_reasons, is_explained, "{found}");
    }
}

#[tokio::test]
async fn a_member_sees_only_the_code_of_a_failure_that_a_node_reports() {
    // The second code is one whose text members get, without paths.
    for (code, has_text) in [(ErrorCode::Disk, false), (ErrorCode::InUse, true)] {
        let world = World::with_teams().await;
        let viewer = world.member("viewer").await;
        let path = "/v1/jobs/red%2Fsnapshot-db";
        let job = world.get(path).await.ok();
        let error = CodedError::new(code, "cannot open /pools/x").with_fix("check /pools/y");
        let fail = BackupCommand::FailJob {
            job: job["id"].as_str().unwrap().parse().unwrap(),
            attempt: 0,
            error: Box::new(error),
            is_transient: false,
        };
        world.fake.apply(Command::Backup(fail)).unwrap();
        for path in [path, "/v1/events", "/v1/operation-records"] {
            let full = world.get(path).await.ok().to_string();
            assert!(full.contains("/pools/x"), "{full}");
            assert_reveals_nothing(&viewer.get(path).await.ok(), &[]);
        }
        let shown = viewer.get(path).await.ok();
        assert_eq!(shown["state"], "failed");
        assert_eq!(shown.to_string().contains("cannot open"), has_text);
    }
}

#[tokio::test]
async fn a_member_uses_only_the_backups_of_its_project() {
    let world = World::with_teams().await;
    let admin = world.member("admin").await;
    for action in ["restore", "boot-test", "forget"] {
        for other in [2, 3] {
            use_backup(&admin, action, other).await.refused(404, 60);
        }
    }
    // Its own backup lacks only the upgrade headers.
    for (backup, status) in [(1, 426), (2, 404), (3, 404)] {
        let path = format!(
            "/v1/backup-targets/offsite/files?path=/&backup={}",
            backup_id(backup)
        );
        assert_eq!(admin.get(&path).await.status, status);
    }
    use_backup(&admin, "forget", 1).await.ok();
    assert_eq!(world.fake.backups.lock().unwrap().len(), 2);
}

#[tokio::test]
async fn a_member_cannot_use_a_backup_that_is_older_than_its_project() {
    let world = World::with_teams().await;
    let admin = world.member("admin").await;
    for (time, ..) in world.fake.backups.lock().unwrap().values_mut() {
        *time = Timestamp::from_millis(0);
    }
    assert_eq!(admin.get(BACKUPS).await.ok()["items"], json!([]));
    for action in ["restore", "boot-test", "forget"] {
        use_backup(&admin, action, 1).await.refused(404, 60);
    }
    let confined = world.with_header(PROJECT, "red");
    use_backup(&confined, "forget", 1).await.ok();
}

const BACKUPS: &str = "/v1/backup-targets/offsite/backups";

/// A VM that this cluster has no record of. Format version 3 names no cluster.
fn unknown_source(cluster: Option<&str>) -> BackupSource {
    BackupSource {
        vm_id: GuestId::from_bytes([9; 16]).to_string(),
        cluster: cluster.map(|name| Named {
            id: name.into(),
            name: name.into(),
        }),
        foreign: cluster == Some("other"),
        ..Default::default()
    }
}

/// Replaces the backup `to` with a copy of `from` that has another source.
fn copy_backup(world: &World, from: u8, to: u8, source: BackupSource) {
    let mut backups = world.fake.backups.lock().unwrap();
    let (time, definition, _) = backups[&backup_id(from)].clone();
    backups.insert(backup_id(to), (time, definition, source));
}

async fn use_backup(caller: &World, action: &str, number: u8) -> Answer {
    let path = format!("/v1/backup-targets/offsite/{action}");
    let request = json!({"backup": backup_id(number)});
    caller.post(&path, request).await
}

async fn count_backups(caller: &World) -> usize {
    let list = caller.get(BACKUPS).await.ok();
    list["items"].as_array().unwrap().len()
}

#[tokio::test]
async fn a_member_cannot_use_the_backups_of_another_cluster() {
    for (project, number, cluster) in [
        ("default", 3, Some("other")),
        ("default", 3, None),
        ("red", 1, None),
    ] {
        let world = World::with_teams().await;
        let roles = json!([{"role": "admin", "project": project}]);
        let member = world.with_token(&world.token("member", roles).await);
        let roles = json!([{"role": "admin", "project": project}, {"role": "viewer"}]);
        let viewer = world.with_token(&world.token("viewer", roles).await);
        copy_backup(&world, number, 4, unknown_source(cluster));
        assert_eq!(count_backups(&member).await, 1, "{project} {cluster:?}");
        let withheld = u64::from(cluster.is_none());
        assert_eq!(member.get(BACKUPS).await.ok()["withheld"], withheld);
        for action in ["restore", "boot-test", "forget"] {
            use_backup(&viewer, action, 4).await.refused(403, 82);
            use_backup(&member, action, 4).await.refused(404, 60);
        }
        assert_eq!(count_backups(&world.with_header(PROJECT, project)).await, 2);
    }
}

#[tokio::test]
async fn a_member_keeps_the_backups_of_deleted_vms() {
    let world = World::with_teams().await;
    let member = world.member("operator").await;
    let request = json!({"name": "gone", "start": false});
    let created = member.create("guests", request).await;
    member.delete("/v1/guests/gone").await.ok();
    member.get("/v1/guests/gone").await.refused(404, 60);
    let source = BackupSource {
        vm_id: created["object"]["id"].as_str().unwrap().into(),
        ..Default::default()
    };
    copy_backup(&world, 1, 4, source);
    assert_eq!(count_backups(&member).await, 2);

    // After its events have expired, a later backup still shows whose VM it was.
    copy_backup(&world, 1, 5, unknown_source(None));
    assert_eq!(count_backups(&member).await, 2);
    copy_backup(&world, 1, 6, unknown_source(Some("own")));
    assert_eq!(count_backups(&member).await, 4);
}

#[tokio::test]
async fn a_backup_is_expected_until_a_retry_of_its_deletion_succeeds() {
    let world = World::with_teams().await;
    for is_read_only in [true, false] {
        *world.fake.are_targets_read_only.lock().unwrap() = is_read_only;
        let response = use_backup(&world, "forget", 1).await;
        assert_eq!(response.status.is_success(), !is_read_only);
        let state = world.fake.state();
        let target = state.object_named::<BackupTarget>("offsite").unwrap().id;
        let records = state.backup_records(target, None);
        let expected = Vec::from_iter(records.map(BackupRecord::is_expected));
        assert_eq!(expected, [is_read_only]);
    }
}

#[tokio::test]
async fn a_verification_names_its_vm_in_the_project_of_the_request() {
    let world = World::with_teams().await;
    let red = world.with_header(PROJECT, "red");
    let path = "/v1/backup-targets/offsite/verify";
    for (caller, written, stored) in [(&red, "db", "red/db"), (&world, "default/db", "db")] {
        let queued = caller.post(path, json!({"vm": written})).await.ok();
        let id = queued["id"].as_str().unwrap().parse().unwrap();
        let task = world.fake.state().object::<Job>(id).unwrap().task.clone();
        let Task::Verify { vm, .. } = task else {
            panic!("{task:?}")
        };
        assert_eq!(vm.as_deref(), Some(stored));
    }
    let other = red.post(path, json!({"vm": "blue/db"})).await;
    other.refused(400, 65);
}

#[tokio::test]
async fn the_watch_of_a_member_has_only_its_project_including_deletions() {
    let world = busy().await;
    let (viewer, foreign) = (world.member("viewer").await, foreign(&world).await);
    let mut usage = Watching::of(&viewer, "/v1/usage?watch=true").await;
    assert_reveals_nothing(&usage.line().await, &foreign);
    let path = "/v1/events?watch=true&changes=true&from=1";
    let mut watch = Watching::of(&viewer, path).await;
    let own = world.get("/v1/images/red%2Fbase").await.ok()["id"].clone();
    for name in ["hidden-base", "blue%2Fhidden-base", "red%2Fbase"] {
        world.delete(&format!("/v1/images/{name}")).await.ok();
    }
    let last = world.fake.state().revision().get();
    loop {
        let line = watch.line().await;
        assert_reveals_nothing(&line, &foreign);
        if line["type"] == "change" && line["deleted"] == true && line["object"]["id"] == own {
            break;
        }
        let is_over = line["type"] == "heartbeat" && line["revision"] == last;
        assert!(!is_over, "the deletion was not reported");
    }
}

#[tokio::test]
async fn a_name_is_in_the_project_of_the_request_unless_it_names_one() {
    let world = World::with_teams().await;
    let member = world.member("operator").await;
    let blue = world.with_header(PROJECT, "blue");
    for (caller, written, stored) in [
        (&world, "one", "one"),
        (&world, "default/two", "two"),
        (&world, "red/two", "red/two"),
        (&member, "one", "red/one"),
        (&blue, "one", "blue/one"),
    ] {
        let request = json!({"name": written, "start": false});
        let created = caller.create("guests", request).await;
        assert_eq!(created["object"]["name"], stored);
        let path = format!("/v1/guests/{}", written.replace('/', "%2F"));
        assert_eq!(caller.get(&path).await.ok()["id"], created["id"]);
    }
    let listed = blue.names("guests").await;
    assert_eq!(listed, ["blue/hidden-db", "blue/hidden-web", "blue/one"]);
    blue.get("/v1/guests/red%2Fweb").await.refused(400, 65);
    let green = world.with_header(PROJECT, "green");
    green.get("/v1/guests").await.refused(404, 60);
    green.get("/healthz").await.refused(404, 60);
    let request = json!({"name": "green/web", "start": false});
    world.post("/v1/guests", request).await.refused(404, 60);
}
