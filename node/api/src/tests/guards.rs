//! No request opens a VM by accident, and members are authorized by the effect of a request.

use godwit_proto::api::ALLOW_OPEN;
use serde_json::{Value, json};

use super::World;

const GROUP: &str = "/v1/security-groups/ssh";

/// A request for a stopped VM.
fn vm(name: &str, extra: &Value) -> Value {
    let mut request = extra.clone();
    (request["name"], request["start"]) = (json!(name), json!(false));
    request
}

impl World {
    /// Queues a clone, and returns the response.
    async fn clone_vm(&self, vm: &str, name: &str) -> Value {
        self.act(vm, "clone", json!({"name": name})).await.ok()
    }
}

/// The label `data=secret` keeps a VM on node `a`.
async fn with_node_rule() -> World {
    let world = World::with_teams().await;
    let rule = json!({"name": "safe", "guests": {"data": "secret"}, "rule": {"node-affinity": {"nodes": {"zone": "a"}}}});
    world.create("rules", rule).await;
    world
}

#[tokio::test]
async fn taking_the_last_security_group_gets_a_warning_or_a_rejection() {
    for (method, path, body) in [
        ("DELETE", GROUP, ""),
        ("PUT", GROUP, r#"{"guests": {"role": "other"}}"#),
        ("PUT", "/v1/guests/db/policy", r#"{"labels": {}}"#),
    ] {
        for (has_other, header) in [(false, None), (false, Some("true")), (true, Some("false"))] {
            let member = World::with_teams().await.member("operator").await;
            let labels = json!({"role": "db"});
            member.set_labels("db", &labels).await.ok();
            // `web` has no NIC.
            let narrowed = member.put(GROUP, json!({"guests": labels})).await.ok();
            assert!(narrowed["warnings"].to_string().contains("red/web"));

            for value in ["false", "no"] {
                let careful = member.with_header(ALLOW_OPEN, value);
                let rejected = careful.with_body(method, path, body, None).await;
                rejected.refused(409, 66).says("red/db");
            }
            if has_other {
                member
                    .create("security-groups", json!({"name": "all"}))
                    .await;
            }
            let member = match header {
                Some(value) => member.with_header(ALLOW_OPEN, value),
                None => member,
            };
            let done = member.with_body(method, path, body, None).await.ok();
            assert_eq!(done["warnings"].to_string().contains("red/db"), !has_other);
            let has = async |path, text| member.get(path).await.ok().to_string().contains(text);
            assert_eq!(
                has("/v1/events", "red/db has lost its last").await,
                !has_other
            );
            assert_eq!(has("/v1/problems", "vm-open").await, header.is_none());
            let confirming = member.with_header(ALLOW_OPEN, "true");
            confirming.put("/v1/guests/db/policy", json!({})).await.ok();
            assert!(!has("/v1/problems", "vm-open").await);
        }
    }
}

#[tokio::test]
async fn a_clone_without_a_group_and_a_rule_without_effect_get_a_warning() {
    let world = World::with_teams().await;
    world.create("projects", json!({"name": "bare"})).await;
    for (name, warns) in [
        ("red/copy", false),
        ("blue/copy", false),
        ("bare/copy", true),
    ] {
        let queued = world.clone_vm("red/db", name).await;
        assert_eq!(queued["warnings"].to_string().contains(name), warns);
    }
    let member = world.member("operator").await;
    for (rule, warns) in [
        ("udp:51820,from=vms", false),
        ("udp:60000-60255,from=vms", false),
        ("udp:60000-60256,from=vms", false),
        ("udp:60000-61000", false),
        ("udp:68,from=vms", true),
    ] {
        let changed = member.put(GROUP, json!({"rules": [rule]})).await.ok();
        assert_eq!(
            changed["warnings"].to_string().contains(rule),
            warns,
            "{rule}"
        );
    }
}

#[tokio::test]
async fn a_malformed_authorization_never_has_the_rights_of_the_socket() {
    let world = World::new();
    let token = world.token("ci", json!([{"role": "viewer"}])).await;
    for form in [
        "",
        "Bearer",
        "Bearer null",
        "Bearer \"@\"",
        "Bearer\t@",
        "Bearer: @",
        "Bearer \u{feff}@",
        "Basic @",
        "@",
    ] {
        let caller = world.with_header("authorization", &form.replace('@', &token));
        assert_eq!(caller.get("/v1/guests").await.status, 401, "{form}");
    }
    world
        .with_header("authorization", "Basic YTpi")
        .get("/v1/guests")
        .await
        .ok();
}

#[tokio::test]
async fn a_member_is_denied_an_effect_whichever_option_has_it() {
    let world = with_node_rule().await;
    let member = world.member("operator").await;
    for (extra, is_policy, effect) in [
        (
            json!({"failover": {"restart": {"priority": 1}}}),
            true,
            "priority",
        ),
        (
            json!({"labels": {"stop-grace": "301"}}),
            true,
            "grace period",
        ),
        (
            json!({"labels": {"stop-grace": "0301"}}),
            true,
            "grace period",
        ),
        (json!({"labels": {"data": "secret"}}), true, "no other node"),
        (
            json!({"node_selector": {"zone": "a"}}),
            false,
            "no other node",
        ),
        (json!({"huge_pages": "2m"}), false, "huge pages"),
    ] {
        let denied = member.post("/v1/guests", vm("new", &extra)).await;
        denied.refused(403, 82).says(effect);
        if is_policy {
            member.set("db", "policy", extra).await.refused(403, 82);
        }
    }
    let modest =
        json!({"cpu": "host", "failover": {"restart": {}}, "labels": {"stop-grace": "300"}});
    member.create("guests", vm("new", &modest)).await;
    member
        .post_empty("/v1/guests/web/stop?grace=301")
        .await
        .refused(403, 82);
    for labels in [json!({"data": "secret"}), json!({"a": "b"})] {
        world.set_labels("red/db", &labels).await.ok();
        member.set_labels("db", &json!({})).await.refused(403, 82);
    }
}

#[tokio::test]
async fn what_an_operator_gave_a_vm_does_not_lock_its_team_out() {
    let world = with_node_rule().await;
    let member = world.member("operator").await;
    assert_eq!(member.names("networks").await, ["nat"]);
    let gifts = [
        (
            json!({"networks": [{"network": "lan", "anti_spoofing": false}]}),
            "network lan",
        ),
        (
            json!({"networks": [{"network": "nat", "anti_spoofing": false, "host_isolation": false}]}),
            "host isolation",
        ),
        (
            json!({"failover": {"restart": {"priority": 9}}}),
            "failover priority",
        ),
        (
            json!({"tuning": {"pinned": true, "start_priority": 9, "cpu_weight": 200}}),
            "start priority",
        ),
        (json!({"labels": {"stop-grace": "900"}}), "stop-grace"),
        (json!({"labels": {"a": "b"}}), "a=b"),
        (
            json!({"labels": {"data": "secret"}, "node_selector": {"zone": "a"}}),
            "",
        ),
        (json!({"boot": {"kernel": "/k"}, "huge_pages": "2m"}), ""),
    ];
    for (number, (mut gift, lost)) in gifts.into_iter().enumerate() {
        let name = format!("red/vm{number}");
        let own = format!("vm{number}");
        world.volumes(&[&name]).await;
        gift["disks"] = json!([{"volume": name}]);
        world.create("guests", vm(&name, &gift)).await;

        gift["labels"]["tier"] = json!("new");
        member.set_labels(&own, &gift["labels"]).await.ok();
        member.set(&own, "size", json!({"vcpus": 2})).await.ok();
        if gift["networks"].is_array() {
            let nic = json!({"id": "net0", "anti_spoofing": true});
            member.set(&own, "nic", nic).await.ok();
        }
        let clone = member.clone_vm(&own, &format!("copy{number}")).await;
        let warning = clone["warnings"][0].as_str().unwrap_or_default();
        assert!(
            warning.contains(lost) && warning.is_empty() == lost.is_empty(),
            "{clone}"
        );
    }
    assert_eq!(member.names("networks").await, ["lan", "nat"]);
    let bridged = vm("new", &json!({"networks": [{"network": "lan"}]}));
    member.post("/v1/guests", bridged).await.refused(403, 82);
}

#[tokio::test]
async fn the_audit_log_names_destinations_and_granted_roles() {
    let world = World::with_teams().await;
    let roles = json!([{"role": "admin", "project": "red"}, {"role": "viewer"}]);
    for (request, body, detail, projects) in [
        (
            "POST guests/red%2Fdb/clone",
            json!({"name": "blue/copy"}),
            "VM blue/copy",
            "blue red",
        ),
        (
            "POST guests/red%2Fdb/template",
            json!({"name": "gold"}),
            "image red/gold",
            "red",
        ),
        (
            "PUT guests/red%2Fweb/name",
            json!({"name": "www"}),
            "VM red/www",
            "red",
        ),
        (
            "POST guests",
            json!({"name": "red/new", "node": "b"}),
            "node b",
            "red",
        ),
        (
            "POST identities",
            json!({"name": "eve", "credential": "token", "roles": roles}),
            "viewer admin:red",
            "",
        ),
        (
            "PUT identities/eve/roles",
            json!({"roles": [{"role": "admin"}]}),
            "admin",
            "",
        ),
    ] {
        world.fake.audited.lock().unwrap().clear();
        let (method, path) = request.split_once(' ').unwrap();
        world
            .with_body(method, &format!("/v1/{path}"), &body.to_string(), None)
            .await
            .ok();
        let records = world.fake.audited.lock().unwrap().clone();
        let (destination, roles) = (&records[0].destination, &records[0].roles);
        assert_eq!(destination.as_deref().or(roles.as_deref()), Some(detail));
        let found: Vec<_> = records
            .into_iter()
            .filter_map(|record| record.project)
            .collect();
        assert_eq!(found.join(" "), projects, "{request}");
    }
}

#[tokio::test]
async fn a_clone_that_loses_a_label_is_neither_open_nor_free_to_run_anywhere() {
    let world = with_node_rule().await;
    let labels = json!({"data": "secret"});
    let apart =
        json!({"name": "apart", "guests": labels, "rule": {"anti-affinity": {"scope": "node"}}});
    world.create("rules", apart).await;
    world.set_labels("red/db", &labels).await.ok();
    let member = world.member("operator").await;
    member.put(GROUP, json!({"guests": labels})).await.ok();
    let job = member.clone_vm("db", "copy").await;
    world.run_job(job["id"].as_str().unwrap().parse().unwrap());
    let copy = member.get("/v1/guests/copy").await.ok();
    assert_eq!(copy["node_selector"], json!({"zone": "a"}));
    assert_eq!(copy["networks"], json!([]));
}
