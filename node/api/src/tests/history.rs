//! The stored history.

use serde_json::json;

use super::World;

#[tokio::test]
async fn a_summary_counts_the_time_in_which_a_vm_did_not_run_as_idle_and_a_chart_has_marks() {
    let world = World::current();
    world.create("guests", json!({"name": "web"})).await;
    let summary = world.get("/v1/history").await.ok();
    let vm = &summary["guests"][0];
    assert_eq!(
        (&vm["object"]["name"], &vm["sampled_seconds"]),
        (&json!("web"), &json!(4))
    );
    assert_eq!(
        (
            &vm["average"]["cpu_permille"],
            &vm["average"]["memory_bytes"]
        ),
        (&json!(500), &json!(1000))
    );
    assert_eq!(summary["nodes"][0]["average"]["cpu_permille"], 2000);

    let year = world
        .get("/v1/guests/web/history?from=2001-01-01T00:00:00.000Z")
        .await
        .ok();
    assert_eq!(
        (&year["step_seconds"], &year["marks"][0]["kind"]),
        (&json!(86_400), &json!("backup"))
    );
    world
        .get("/v1/history?from=9000-01-01T00:00:00.000Z")
        .await
        .refused(400, 65);
}
