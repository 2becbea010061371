//! Watches: what they send, where they continue, and when they start again.

use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use godwit_proto::cluster::{Command, NodeCommand, limits};
use http_body_util::BodyExt;
use hyper_util::service::TowerToHyperService;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::World;

/// Longer than any step of these tests takes.
const PATIENCE: Duration = Duration::from_secs(30);

/// A watch, read line by line.
pub(super) struct Watching {
    body: Body,
    lines: Vec<Value>,
}

impl Watching {
    async fn begin(world: &World, query: &str) -> Self {
        Self::of(world, &format!("/v1/events?watch=true{query}")).await
    }

    pub(super) async fn of(world: &World, path: &str) -> Self {
        let service = TowerToHyperService::new(world.router.clone());
        let request = Request::get(path);
        let request = request.body(Body::empty()).unwrap();
        let response = hyper::service::Service::call(&service, request)
            .await
            .unwrap();
        assert_eq!(response.status(), 200);
        assert_eq!(response.headers()["content-type"], "application/x-ndjson");
        Self {
            body: response.into_body(),
            lines: Vec::new(),
        }
    }

    pub(super) async fn line(&mut self) -> Value {
        self.line_or_end().await.expect("the watch goes on")
    }

    pub(super) async fn line_or_end(&mut self) -> Option<Value> {
        while self.lines.is_empty() {
            let frame = timeout(PATIENCE, self.body.frame()).await.unwrap();
            let data = frame?.unwrap().into_data().unwrap();
            let text = std::str::from_utf8(&data).unwrap();
            assert!(text.ends_with('\n'), "{text}");
            self.lines = text
                .lines()
                .map(|l| serde_json::from_str(l).unwrap())
                .collect();
        }
        Some(self.lines.remove(0))
    }

    /// The next line that is not a heartbeat.
    async fn news(&mut self) -> Value {
        loop {
            let line = self.line().await;
            if line["type"] != "heartbeat" {
                return line;
            }
        }
    }
}

impl World {
    /// Makes two events about node `a`, and leaves it as it was.
    pub(super) fn cordon_and_uncordon(&self, reason: &str) {
        let node = super::fake::node_id(0);
        let cordon = NodeCommand::Cordon {
            node,
            reason: reason.into(),
            use_reserve: false,
        };
        for command in [cordon, NodeCommand::Uncordon { node, plan: None }] {
            self.fake.apply(Command::Node(command)).unwrap();
        }
    }
}

async fn pool(world: &World, name: &str) -> u64 {
    let pool = json!({"name": name, "kind": "shared", "path": format!("/{name}")});
    let made = world.create("pools", pool).await;
    made["revision"].as_u64().unwrap()
}

#[tokio::test]
async fn a_watch_says_where_it_begins_and_tells_what_happens() {
    let world = World::new();
    let mut watching = Watching::begin(&world, "").await;
    let revision = world.fake.state().revision().get();
    let leader = json!({"id": super::fake::node_id(0).to_string(), "name": "a"});
    assert_eq!(
        watching.line().await,
        json!({"type": "heartbeat", "revision": revision, "quorum": true, "leader": leader})
    );
    let made = pool(&world, "p").await;
    let event = watching.news().await;
    assert_eq!(event["type"], "event");
    assert_eq!(event["event"], "created");
    assert_eq!(event["revision"], made);
    assert_eq!(event["object"]["kind"], "pool");
    assert_eq!(event["message"], "created pool p");
    assert_eq!(event["actor"], "internal");
}

#[tokio::test]
async fn a_watch_with_nothing_to_tell_says_that_it_lives() {
    let world = World::new();
    let mut watching = Watching::begin(&world, "").await;
    for _ in 0..3 {
        assert_eq!(watching.line().await["type"], "heartbeat");
    }
    // A lost majority makes no event.
    world.fake.quorum.store(false, Ordering::SeqCst);
    watching.line().await;
    let lost = watching.line().await;
    assert_eq!(lost["quorum"], false);
    assert_eq!(lost["leader"], Value::Null);
}

#[tokio::test]
async fn a_watch_is_resumed_where_it_broke_off() {
    let world = World::new();
    let mut seen = Vec::new();
    let mut from = world.fake.state().revision().get();
    for round in 0..4 {
        for number in 0..3 {
            pool(&world, &format!("p{round}-{number}")).await;
        }
        let mut watching = Watching::begin(&world, &format!("&from={from}")).await;
        for _ in 0..3 {
            let event = watching.news().await;
            seen.push(event["message"].as_str().unwrap().to_owned());
            from = event["revision"].as_u64().unwrap();
        }
    }
    let wanted = (0..12).map(|n| format!("created pool p{}-{}", n / 3, n % 3));
    assert_eq!(seen, wanted.collect::<Vec<_>>());
}

#[tokio::test]
async fn changes_are_told_in_their_place_among_events() {
    let world = World::new();
    let from = world.fake.state().revision().get();
    let volume = json!({"name": "v", "pool": "shared", "size_bytes": 512});
    world.create("volumes", volume).await;
    let vm = json!({"name": "g", "start": false, "disks": [{"volume": "v"}]});
    world.create("guests", vm).await;
    world.delete("/v1/guests/g").await.ok();
    let mut watching = Watching::begin(&world, &format!("&from={from}&changes=true")).await;
    let mut told = Vec::new();
    let mut last = from;
    while told.len() < 8 {
        let line = watching.news().await;
        let revision = line["revision"].as_u64().unwrap();
        assert!(revision >= last);
        last = revision;
        let deleted = if line["deleted"] == true { " gone" } else { "" };
        told.push(format!(
            "{} {}{deleted}",
            line["type"].as_str().unwrap(),
            line["object"]["kind"].as_str().unwrap()
        ));
    }
    assert_eq!(
        told,
        [
            "change volume",
            "event volume",
            "change volume",
            "change guest",
            "event guest",
            "change volume",
            "change guest gone",
            "event guest",
        ]
    );
}

#[tokio::test]
async fn a_watcher_that_has_missed_too_much_or_is_of_another_cluster_is_told_so_and_goes_on() {
    let world = World::new();
    let future = world.fake.state().revision().get() + 1000;
    let mut watching = Watching::begin(&world, &format!("&from={future}")).await;
    let now = world.fake.state().revision().get();
    assert_eq!(
        watching.line().await,
        json!({"type": "resync", "revision": now})
    );
    pool(&world, "p").await;
    assert_eq!(watching.news().await["message"], "created pool p");
}

#[tokio::test]
async fn a_watcher_falls_behind_the_events_that_are_remembered() {
    let world = World::new();
    let from = world.fake.state().revision().get();
    let mut watching = Watching::begin(&world, "").await;
    watching.line().await;
    for _ in 0..limits::MAX_EVENTS / 2 + 10 {
        world.cordon_and_uncordon("");
    }
    let now = world.fake.state().revision().get();
    let resync = json!({"type": "resync", "revision": now});
    assert_eq!(watching.news().await, resync);
    let mut late = Watching::begin(&world, &format!("&from={from}")).await;
    assert_eq!(late.line().await, resync);
    let mut in_time = Watching::begin(&world, &format!("&from={}", now - 5)).await;
    assert_eq!(in_time.line().await["revision"], now - 4);
}

#[tokio::test]
async fn the_last_events_are_listed() {
    let world = World::new();
    for name in ["p", "q", "r"] {
        pool(&world, name).await;
    }
    let page = world.get("/v1/events?limit=2").await.ok();
    let events = page["items"].as_array().unwrap();
    let messages = Vec::from_iter(events.iter().map(|event| &event["message"]));
    assert_eq!(messages, ["created pool q", "created pool r"]);
    for bad in [
        "limit=0",
        "object=web",
        "object=hat/web",
        "changes=true",
        "watch=true&limit=1",
        "watch=true&object=pool/p",
        "watch=1",
    ] {
        world
            .get(&format!("/v1/events?{bad}"))
            .await
            .refused(400, 65);
    }
}

#[tokio::test]
async fn past_events_are_read_on_from_a_revision_and_about_one_object() {
    let world = World::new();
    let mut from = pool(&world, "p").await;
    for name in ["web", "db"] {
        world.running(name).await;
    }
    let begun = world.migrate("web").await.ok();
    world
        .fake
        .complete(begun["id"].as_str().unwrap().parse().unwrap(), "{}");
    let read = async |query: &str| {
        let page = world.get(&format!("/v1/events?{query}")).await.ok();
        page["items"].as_array().unwrap().clone()
    };
    let after = read(&format!("from={from}")).await;
    let mut parts = Vec::new();
    loop {
        let part = read(&format!("from={from}&limit=1")).await;
        let Some(last) = part.last() else { break };
        from = last["revision"].as_u64().unwrap();
        parts.extend(part);
    }
    assert_eq!(parts, after);
    assert!(after.len() > 5, "{after:#?}");
    let of_web = read("object=guest/web").await;
    let id = &of_web[0]["object"]["id"];
    assert_eq!(
        read(&format!("object={}", id.as_str().unwrap())).await,
        of_web
    );
    let kinds: Vec<_> = of_web.iter().map(|event| event["event"].clone()).collect();
    let moves = [
        "migration-prepared",
        "migration-window-open",
        "migration-completed",
    ];
    assert_eq!(kinds, [&["created", "started"][..], &moves].concat());
    world
        .get("/v1/events?object=guest/none")
        .await
        .refused(404, 60);
}
