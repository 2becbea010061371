//! What all nodes and guests use, in one document and in a watch.

use std::sync::atomic::Ordering;
use std::time::Instant;

use serde_json::json;

use super::World;
use super::fake::node_id;
use super::watching::Watching;

#[tokio::test]
async fn usage_of_all_nodes_and_guests_is_one_document_without_those_that_do_not_answer() {
    let world = World::new();
    let mut ids = Vec::new();
    for (name, node) in [("here", "a"), ("there", "b")] {
        let guest = json!({"name": name, "node": node});
        ids.push(world.create("guests", guest).await["id"].clone());
    }
    let off = json!({"name": "off", "start": false});
    world.create("guests", off).await;
    let one = world.get("/v1/guests/here").await.ok();
    let node = world.get("/v1/nodes/a").await.ok();
    let usage = world.get("/v1/usage").await.ok();
    assert_eq!(usage["type"], "usage");
    assert_eq!(usage["nodes"][node_id(0).to_string()], node["usage"]);
    assert_eq!(usage["nodes"].as_object().unwrap().len(), 2);
    assert_eq!(usage["guests"][ids[0].as_str().unwrap()], one["usage"]);
    assert_eq!(usage["guests"].as_object().unwrap().len(), 2);

    let mut watching = Watching::of(&world, "/v1/usage?watch=true").await;
    assert_eq!(watching.line().await, usage, "the reading of this period");
    world.fake.lose(1);
    let later = watching.line().await;
    assert_ne!(later["at"], usage["at"]);
    assert_eq!(later["nodes"].as_object().unwrap().len(), 1);
    assert!(later["guests"][ids[0].as_str().unwrap()].is_object());
    assert!(later["guests"][ids[1].as_str().unwrap()].is_null());
    world.get("/v1/usage?watch=1").await.refused(400, 65);
}

#[tokio::test]
async fn each_node_is_asked_once_in_a_period_however_many_watch() {
    let world = World::new();
    let mut watchers = Vec::new();
    for _ in 0..50 {
        watchers.push(Watching::of(&world, "/v1/usage?watch=true").await);
    }
    let began = Instant::now();
    let mut times = std::collections::BTreeSet::new();
    for _ in 0..3 {
        for watching in &mut watchers {
            times.insert(watching.line().await["at"].to_string());
        }
    }
    // Two nodes, and a reading for each line at the most: some were read by others before.
    let asked = world.fake.asked_for_usage.load(Ordering::SeqCst) as usize;
    assert_eq!(asked, 2 * times.len());
    let periods = began.elapsed().as_millis() / super::fake::options().usage_period.as_millis();
    assert!(
        (3..=periods + 1).contains(&(times.len() as u128)),
        "{times:?}"
    );
    drop(watchers);
    tokio::time::sleep(super::fake::options().usage_period * 2).await;
    let later = world.fake.asked_for_usage.load(Ordering::SeqCst) as usize;
    assert_eq!(later, asked, "nobody watches");
}
