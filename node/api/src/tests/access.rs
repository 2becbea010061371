//! The role that each operation needs.

use std::collections::BTreeSet;

use axum::body::Body;
use axum::extract::Request;
use godwit_proto::api::CONSOLE_PROTOCOL;
use godwit_proto::cluster::AccessRole::{self, Admin, Operator, Viewer};
use serde_json::{Value, json};

use super::World;
use super::described::{check_answer, operation, operations};
use super::teams::backup_id;

/// Where a role is needed, the role, and a valid request. `any` is any project, and `red` that of the objects in the request.
const OPERATIONS: &str = r#"
any     viewer   GET    /healthz
any     viewer   GET    /readyz
any     viewer   GET    /v1/openapi.json
nowhere viewer   GET    /v1/whoami
any     viewer   GET    /v1/cluster
any     viewer   GET    /v1/cluster/settings
any     viewer   GET    /v1/cluster/ha
any     viewer   GET    /v1/events
any     viewer   GET    /v1/usage
any     viewer   GET    /v1/guests
any     viewer   GET    /v1/volumes
any     viewer   GET    /v1/images
any     viewer   GET    /v1/image-catalog
any     viewer   GET    /v1/image-pulls
any     viewer   GET    /v1/snapshots
any     viewer   GET    /v1/security-groups
any     viewer   GET    /v1/jobs
any     viewer   GET    /v1/operation-records
any     viewer   GET    /v1/migrations
any     viewer   GET    /v1/projects
any     viewer   GET    /v1/projects/red
any     viewer   GET    /v1/nodes
any     viewer   GET    /v1/nodes/a
any     viewer   GET    /v1/pools
any     viewer   GET    /v1/pools/shared
any     viewer   GET    /v1/networks
any     viewer   GET    /v1/networks/nat
any     viewer   GET    /v1/backup-targets
any     viewer   GET    /v1/backup-targets/offsite
any     viewer   GET    /v1/backup-targets/offsite/backups
any     viewer   GET    /v1/backup-schedules
any     viewer   GET    /v1/operations
any     viewer   GET    /v1/rebalances
any     viewer   GET    /v1/rules
any     admin    GET    /v1/identities
any     operator POST   /v1/dry-runs
any     operator POST   /v1/dry-runs/x/requests?method=GET&path=/v1/guests
any     operator DELETE /v1/dry-runs/x
red     viewer   GET    /v1/guests/red%2Fweb
red     viewer   GET    /v1/guests/red%2Fweb/agent
red     viewer   GET    /v1/guests/red%2Fweb/explain
red     viewer   GET    /v1/guests/red%2Fweb/history
red     viewer   GET    /v1/guests/red%2Fweb/settings
red     operator POST   /v1/guests/red%2Fweb/exec {"command":["id"]}
red     operator GET    /v1/guests/red%2Fweb/file?path=/x
red     operator PUT    /v1/guests/red%2Fweb/file?path=/x
red     operator PUT    /v1/guests/red%2Fweb/password {"user":"root","password":"p"}
red     operator POST   /v1/guests/red%2Fweb/ssh-keys {"user":"root","keys":[]}
red     operator POST   /v1/guests/red%2Fweb/rescue {"volume":"red/data"}
red     operator DELETE /v1/guests/red%2Fweb/rescue
red     viewer   GET    /v1/volumes/red%2Fdata
red     viewer   GET    /v1/images/red%2Fbase
red     viewer   GET    /v1/security-groups/red%2Fssh
red     viewer   GET    /v1/snapshots/red%2Fdb.s
red     viewer   GET    /v1/snapshots/red%2Fdb.s/usage
red     viewer   GET    /v1/volumes/red%2Fdata/usage
red     viewer   GET    /v1/operation-records/red%2Fsnapshot-db
red     viewer   GET    /v1/jobs/red%2Fsnapshot-db
red     viewer   GET    /v1/migrations/red%2Fweb
red     viewer   GET    /v1/migrations/red%2Fweb/progress
red     operator GET    /v1/guests/red%2Fweb/console
red     operator GET    /v1/guests/red%2Fweb/connect?port=22
red     operator GET    /v1/guests/red%2Fweb/serial-log
red     operator GET    /v1/volumes/red%2Fdata/export
red     operator POST   /v1/guests {"name":"red/new"}
red     operator POST   /v1/guests/explain {"name":"red/new"}
red     operator DELETE /v1/guests/red%2Fdb
red     operator POST   /v1/guests/red%2Fdb/start
red     operator POST   /v1/guests/red%2Fweb/stop
red     operator POST   /v1/guests/red%2Fweb/reboot
red     operator POST   /v1/guests/red%2Fweb/reset
red     operator POST   /v1/guests/red%2Fweb/pause
red     operator POST   /v1/guests/red%2Fweb/resume
red     operator POST   /v1/guests/red%2Fdb/disks {"volume":"red/data"}
red     operator POST   /v1/guests/red%2Fdb/networks {"network":"nat"}
red     operator POST   /v1/guests/red%2Fdb/remove-device {"id":"net0"}
red     operator POST   /v1/guests/red%2Fdb/eject
red     operator PUT    /v1/guests/red%2Fdb/agent {"enabled":true}
red     operator PUT    /v1/guests/red%2Fdb/nic {"id":"net0","anti_spoofing":true}
red     operator PUT    /v1/guests/red%2Fdb/hardware {"watchdog":false}
red     operator PUT    /v1/guests/red%2Fweb/size {"vcpus":2}
red     operator PUT    /v1/guests/red%2Fweb/name {"name":"new"}
red     operator PATCH  /v1/guests/red%2Fweb/settings {"description":"a"}
red     operator PUT    /v1/guests/red%2Fweb/policy {"labels":{"a":"c"}}
red     operator PUT    /v1/guests/red%2Fweb/delete-protection {"enabled":true}
red     operator DELETE /v1/guests/red%2Fweb/pending
red     operator POST   /v1/guests/red%2Fdb/snapshots {"name":"new"}
red     operator POST   /v1/guests/red%2Fdb/clone {"name":"new"}
red     operator POST   /v1/guests/red%2Fdb/template {"name":"new"}
red     operator POST   /v1/guests/red%2Fdb/backups {"target":"offsite"}
red     operator POST   /v1/snapshots/red%2Fdb.s/rollback {"discard_changes":true}
red     operator DELETE /v1/snapshots/red%2Fdb.s
red     operator POST   /v1/operation-records/red%2Fsnapshot-db/cancel
red     operator POST   /v1/jobs/red%2Fsnapshot-db/cancel
red     operator POST   /v1/volumes {"name":"red/new","pool":"shared","size_bytes":512}
red     operator PUT    /v1/volumes/red%2Fdata/size {"size_bytes":2097152}
red     operator PUT    /v1/volumes/red%2Fdata/replicas {"replicas":1}
red     operator DELETE /v1/volumes/red%2Fdata
any     viewer   GET    /v1/retained-copies
red     viewer   GET    /v1/retained-copies/red%2Fdata.1
red     operator POST   /v1/retained-copies/red%2Fdata.1/restore {"name":"old"}
red     operator DELETE /v1/retained-copies/red%2Fdata.1
red     operator POST   /v1/images?name=red/new&size_bytes=1 x
red     operator DELETE /v1/images/red%2Fbase
red     operator POST   /v1/image-pulls {"source":"none","name":"red/new"}
red     operator DELETE /v1/image-pulls/red%2Fnew
red     operator POST   /v1/security-groups {"name":"red/new","rules":["icmp"]}
red     operator PUT    /v1/security-groups/red%2Fssh {"rules":[]}
red     operator DELETE /v1/security-groups/red%2Fssh
red     operator POST   /v1/backup-targets/offsite/volumes {"backup":"BACKUP","disk":"disk0","name":"old-disk","pool":"shared"}
red     operator POST   /v1/backup-targets/offsite/restore {"backup":"BACKUP","name":"new"}
red     operator POST   /v1/backup-targets/offsite/boot-test {"backup":"BACKUP"}
red     operator GET    /v1/backup-targets/offsite/files?backup=BACKUP&path=/
red     admin    POST   /v1/backup-targets/offsite/forget {"backup":"BACKUP"}
red     admin    GET    /v1/audit?project=red
red     admin    POST   /v1/identities {"name":"red/new","credential":"token","roles":[]}
red     admin    GET    /v1/identities/red%2Fspare
red     admin    PUT    /v1/identities/red%2Fspare/roles {"roles":[]}
red     admin    POST   /v1/identities/red%2Fspare/revoke
red     admin    DELETE /v1/identities/red%2Fspare
cluster viewer   GET    /metrics
cluster viewer   GET    /v1/cluster/ca
cluster viewer   GET    /v1/cluster/rebalance
cluster viewer   GET    /v1/operations/x
cluster viewer   GET    /v1/rebalances/x
cluster viewer   GET    /v1/rolls
cluster viewer   GET    /v1/rolls/x
cluster viewer   GET    /v1/rules/hidden-rule
cluster viewer   GET    /v1/backup-schedules/x
cluster viewer   GET    /v1/migrations/red%2Fweb/receipt
cluster viewer   GET    /v1/nodes/a/drain
cluster viewer   GET    /v1/nodes/a/drain-preparation
cluster viewer   GET    /v1/nodes/a/history
cluster viewer   GET    /v1/nodes/a/restore
cluster viewer   GET    /v1/pools/local/usage
cluster operator GET    /v1/guests/red%2Fweb/forecast
cluster operator POST   /v1/guests/red%2Fweb/migrate
cluster operator POST   /v1/guests/red%2Fweb/upgrade
cluster operator PUT    /v1/guests/red%2Fweb/tuning {"pinned":true}
cluster operator POST   /v1/migrations/red%2Fweb/cancel
cluster operator POST   /v1/nodes/a/cordon {"reason":"fan"}
cluster operator POST   /v1/nodes/a/uncordon
cluster operator POST   /v1/nodes/a/drain
cluster operator POST   /v1/nodes/a/drain-preparation
cluster operator POST   /v1/nodes/a/restore
cluster operator POST   /v1/operations/x/pause
cluster operator POST   /v1/operations/x/resume
cluster operator POST   /v1/operations/x/abort
cluster operator POST   /v1/rebalances {"moves":[]}
cluster operator POST   /v1/rebalances/x/pause
cluster operator POST   /v1/rebalances/x/resume
cluster operator POST   /v1/rebalances/x/abort
cluster operator POST   /v1/rules {"name":"new","guests":{"c":"d"},"rule":{"affinity":{"scope":"node"}}}
cluster operator DELETE /v1/rules/hidden-rule
cluster operator POST   /v1/volumes/red%2Fdata/move {"pool":"local"}
cluster operator POST   /v1/volumes/red%2Fdata/scrub
cluster operator POST   /v1/volumes/red%2Fdata/clear-damage
cluster operator POST   /v1/backup-targets/offsite/verify
cluster operator POST   /v1/backup-targets/offsite/prune
cluster admin    POST   /v1/volumes/red%2Fdata/discard-replica {"node":"b"}
cluster admin    POST   /v1/volumes/red%2Fdata/recover {"node":"b"}
cluster admin    POST   /v1/backup-targets {"name":"new","location":"/new","password":"p"}
cluster admin    PUT    /v1/backup-targets/offsite/credentials {"access_key":"a","secret_key":"s"}
cluster admin    POST   /v1/backup-targets/offsite/repair {"password":"p"}
cluster admin    DELETE /v1/backup-targets/offsite
cluster admin    POST   /v1/backup-schedules {"name":"new","target":"offsite","at":["02:00"]}
cluster admin    DELETE /v1/backup-schedules/x
cluster admin    POST   /v1/cluster/ca/replace
cluster admin    POST   /v1/cluster/ca/finish
cluster admin    POST   /v1/nodes/a/rotate-certificate
cluster admin    POST   /v1/cluster/join-tokens {"worker":true}
cluster admin    POST   /v1/cluster/ha/pause {"seconds":60}
cluster admin    POST   /v1/cluster/ha/resume {"force":false}
cluster admin    POST   /v1/cluster/leave
cluster admin    POST   /v1/cluster/raise-baseline
cluster admin    PATCH  /v1/cluster/settings {"strategy":"pack"}
cluster admin    GET    /v1/cluster/state
cluster admin    POST   /v1/networks {"name":"new","bridge":"br1"}
cluster admin    PUT    /v1/networks/lan {"bridge":"br2"}
cluster admin    DELETE /v1/networks/lan
cluster admin    POST   /v1/pools {"name":"new","kind":"local","path":"/new"}
cluster admin    PUT    /v1/pools/shared/ceph {"conf":"c","keyring":"k"}
cluster admin    PUT    /v1/pools/local/options {"direct_io":true}
cluster admin    DELETE /v1/pools/local
cluster admin    PUT    /v1/nodes/a/labels {"labels":{}}
cluster admin    POST   /v1/nodes/a/restart
cluster admin    GET    /v1/nodes/a/report
cluster admin    POST   /v1/rolls {"batches":[],"timeout_seconds":1}
cluster admin    POST   /v1/rolls/x/resume {"batches":[],"timeout_seconds":1}
cluster admin    POST   /v1/rolls/x/report {"driver":1,"report":{"request-drain":{"node":"a"}}}
cluster admin    POST   /v1/rolls/x/abort
any     viewer   GET    /v1/problems
any     viewer   GET    /v1/history
cluster viewer   GET    /v1/pools/local/history
any     viewer   GET    /v1/setting-declarations
cluster viewer   GET    /v1/receivers
cluster viewer   GET    /v1/receivers/x
cluster admin    POST   /v1/receivers {"name":"x","type":"webhook","url":"https://a.test"}
cluster admin    POST   /v1/receivers/x/test
cluster admin    PATCH  /v1/receivers/x {"token":"t"}
cluster admin    DELETE /v1/receivers/x
cluster admin    DELETE /v1/nodes/b
cluster admin    POST   /v1/projects {"name":"new"}
cluster admin    PUT    /v1/projects/red/quota {"vms":9}
cluster admin    PUT    /v1/projects/red/address-limit {"limit":9}
cluster admin    DELETE /v1/projects/red
"#;

/// Roles, each in a project or in the cluster.
type Roles = &'static [(AccessRole, Option<&'static str>)];

const CALLERS: [Roles; 9] = [
    &[],
    &[(Viewer, Some("red"))],
    &[(Operator, Some("red"))],
    &[(Admin, Some("red"))],
    &[(Admin, Some("blue"))],
    // It is confined to no project, so only the check of each object stops it.
    &[(Viewer, Some("red")), (Admin, Some("blue"))],
    &[(Viewer, None)],
    &[(Operator, None)],
    &[(Admin, None)],
];

#[derive(Debug)]
struct Row {
    scope: &'static str,
    role: AccessRole,
    method: &'static str,
    path: &'static str,
    body: String,
}

impl Row {
    fn all() -> impl Iterator<Item = Self> {
        OPERATIONS.trim().lines().map(|line| {
            let mut words = line.split_whitespace();
            let mut next = || words.next().unwrap_or("");
            Self {
                scope: next(),
                role: serde_json::from_value(json!(next())).unwrap(),
                method: next(),
                path: next(),
                body: next().replace("BACKUP", &backup_id(1)),
            }
        })
    }

    fn allows(&self, roles: Roles) -> bool {
        self.scope == "nowhere"
            || roles.iter().any(|(role, project)| {
                *role >= self.role
                    && project.is_none_or(|project| self.scope == "any" || self.scope == project)
            })
    }

    fn request(&self, token: &str) -> Request {
        let kind = match self.path.starts_with("/v1/images?") {
            true => "application/octet-stream",
            false => "application/json",
        };
        let mut request = Request::builder()
            .method(self.method)
            .uri(self.path.replace("BACKUP", &backup_id(1)))
            .header("authorization", format!("Bearer {token}"))
            .header("content-type", kind)
            .header("upgrade", CONSOLE_PROTOCOL)
            .body(Body::from(self.body.clone()))
            .unwrap();
        // Without it, a console is rejected before its VM is looked up.
        let upgrade = hyper::upgrade::on(&mut request);
        request.extensions_mut().insert(upgrade);
        request
    }
}

#[test]
fn the_table_of_roles_has_every_operation_once() {
    let id = |operation: &'static Value| operation["operationId"].as_str().unwrap();
    let mut missing: BTreeSet<&str> = operations().map(id).collect();
    for row in Row::all() {
        let found = operation(row.method, row.path).map(id);
        assert!(found.is_some_and(|id| missing.remove(id)), "{row:?}");
    }
    assert!(missing.is_empty(), "add rows for {missing:?}");
}

#[tokio::test]
async fn every_operation_is_denied_exactly_to_those_without_its_role() {
    let world = World::with_teams().await;
    let mut tokens = Vec::new();
    for (number, roles) in CALLERS.iter().enumerate() {
        let roles = roles
            .iter()
            .map(|(role, project)| json!({"role": role, "project": project}));
        let name = format!("caller-{number}");
        tokens.push(world.token(&name, roles.collect()).await);
    }
    let state = world.fake.state().clone();
    let backups = world.fake.backups.lock().unwrap().clone();
    let mut wrong = Vec::new();
    for row in Row::all() {
        for (roles, token) in CALLERS.into_iter().zip(&tokens) {
            let answer = world.send_unchecked(row.request(token)).await;
            // A backup of another project is not found, because only its repository knows the project.
            let is_denied = answer.code() == 82 || answer.body["message"] == "backup not found";
            if is_denied == row.allows(roles) || answer.status == 401 {
                wrong.push(format!("{row:?} with {roles:?}: {}", answer.error()));
            }
            let has_changed = world.fake.state().revision() != state.revision()
                || world.fake.backups.lock().unwrap().len() != backups.len();
            if is_denied {
                assert!(!has_changed, "{row:?} with {roles:?}");
                let (status, headers) = (answer.status, &answer.headers);
                check_answer(row.method, row.path, status, headers, &answer.body);
            }
            // Every request meets the same cluster.
            if has_changed {
                *world.fake.state() = state.clone();
                world.fake.backups.lock().unwrap().clone_from(&backups);
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[tokio::test]
async fn only_an_administrator_forces_a_prune() {
    let world = World::with_teams().await;
    let mut row = Row::all().find(|row| row.path.ends_with("/prune")).unwrap();
    row.path = "/v1/backup-targets/offsite/prune?force=true";
    for (role, status) in [("operator", 403), ("admin", 202)] {
        let name = format!("pruning-{role}");
        let token = world.token(&name, json!([{"role": role}])).await;
        let answer = world.send_unchecked(row.request(&token)).await;
        assert_eq!(answer.status, status, "{role}: {}", answer.body);
    }
}

#[tokio::test]
async fn a_member_gets_nothing_that_reaches_beyond_its_project() {
    let world = World::with_teams().await;
    let admin = world.member("admin").await;
    let port = json!({"publish-tcp-8080": "80"});
    let create = |extra: &Value| {
        let mut request = extra.clone();
        request["name"] = json!("new");
        request["start"] = json!(false);
        request
    };
    for (extra, action) in [
        (json!({"boot": {"kernel": "/k"}}), "a file of the host"),
        (json!({"boot": {"initrd": "/i"}}), "a file of the host"),
        (
            json!({"firmware": "/f", "memory_bytes": 1 << 27}),
            "a file of the host",
        ),
        (
            json!({"networks": [{"network": "nat", "anti_spoofing": false}]}),
            "filter",
        ),
        (
            json!({"networks": [{"network": "nat", "host_isolation": false}]}),
            "filter",
        ),
        (
            json!({"networks": [{"network": "nat"}], "labels": port}),
            "publishing a port",
        ),
        (
            json!({"networks": [{"network": "nat", "mac": "02:67:0a:56:00:63"}]}),
            "MAC address of a node",
        ),
        (json!({"tuning": {"pinned": true}}), "pinning"),
        (json!({"tuning": {"cpu_weight": 200}}), "CPU weight"),
        (json!({"labels": {"a": "b"}}), "affinity rule"),
    ] {
        let denied = admin.post("/v1/guests", create(&extra)).await;
        denied.refused(403, 82).says(action);
    }
    let bridged = create(&json!({"networks": [{"network": "lan"}]}));
    admin.post("/v1/guests", bridged).await.refused(404, 60);
    let plain = create(&json!({}));
    let forced = admin.post("/v1/guests?force=true", plain.clone()).await;
    forced.refused(403, 82);
    admin.create("guests", plain).await;
    let forced = admin.post("/v1/guests/new/start?force=true", json!({}));
    forced.await.refused(403, 82);
    let nic = json!({"id": "net0", "anti_spoofing": false});
    let denied = admin.put("/v1/guests/db/nic", nic.clone()).await;
    denied.refused(403, 82);
    let policy = json!({"labels": port});
    let denied = admin.put("/v1/guests/db/policy", policy.clone()).await;
    denied.refused(403, 82);
    let kept = admin.delete("/v1/volumes/data?keep_image=true").await;
    kept.refused(403, 82);

    // What the cluster's operator has given does not keep the member from changing the VM.
    world.put("/v1/guests/red%2Fdb/nic", nic).await.ok();
    let given = world.put("/v1/guests/red%2Fdb/policy", policy.clone());
    given.await.ok();
    admin.put("/v1/guests/db/policy", policy).await.ok();
    let size = json!({"vcpus": 2});
    admin.put("/v1/guests/db/size", size).await.ok();
}

#[tokio::test]
async fn a_quota_is_shown_with_its_use_and_limits_administrators_too() {
    let world = World::with_teams().await;
    let operator = world.member("operator").await;
    let quota = json!({"vms": 1});
    let set = world
        .put("/v1/projects/red/quota", quota.clone())
        .await
        .ok();
    assert!(set["warnings"].to_string().contains("above its quota"));
    let project = operator.get("/v1/projects/red").await.ok();
    assert_eq!(project["quota"], quota);
    assert_eq!(project["used"]["vms"], 2);
    for caller in [&operator, &world] {
        let denied = caller.post("/v1/guests", json!({"name": "red/new"})).await;
        denied.refused(403, 83).says("uses 2 of 1 VMs");
    }
    world.create("guests", json!({"name": "new"})).await;
    world.put("/v1/projects/default/quota", quota).await.ok();
    let denied = world.post("/v1/guests", json!({"name": "more"})).await;
    denied.refused(403, 83);
    assert_eq!(world.names("projects").await, ["blue", "default", "red"]);
}
