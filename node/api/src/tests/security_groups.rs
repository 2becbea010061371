//! The routes of security groups.

use serde_json::json;

use super::World;

const GROUPS: &str = "/v1/security-groups";
const GROUP: &str = "/v1/security-groups/front";

#[tokio::test]
async fn a_member_creates_changes_and_deletes_a_security_group_and_its_vms_name_it() {
    let world = World::with_teams().await;
    let operator = world.member("operator").await;
    let labels = json!({"labels": {"role": "web"}});
    operator.put("/v1/guests/web/policy", labels).await.ok();
    let rules = ["TCP:80-80", "icmp,from=192.0.2.7"];
    let request = json!({"name": "front", "guests": {"role": "web"}, "rules": rules});
    operator.post(GROUPS, request.clone()).await.ok();
    operator.post(GROUPS, request).await.refused(409, 61);
    let group = operator.get(GROUP).await.ok();
    assert_eq!(group["name"], "red/front");
    assert_eq!(group["rules"], json!(["tcp:80", "icmp,from=192.0.2.7/32"]));
    let web = operator.get("/v1/guests/web").await.ok();
    assert_eq!(web["security_groups"], json!(["red/front", "red/ssh"]));
    let db = operator.get("/v1/guests/db").await.ok();
    assert_eq!(db["security_groups"], json!(["red/ssh"]));

    let change = json!({"rules": ["udp"], "revision": group["revision"]});
    let changed = operator.put(GROUP, change.clone()).await.ok();
    assert_eq!(changed["object"]["rules"], json!(["udp"]));
    assert_eq!(changed["object"]["guests"], group["guests"]);
    assert_eq!(operator.put(GROUP, change).await.status, 409);
    let invalid = json!({"rules": ["icmp", "tcp:90-80"]});
    let error = operator.put(GROUP, invalid).await.refused(400, 65).error();
    assert!(error.contains("rule 2 is invalid"), "{error}");
    let events = operator.get("/v1/events?object=security-group/front");
    assert_eq!(events.await.ok()["items"].as_array().unwrap().len(), 2);

    operator.delete(GROUP).await.ok();
    assert_eq!(operator.names("security-groups").await, ["red/ssh"]);
}
