//! Watches of migrations.

use godwit_proto::id::MigrationId;
use serde_json::json;

use super::World;
use super::watching::Watching;

/// Begins to move a guest, and returns the migration and the path of its progress.
async fn moving(world: &World) -> (MigrationId, String) {
    world.running("web").await;
    let begun = world.migrate("web").await.ok();
    let id = begun["id"].as_str().unwrap();
    let path = format!("/v1/migrations/{id}/progress?watch=true");
    (id.parse().unwrap(), path)
}

#[tokio::test]
async fn the_name_of_a_vm_stands_for_its_latest_migration() {
    let world = World::new();
    let (first, _) = moving(&world).await;
    let found = world.get("/v1/migrations/web").await.ok();
    assert_eq!(found["id"], first.to_string());
    world.fake.complete(first, "{}");
    let second = world.migrate("web").await.ok();
    let found = world.get("/v1/migrations/web").await.ok();
    assert_eq!(found["id"], second["id"]);
    let by_id = format!("/v1/migrations/{}", found["guest"]["id"].as_str().unwrap());
    assert_eq!(world.get(&by_id).await.ok()["id"], second["id"]);

    world.create("guests", json!({"name": "db"})).await;
    world.get("/v1/migrations/db").await.refused(404, 60);
}

#[tokio::test]
async fn a_migration_is_watched_from_its_beginning_until_it_ends_also_by_those_who_come_later() {
    let world = World::new();
    let (id, path) = moving(&world).await;
    let mut watching = Watching::of(&world, &path).await;
    assert_eq!(watching.line().await, json!({"at_ms": 0.5, "round": 0}));
    assert_eq!(watching.line().await["at_ms"], 200);
    world.fake.complete(id, "{}");
    let late = Watching::of(&world, &path).await;
    for (mut watching, wanted) in [(watching, vec![400]), (late, vec![0, 200, 400])] {
        let mut times = Vec::new();
        while let Some(line) = watching.line_or_end().await {
            times.push(line["at_ms"].as_f64().unwrap() as i32);
        }
        assert_eq!(times, wanted);
    }
    world
        .get("/v1/migrations/x/progress?watch=true")
        .await
        .refused(404, 60);
}
